"""Run a backlog with one library's own worker. A job is empty, or takes 1 KB and returns it as a stored result.

usage: job_worker.py JOBS

The variables LIBRARY (a key of ``WORKERS``) and URL (of Redis, or of a node) say which library it is and where its jobs
are. The workers import this file, too. ``job_libraries.py`` runs it, with a Python that has the library.
"""

import asyncio
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

HERE: Final = Path(__file__).resolve().parent
# The worker command of each case. Higher concurrency makes raftq faster, but the other libraries slower. raftq uses
# uvloop, as docs/reference/workers.md advises for short jobs.
WORKERS: Final = {
    "raftq, async def": "raftq work job_worker --processes 2 --concurrency 256 --uvloop",
    "raftq, def": "raftq work job_worker --processes 2 --concurrency 256 --uvloop",
    "Dramatiq": "dramatiq job_worker --processes 2 --threads 8",
    "Celery": "celery --app job_worker worker --concurrency 2 --loglevel ERROR",
    "Taskiq": "taskiq worker job_worker:broker --workers 2 --max-async-tasks 64",
    "raftq, 1 KB, defaults": "raftq work job_worker",
    "raftq, 1 KB, 16 slots": "raftq work job_worker --concurrency 16",
    "Dramatiq, 1 KB, defaults": "dramatiq job_worker",
    "Dramatiq, 1 KB, 16 slots": "dramatiq job_worker --processes 1 --threads 16",
    "Celery, 1 KB, defaults": "celery --app job_worker worker",
    "Celery, 1 KB, 16 slots": "celery --app job_worker worker --concurrency 16",
}
LIBRARY: Final = os.environ["LIBRARY"]
URL: Final = os.environ["URL"]
SINGLE_ENQUEUES: Final = 500  # jobs that are enqueued sequentially
POLL_S: Final = 0.02
WORKER_S: Final = 300.0  # the time limit for running all jobs
END_S: Final = 5.0
TEXT: Final = os.urandom(500).hex()

enqueue: Callable[[int], None]
"""Enqueue the given number of jobs."""
enqueue_one: Callable[[], object] | None = None
"""Enqueue one job and wait for the response, as a web request does; None: this is not measured."""
left: Callable[[], int]
"""Count the unfinished jobs."""


def echo(text: str) -> str:
    return text


if LIBRARY.startswith("raftq"):
    import raftq

    app: Any = raftq.App("/bench", URL)
    if LIBRARY == "raftq, def":

        @app.job
        def nothing() -> None: ...
    elif LIBRARY == "raftq, async def":

        @app.job
        async def nothing() -> None: ...

    if "1 KB" in LIBRARY:
        job = app.job(keep="1d")(echo)
        send_one: Callable[[], object] = partial(job.enqueue, TEXT)
    else:
        job = nothing
        send_one = enqueue_one = job.enqueue

    def enqueue(jobs: int) -> None:
        while jobs > 0:
            with app.batch():
                for _ in range(min(jobs, 1_000)):
                    send_one()
            jobs -= 1_000

    def left() -> int:
        queues = app.client.queues(exact=job.queue)
        return queues[0].tasks if queues else 0

else:
    import redis

    store: Any = redis.Redis.from_url(URL)

if LIBRARY == "Dramatiq":
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    dramatiq.set_broker(RedisBroker(url=URL))

    @dramatiq.actor
    def nothing() -> None: ...

    enqueue_one = nothing.send

    def enqueue(jobs: int) -> None:
        for _ in range(jobs):
            nothing.send()

    def left() -> int:
        return int(store.hlen("dramatiq:default.msgs"))


if LIBRARY == "Celery":
    import celery

    app = celery.Celery(broker=URL)
    app.conf.update(worker_prefetch_multiplier=64, task_ignore_result=True)

    @app.task(acks_late=True)  # acknowledge a job after it has run, as the other libraries do
    def nothing() -> None: ...

    enqueue_one = nothing.delay

    def enqueue(jobs: int) -> None:
        for _ in range(jobs):
            nothing.delay()

    def left() -> int:
        return int(store.llen("celery") + store.hlen("unacked"))


if "1 KB" in LIBRARY and not LIBRARY.startswith("raftq"):
    # Results go to a separate Redis database, so that ``dbsize`` counts them.
    results: Any = redis.Redis.from_url(f"{URL}1")
    if LIBRARY.startswith("Celery"):
        import celery

        app = celery.Celery(broker=URL, backend=f"{URL}1")
        send_one = partial(app.task(name="echo")(echo).delay, TEXT)
    else:
        import dramatiq
        from dramatiq.brokers.redis import RedisBroker
        from dramatiq.results import Results
        from dramatiq.results.backends import RedisBackend

        dramatiq.set_broker(RedisBroker(url=URL))
        dramatiq.get_broker().add_middleware(Results(backend=RedisBackend(client=results)))
        send_one = partial(dramatiq.actor(store_results=True)(echo).send, TEXT)

    def enqueue(jobs: int) -> None:
        for _ in range(jobs):
            send_one()

    def left() -> int:
        return int(sys.argv[1]) - int(results.dbsize())


if LIBRARY == "Taskiq":
    from taskiq_redis import RedisStreamBroker

    broker = RedisStreamBroker(URL)

    @broker.task
    async def nothing() -> None: ...

    async def send(jobs: int) -> None:
        await broker.startup()
        for _ in range(jobs):
            await nothing.kiq()
        await broker.shutdown()

    def enqueue(jobs: int) -> None:
        asyncio.run(send(jobs))

    def left() -> int:
        (group,) = store.xinfo_groups("taskiq")
        return int(store.xlen("taskiq") - (group["entries-read"] or 0) + group["pending"])


def main() -> None:
    """Enqueue jobs, start the worker, and print the jobs per second, and how long it took to enqueue one."""
    jobs = int(sys.argv[1])
    enqueue_ms = enqueue_one and 1_000 * statistics.median(
        map(seconds_of, [enqueue_one] * SINGLE_ENQUEUES)
    )
    enqueue(jobs)
    command = [sys.executable, "-m", *WORKERS[LIBRARY].split()]
    worker = subprocess.Popen(
        command, cwd=HERE, stdout=subprocess.DEVNULL, stderr=sys.stderr, start_new_session=True
    )
    try:
        print(json.dumps({"jobs_a_second": watch(left(), worker), "enqueue_ms": enqueue_ms}))
    finally:
        end(worker)


def seconds_of(step: Callable[[], object]) -> float:
    """Call a function, and return how many seconds it took."""
    began_s = time.perf_counter()
    step()
    return time.perf_counter() - began_s


def watch(jobs: int, worker: "subprocess.Popen[bytes]") -> float:
    """Wait until no job is left, and return the jobs per second since the first job finished."""
    give_up_at_s = time.perf_counter() + WORKER_S
    first_s = 0.0
    first_left = 0
    while count := left():
        if not first_s and count < jobs:
            first_s = time.perf_counter()
            first_left = count
        if time.perf_counter() > give_up_at_s or worker.poll() is not None:
            raise SystemExit(f"{LIBRARY}: {count} jobs are left")
        time.sleep(POLL_S)
    if not first_left:
        raise SystemExit(f"{LIBRARY}: the jobs ended too soon to be timed: use a larger --scale")
    return first_left / (time.perf_counter() - first_s)


def end(worker: "subprocess.Popen[bytes]") -> None:
    """End a worker and all its processes, which may outlive it."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(worker.pid, number)
            worker.wait(END_S)


if __name__ == "__main__":
    main()
