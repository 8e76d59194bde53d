"""An empty ``async def`` job of one library: one producer, and one worker process with concurrency 256, on uvloop.

usage: fast_queue_worker.py BATCHES

The variables LIBRARY and URL say which library it is and where its jobs are. ``fast_queues.py`` runs it. All libraries
deliver at least once, and store no results. The producer enqueues single jobs and batches, and then starts the worker.
The worker times this backlog from the start of the first job to that of the last one. Then single jobs are enqueued
with pauses, and each reports how long after the call of ``enqueue`` it started.
"""

import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

import uvloop

CONCURRENCY: Final = 256
BATCH: Final = 1_000
BATCHES: Final = int(sys.argv[1])
SINGLES: Final = 30 * BATCHES
CALLERS: Final = 32
CALLS: Final = 5 * BATCHES  # enqueues per concurrent caller
STARTS: Final = 3 * BATCHES
BACKLOG: Final = 1 + SINGLES + CALLERS * CALLS + BATCH * BATCHES
PAUSE_S: Final = 0.02  # between two single jobs, so that all processes are idle
SETTLE_S: Final = 1.0  # time for the server to become idle after the backlog
WORKER_S: Final = 300.0

started = 0
first_s = 0.0


async def nothing(enqueued_s: float) -> None:
    """Print the seconds since ``enqueued_s``. Backlog jobs pass 0, and the last of them prints their total time."""
    global started, first_s  # noqa: PLW0603
    started += 1
    if enqueued_s:
        print(time.monotonic() - enqueued_s, flush=True)
    elif started == 1:
        first_s = time.monotonic()
    elif started == BACKLOG:
        print(time.monotonic() - first_s, flush=True)


class Library(NamedTuple):
    enqueue: Callable[[float], Awaitable[object]]
    enqueue_batch: Callable[[], Awaitable[object]]
    work: Callable[[], Awaitable[object]]


def with_raftq(url: str) -> Library:
    import raftq

    app = raftq.App("/bench", url)
    job = app.job(nothing)

    async def enqueue_batch() -> None:
        async with app.batch():
            for _ in range(BATCH):
                await job.aenqueue(0.0)

    return Library(job.aenqueue, enqueue_batch, lambda: app.worker(concurrency=CONCURRENCY).serve())


def with_blitzq(url: str) -> Library:
    import blitzq

    app: Any = blitzq.Queue(redis_url=url, mode="reliable", store_results=False)
    job = app.task(name="nothing")(nothing)
    return Library(
        job.enqueue,
        lambda: job.enqueue_many([(0.0,)] * BATCH),
        lambda: blitzq.Worker(app, concurrency=CONCURRENCY).run(),
    )


def with_ardiq(url: str) -> Library:
    import ardiq

    app: Any = ardiq.Ardiq(redis_url=url, concurrency=CONCURRENCY, result_ttl_ms=0)
    job = app.task()(nothing)
    return Library(
        job.enqueue, lambda: app.enqueue_many([job.prepare(0.0) for _ in range(BATCH)]), app.run
    )


async def calls_a_second(call: Callable[[], Awaitable[object]], times: int) -> float:
    began_s = time.monotonic()
    for _ in range(times):
        await call()
    return times / (time.monotonic() - began_s)


async def measure(library: Library) -> dict[str, float]:
    async def call_concurrently() -> None:
        await asyncio.gather(
            *[calls_a_second(lambda: library.enqueue(0.0), CALLS) for _ in range(CALLERS)]
        )

    await library.enqueue(0.0)  # open the connection before measuring
    singles = [await calls_a_second(lambda: library.enqueue(0.0), 1) for _ in range(SINGLES)]
    figures = {
        # Use the median, as ``job_worker.py`` does.
        "awaited_a_second": statistics.median(singles),
        "concurrent_a_second": await calls_a_second(call_concurrently, 1) * CALLERS * CALLS,
        "batched_a_second": await calls_a_second(library.enqueue_batch, BATCHES) * BATCH,
    }
    worker = await asyncio.create_subprocess_exec(
        sys.executable, *sys.argv, "work", stdout=asyncio.subprocess.PIPE
    )
    assert worker.stdout is not None
    try:
        async with asyncio.timeout(WORKER_S):
            figures["jobs_a_second"] = BACKLOG / float(await worker.stdout.readline())
            await asyncio.sleep(SETTLE_S)
            delays_s = []
            for _ in range(STARTS):
                await library.enqueue(time.monotonic())
                delays_s.append(float(await worker.stdout.readline()))
                await asyncio.sleep(PAUSE_S)
    finally:
        if worker.returncode is None:
            worker.kill()
        await worker.wait()
    return figures | {"start_ms": 1_000 * statistics.median(delays_s)}


async def main() -> None:
    libraries = {"raftq": with_raftq, "blitzq": with_blitzq, "ardiq": with_ardiq}
    library = libraries[os.environ["LIBRARY"]](os.environ["URL"])
    if sys.argv[-1] == "work":
        await library.work()
    else:
        print(json.dumps(await measure(library)))


if __name__ == "__main__":
    uvloop.run(main())
