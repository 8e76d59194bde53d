"""Compare the TypeScript worker with BullMQ's, at the same durability.

usage: typescript.py [--rounds N] [--scale X]

raftq has one node with default settings, and records the history. BullMQ has one Redis with ``appendfsync always``, so
both servers sync before each response. ``typescript_worker.mjs`` has the workload. The target: with 64 slots, raftq
completes at least as many empty jobs a second. Without the program ``redis-server``, only raftq is measured.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Final

from comparison import HERE, RAFTQ, Quantity, compare, measure_library

PACKAGES: Final = ("bullmq@6.9.0", "ioredis@6.2.0")
BULLMQ: Final = "BullMQ 6.9"
BATCHES: Final = 30  # of 1,000 jobs
QUANTITY: Final = Quantity("1 TypeScript worker with 64 slots", "jobs/s")


def install_bullmq() -> None:
    folder = Path(sys.prefix) / "bullmq"
    npm = ["npm", "install", "--prefix", str(folder), "--no-audit", "--no-fund", "--silent"]
    subprocess.run([*npm, *PACKAGES], check=True, stdout=sys.stderr)
    os.environ["NODE_PATH"] = str(folder / "node_modules")


def measure(batches: int, system: str) -> dict[Quantity, float]:
    library = "raftq" if system == RAFTQ else "bullmq"
    measured = measure_library(library, "node", "typescript_worker.mjs", batches, over_http=True)
    return {QUANTITY: measured["jobs_a_second"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--scale", type=float, default=1.0, help="of the number of jobs")
    given = parser.parse_args()
    programs = subprocess.check_output([HERE.parents[1] / "lib" / "install-typescript"], text=True)
    os.environ["PATH"] = os.pathsep.join([programs.strip(), os.environ["PATH"]])
    others = [BULLMQ] if shutil.which("redis-server") else []
    if others:
        install_bullmq()
    rows = compare(others, partial(measure, max(1, round(BATCHES * given.scale))), given.rounds)
    rows[-1]["note"] += "; target: x1.00" if others else "; BullMQ needs redis-server"
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
