"""Compare raftq with popular job libraries on jobs of 1 KB with kept results, and on empty jobs with tuned workers.

usage: job_libraries.py [--rounds N] [--scale X]

Each library uses its own worker. raftq has one node, and the others have one Redis. Both servers
sync before each response. The libraries are installed in a separate environment on the first run. Without the
program ``redis-server``, only raftq is measured.
"""

import argparse
import json
import shutil
import sys
from functools import partial
from typing import Final

from comparison import RAFTQ, Quantity, compare, measure_library, python_with

# The job counts give each library a few seconds of work.
RAFTQ_JOBS: Final = 100_000
JOBS: Final = {"Dramatiq 2.2": 10_000, "Taskiq 0.13": 15_000, "Celery 5.7": 3_000}
KEPT_JOBS: Final = 3_000

RATE: Final = Quantity("2 worker processes", "jobs/s")
ASYNC_RATE: Final = Quantity("2 worker processes, async def", "jobs/s")
LATENCY: Final = Quantity("enqueue one", "ms")


def measure(scale: float, system: str) -> dict[Quantity, float]:
    """Measure one system once. raftq's main figure uses ``def`` jobs, which are slower than ``async def`` ones."""
    python = sys.executable if system == RAFTQ else python_with("job-peers")
    jobs = round(JOBS.get(system, RAFTQ_JOBS) * scale)
    run = partial(measure_library, interpreter=python, program="job_worker.py", size=jobs)
    name = system.split(maxsplit=1)[0]
    measured = run("raftq, def" if system == RAFTQ else name)
    figures = {RATE: measured["jobs_a_second"]}
    if measured["enqueue_ms"] is not None:
        figures[LATENCY] = measured["enqueue_ms"]
    if system == RAFTQ:
        figures[ASYNC_RATE] = run("raftq, async def")["jobs_a_second"]
    for workload in () if name == "Taskiq" else ("1 KB, defaults", "1 KB, 16 slots"):
        measured = run(f"{name}, {workload}", size=round(KEPT_JOBS * scale))
        figures[Quantity(workload, "jobs/s")] = measured["jobs_a_second"]
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of the numbers of jobs")
    given = parser.parse_args()
    libraries = list(JOBS) if shutil.which("redis-server") else []
    rows = compare(libraries, partial(measure, given.scale), given.rounds)
    if not libraries:
        rows[0]["note"] += "; other libraries need redis-server"
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
