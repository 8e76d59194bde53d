"""Whether jobs get their turns under overload, and what the scheduler costs.

usage: progress.py [--scale FRACTION]

- A worker with 32 slots serves 100 groups whose jobs fail after 10 s. A healthy group gets an empty job each second.
  The target is that 80 of its 90 jobs run within those 90 s. If all runs take equally long, all slots become free
  together, and a job waits for that. So a second worker has runs of 8 to 12 s.
- Eight simulated slots serve 20,000 workflows that wake eight times. The target is that 900 finish in two minutes.
- A node and a worker enqueue and run a backlog of empty jobs, without groups and with 100.
"""

import argparse
import asyncio
import json
import logging
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from typing import Final

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.append(str(Path(__file__).resolve().parents[2]))

from tests.support.client.workers import serving
from tests.support.progress.pool import Load, Pool

import raftq
from local_cluster import LocalCluster
from process_usage import cpu_s

HEALTHY_JOBS: Final = 90
GROUPS: Final = 100
BACKLOG: Final = 30_000


async def healthy_waits_s(url: str, scale: float, spread_s: int) -> tuple[int, float]:
    """Return how many healthy jobs have run, and their median wait, including the jobs that still wait."""
    app = raftq.App(f"/hooks{spread_s}", url)
    random = Random(1)
    enqueued_s = list[float]()
    ran_s = dict[int, float]()

    @app.job(max_running_per_group=1)
    async def deliver(number: int | None) -> None:
        if number is None:
            await asyncio.sleep(random.uniform(10 - spread_s, 10 + spread_s) * scale)
            raise raftq.RetryError("timed out", delay="5m")
        ran_s[number] = time.monotonic()

    with app.batch():
        for number in range(10 * GROUPS):
            deliver.options(group=f"dead{number % GROUPS}").enqueue(None)
    async with serving(app.worker(concurrency=32)):
        await asyncio.sleep(45 * scale)
        for number in range(HEALTHY_JOBS):
            enqueued_s.append(time.monotonic())
            await deliver.options(group="healthy").aenqueue(number)
            await asyncio.sleep(enqueued_s[0] + (number + 1) * scale - time.monotonic())
        waits_s = [ran_s.get(n, time.monotonic()) - at_s for n, at_s in enumerate(enqueued_s)]
        return len(ran_s), statistics.median(waits_s)


def finished_workflows(scale: float) -> int:
    """Return how many workflows the state machine lets finish, in virtual time."""
    pool = Pool(1, slots=8)
    load = Load("", 100, runs=9, delay_ms=1_000, is_workflow=True)
    pool.add(load, round(20_000 * scale))
    pool.run(round(120_000 * scale))
    return pool.finished[load]


async def job_cpu_us(cluster: LocalCluster, groups: int, jobs: int) -> float:
    """Return the CPU time of the node and the worker for one job, without that of the producer."""
    app = raftq.App(f"/cost{groups}", cluster.text_url())
    left = jobs
    has_finished = asyncio.Event()

    @app.job
    async def nothing() -> None:
        nonlocal left
        left -= 1
        if not left:
            has_finished.set()

    before_s = cpu_s(cluster["n1"].pid)
    for first in range(0, jobs, 1_000):
        with app.batch():
            for number in range(first, min(first + 1_000, jobs)):
                (nothing.options(group=f"g{number % groups}") if groups else nothing).enqueue()
    before_s += time.process_time()
    async with serving(app.worker(concurrency=32)):
        await has_finished.wait()
    return (cpu_s(cluster["n1"].pid) + time.process_time() - before_s) / jobs * 1e6


def figures(cluster: LocalCluster, scale: float) -> Iterator[tuple[str, float, str, str]]:
    """Yield the name, value and unit of each figure, and which direction is better."""
    for groups in (0, GROUPS):
        used_us = asyncio.run(job_cpu_us(cluster, groups, max(GROUPS, round(BACKLOG * scale))))
        yield f"CPU time of node and worker, {groups or 'no'} groups", used_us, "µs/job", "lower"
    with ThreadPoolExecutor() as threads:
        waits = threads.map(
            asyncio.run,
            [healthy_waits_s(cluster.text_url(), scale, spread_s) for spread_s in (0, 2)],
        )
    for runs, (jobs, wait_s) in zip(("10 s", "8 to 12 s"), waits, strict=True):
        yield f"healthy jobs beside runs of {runs}: of {HEALTHY_JOBS}", jobs, "jobs", "higher"
        yield f"healthy jobs beside runs of {runs}: median wait", wait_s * 1_000, "ms", "lower"
    yield "finished workflows that wake eight times", finished_workflows(scale), "jobs", "higher"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--scale", type=float, default=1.0, help="the fraction of the time and jobs"
    )
    scale = parser.parse_args().scale
    logging.disable(logging.WARNING)  # the worker would log each retry
    with (
        tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder,
        LocalCluster(Path(folder) / "data", 1) as cluster,
    ):
        keys = ("name", "value", "unit", "better")
        print(json.dumps([dict(zip(keys, row, strict=True)) for row in figures(cluster, scale)]))


if __name__ == "__main__":
    main()
