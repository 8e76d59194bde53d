"""Jobs per second of a function that takes 20 ms for each call, one call at a time: single jobs, and batches of 64.

usage: batch_jobs.py [--scale FRACTION]

One worker drains a backlog from one node, which syncs to disk. The target is at least 40 times as many jobs in batches.
"""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))

import raftq
from local_cluster import LocalCluster

CALL_S: Final = 0.02
CALLS: Final = 150
SIZE: Final = 64


def measure(url: str, size: int, calls: int) -> float:
    """Return the jobs per second, from the first call to the last commit. A ``size`` of 1 uses ``@app.job``."""
    app = raftq.App(f"/bench{size}", url)
    began_s = list[float]()

    def call() -> None:
        began_s.append(time.perf_counter())
        time.sleep(CALL_S)

    def single(item: int) -> int:
        call()
        return item

    def batched(items: list[int]) -> list[int]:
        call()
        return items

    function: Any = app.job(single) if size == 1 else app.batch_job(size=size)(batched)
    with app.batch():
        for item in range(size * calls):
            function.enqueue(item)
    worker = app.worker(concurrency=1, max_tasks=size * calls)
    asyncio.run(worker.serve())
    took_s = time.perf_counter() - began_s[0]
    if (worker.stats.done, len(began_s)) != (size * calls, calls):
        raise SystemExit(
            f"expected {calls} full calls, but there were {len(began_s)}: {worker.stats}"
        )
    return worker.stats.done / took_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="the fraction of the calls")
    calls = max(1, round(CALLS * parser.parse_args().scale))
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
    ):
        single, batched = [measure(cluster.text_url(), size, calls) for size in (1, SIZE)]
    figures = [
        {"name": "calls of 20 ms, single jobs", "value": single, "unit": "jobs/s"},
        {"name": f"calls of 20 ms, batches of {SIZE}", "value": batched, "unit": "jobs/s"},
        {"name": "batches against single jobs", "value": batched / single, "unit": "times", "note": "target: 40"},
    ]  # fmt: skip
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
