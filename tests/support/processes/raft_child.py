"""A child process that runs a RaftBackend on a real disk, and prints each acknowledged write.

    python -m tests.support.processes.raft_child DIRECTORY FIRST

It prints ``ready`` after its start, ``put ID`` and ``drop ID`` after an acknowledged insert or delete, and ``dropping
ID`` before it submits a delete. Each line is written atomically. The process runs until its parent kills it.
"""

import asyncio
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.backend import RaftBackend
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.core.outcomes import Modified, Outcome
from tests.support.virtual.raft_operations import drop, put

IN_FLIGHT: Final = 20
VALUE: Final = bytes(200)
# The limits are small, so that the node takes snapshots and compacts its log continuously.
BOUNDS: Final = CompactionLimits(min_bytes_between=100_000, entries_kept=10)


def report(line: str) -> None:
    os.write(1, f"{line}\n".encode())


def modified(outcomes: Sequence[Outcome]) -> Modified:
    """Return the only outcome. Exit if it is a failure, because an exception in a callback would go unnoticed."""
    (outcome,) = outcomes
    if not isinstance(outcome, Modified):
        sys.stderr.write(f"{outcome}\n")
        os._exit(1)
    return outcome


class Work:
    """Inserts tasks, and deletes every second one. Each acknowledgement triggers the next request."""

    def __init__(self, backend: RaftBackend, first: int) -> None:
        self._backend = backend
        self._next = first

    def insert(self) -> None:
        id_ = f"t{self._next}"
        self._next += 1
        self._backend.submit(
            [put(id_, value=VALUE)], lambda _i, outcomes: self._inserted(id_, outcomes)
        )

    def _inserted(self, id_: str, outcomes: Sequence[Outcome]) -> None:
        outcome = modified(outcomes)
        report(f"put {id_}")
        if int(id_[1:]) % 2:
            self.insert()
            return
        report(f"dropping {id_}")
        version = outcome.inserted[0].version
        self._backend.submit(
            [drop(id_, version)], lambda _i, outcomes: self._dropped(id_, outcomes)
        )

    def _dropped(self, id_: str, outcomes: Sequence[Outcome]) -> None:
        modified(outcomes)
        report(f"drop {id_}")
        self.insert()


async def main() -> None:
    directory = Path(sys.argv[1])
    first = int(sys.argv[2])
    backend = RaftBackend(
        directory, on_fatal=sys.exit, environment=NodeEnvironment(compaction_limits=BOUNDS)
    )
    await backend.start()
    report("ready")
    work = Work(backend, first)
    for _ in range(IN_FLIGHT):
        work.insert()
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
