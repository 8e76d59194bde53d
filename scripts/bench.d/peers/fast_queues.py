"""Compare raftq with the fastest Python job queues, blitzq and ardiq, at the same durability.

usage: fast_queues.py [--rounds N] [--scale X] [--alone]

raftq has one node with default settings, so it records the history. The others have one Redis with ``appendfsync
always``, so both servers sync before each response. ``fast_queue_worker.py`` has the workload. The other libraries need
the program ``redis-server`` and Python 3.12 or later. Without these, only raftq is measured.
"""

import argparse
import json
import shutil
import sys
from functools import partial
from typing import Final

from comparison import RAFTQ, Quantity, compare, measure_library, python_with

LIBRARIES: Final = ("blitzq 1.1", "ardiq 1.2")
BATCHES: Final = 30  # of 1,000 jobs
QUANTITIES: Final = {
    "jobs_a_second": Quantity("1 async worker", "jobs/s"),
    "batched_a_second": Quantity("enqueue in batches", "jobs/s"),
    "awaited_a_second": Quantity("enqueue one at a time, with await", "jobs/s"),
    "concurrent_a_second": Quantity("enqueue from 32 concurrent callers", "jobs/s"),
    "start_ms": Quantity("from enqueue to start", "ms"),
}


def measure(scale: float, system: str) -> dict[Quantity, float]:
    library = system.split(maxsplit=1)[0]
    python = sys.executable if system == RAFTQ else python_with("fast-peers")
    batches = max(1, round(BATCHES * scale))
    measured = measure_library(library, python, "fast_queue_worker.py", batches)
    return {quantity: measured[key] for key, quantity in QUANTITIES.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="of the numbers of jobs")
    parser.add_argument("--alone", action="store_true", help="measure only raftq")
    given = parser.parse_args()
    can_compare = shutil.which("redis-server") and sys.version_info >= (3, 12)
    libraries = LIBRARIES if can_compare and not given.alone else ()
    rows = compare(libraries, partial(measure, given.scale), given.rounds)
    if not (libraries or given.alone):
        rows[0]["note"] += "; blitzq and ardiq need redis-server and Python 3.12"
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
