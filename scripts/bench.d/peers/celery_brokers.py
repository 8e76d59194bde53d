"""Compare one raftq node with Redis as the broker and result backend of an unchanged Celery application.

usage: celery_brokers.py [--rounds N] [--scale X]

Both sync before each response. Without the program ``redis-server``, only raftq is measured.
"""

import argparse
import json
import shutil
import subprocess
import sys
from functools import partial
from typing import Final

from comparison import HERE, Quantity, compare, measure_library, with_version

TASKS: Final = 2_000


def measure(tasks: int, system: str) -> dict[Quantity, float]:
    rates = measure_library(system, sys.executable, "celery_application.py", tasks)
    return {Quantity(f"Celery, {name}", "tasks/s"): rate for name, rate in rates.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="of the number of tasks")
    given = parser.parse_args()
    subprocess.run([HERE.parents[1] / "lib" / "venv", "test"], check=True)  # Celery and redis-py
    server = shutil.which("redis-server")
    others = [with_version("Redis", server, "--version")] if server else []
    rows = compare(others, partial(measure, max(20, round(TASKS * given.scale))), given.rounds)
    if not others:
        rows[0]["note"] += "; the comparison needs redis-server"
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
