"""The command line of ``scripts/soak``.

Imports only the standard library, so that ``--help`` works before anything is installed.
"""

import argparse
import math
import time
from pathlib import Path
from typing import Final, NamedTuple

EVENTS: Final = "events.jsonl"  # in the directory of a run
# A dict whose keys come and go doubles once, when its spare entries are used up. With this many tasks, the task table
# does so during the warm-up. With 200,000, it does so after an hour, and its 7 MiB look like a leak.
_WAITING: Final = 150_000

_DESCRIPTION: Final = """\
Run an application on five real raftqd processes on this machine: jobs with
keys, limits, a budget and schedules, a topic, workflows, updates, forks, streams,
batches, large values, tenants, SQS clients, a queue with a retry policy, a backlog
that grows and drains, one that stays, queues that come and go, jobs that poll,
groups that time out, and the job history with logs. Meanwhile, partition the
network, delay its links, kill nodes and workers, replace nodes, fill a disk,
deploy new code and roll it back, and restore backups.

At the end, check every acknowledged operation, and that no resource keeps
growing; the latter needs at least an hour. Ctrl-C ends the run early, and
still drains the queues and checks. A second Ctrl-C aborts it.

You need Linux, and two CPU cores. As root, each node runs in its own
network namespace, and one has a small tmpfs as its disk. Otherwise, TCP proxies
inject the partitions, and no disk is filled.

With --backend postgres, four nodes use a primary with a synchronous standby,
directly or through PgBouncer, and a further client inserts by SQL. The faults
of the nodes and the network give way to these: cut and terminate connections,
kill PgBouncer, crash and replace the primary, kill, pause and isolate a node,
block vacuum for a minute, and reindex. The log after the stored snapshot must
stay within a fixed bound. Missing programs are fetched with apt.
"""
_EXIT_CODES: Final = """\
exit codes:
  0  PASSED: no guarantee was violated
  1  FAILED: a guarantee was violated
  2  the command line is invalid
  3  INCONCLUSIVE: the test harness failed, or the run was aborted
"""


class Options(NamedTuple):
    """The parameters of one run."""

    backend: str
    minutes: float
    waiting: int
    schedules: int
    seed: int
    report: str
    out: str
    check: str


def arguments() -> Options:
    """Parse the command line. Exits with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(
        prog="scripts/soak", description=_DESCRIPTION, epilog=_EXIT_CODES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    add = parser.add_argument
    add("--backend", default="raft", choices=("raft", "postgres"),
        help="where the nodes keep the log (default raft)")  # fmt: skip
    add("--minutes", type=float, default=60.0, help="how long to run (default 60)")
    add("--waiting", type=int, default=_WAITING, metavar="N",
        help="tasks that wait for the whole run (default %(default)s)")  # fmt: skip
    add("--schedules", type=int, default=10_000, metavar="N",
        help="tenants whose schedule runs every 20 minutes (default 10000)")  # fmt: skip
    add("--seed", type=int, default=time.time_ns() % 2**32,
        help="seed of the faults and the workload (default: random)")  # fmt: skip
    add("--report", default="build/soak.html", metavar="FILE",
        help="the HTML report with charts (default build/soak.html; '' for none)")  # fmt: skip
    add("--out", default="", metavar="DIR",
        help="new or empty directory that keeps the logs and the recorded events "
             "(default: a temporary one, deleted if the run passes)")  # fmt: skip
    add("--check", default="", metavar="DIR",
        help="run nothing; check and chart the events of an earlier or ongoing run")  # fmt: skip
    options = Options(**vars(parser.parse_args()))
    if not 0 < options.minutes < math.inf:
        parser.error("--minutes must be a positive number")
    if min(options.waiting, options.schedules) < 1:
        parser.error("--waiting and --schedules must be positive numbers")
    if options.out and any(Path(options.out).glob("*")):
        parser.error(f"--out: {options.out} is not empty")
    if options.check and not Path(options.check, EVENTS).is_file():
        parser.error(f"--check: {options.check} has no file {EVENTS}")
    return options


if __name__ == "__main__":
    arguments()
