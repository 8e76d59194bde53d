"""A mapper process: takes a file's task, puts the file's counts in its place.

usage: python -m demo.mapper NAME URL

The worker claims, renews the lease while ``count`` runs, and commits in one ``modify`` what it returns
together with the deletion of the task. If ``count`` raises, the task is retried with exponential backoff, and finally
moved to ``/demo/files/err`` with the error.
"""

import sys
from pathlib import Path
from typing import Final

from demo.counting import Partial, identifiers
from demo.queues import FILES, LEASE_MS, PARTIALS
from raftq import Client, Insert, Modification, Task, Worker

MAX_TRIES: Final = 3
RETRY_MS: Final = 100


def count(task: Task) -> Modification:
    """Count the identifiers of one file. The worker deletes the task when it commits the result."""
    partial = Partial(
        files=1,
        lost_leases=task.expired_leases,  # of mappers that were killed
        counts=identifiers(Path(task.value)),
    )
    return Modification(inserts=[Insert(PARTIALS, partial)])


def main(name: str, url: str) -> None:
    """Work until SIGTERM."""
    Worker(
        Client(url, claimant=name),
        FILES,
        handler=count,
        lease=LEASE_MS / 1_000,
        attempts=MAX_TRIES,
        backoff=RETRY_MS / 1_000,
    ).run()


if __name__ == "__main__":
    main(*sys.argv[1:])
