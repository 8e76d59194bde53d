"""The application of a chaos run: jobs, batch jobs, a workflow and a stream, with default timeouts and leases.

Polling jobs, strictly ordered jobs and a group of slow jobs test that no job is starved or reordered. ``deploys``
adds a topic whose subscriber is deployed and rolled back.

usage: python -m tests.chaos.shop PATH HOST:PORT...|URL...

For each HOST:PORT, the program runs an ``App`` and a worker that try this node first, and fail over to the others. For
each URL, they use only that URL. The program prints a JSON line for each call and each run of a function, which
``application`` checks. When its standard input is closed, it completes its calls and exits.
"""

import asyncio
import json
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Final

import raftq
from raftq_cluster.core.wide_claims import MAX_NARROW_QUEUES
from tests.chaos.deploys import Deploys

STEP_S: Final = 2.0  # a workflow step is slow, so that nearly every fault hits a running step
BETWEEN_CALLS_S: Final = 0.2
CHUNKS: Final = 5
BATCH_SIZE: Final = 4
SLOW_S: Final = 1.0

succeeded: set[str] = set()  # the names of the jobs that have called ``succeed``


def record(*fields: object) -> None:
    os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


async def echo(name: str) -> str:
    record("run", name)
    return name


async def echo_all(names: list[str]) -> list[str]:
    """Return the names, or fail the whole batch if it has a poison item. Only successful runs are recorded."""
    if any(name.endswith("poison") for name in names):
        raise OSError("poison")
    for name in names:
        record("run", name)
    return names if len(names) <= BATCH_SIZE else ["too many"] * len(names)


async def charge(name: str) -> str:
    record("run", name)
    await asyncio.sleep(STEP_S)
    return name


async def order(flow: raftq.AsyncFlow, name: str) -> str:
    await flow.step(charge, f"the first step of {name}")
    return await flow.step(echo, await flow.receive("approved", str))


async def talk(name: str) -> None:
    record("run", name)
    for number in range(CHUNKS):
        raftq.current_job().emit(number)
        await asyncio.sleep(0.1)


def succeed(name: str) -> None:
    record("run", name)
    succeeded.add(name)


async def poll(name: str, awaited: str = "", run_s: float = 0.0) -> None:
    """Snooze repeatedly until the job ``awaited`` has run. If that job is starved, this job never finishes."""
    if awaited and awaited not in succeeded:
        await asyncio.sleep(run_s)
        raise raftq.Snooze(0.1)
    succeed(name)


async def book(group: str, position: int) -> None:
    """Record the start of a job. The first job of each group fails once, and later jobs must wait for its retry."""
    record("start", group, position)
    if position == 0 and raftq.current_job().task.attempt == 0:
        raise raftq.RetryError("the first attempt fails", delay=SLOW_S)
    succeed(f"{group}/{position}")


def wait_for_runs(names: Sequence[str]) -> bool:
    """Wait until these jobs have run. Send no request, because a request could wake a stuck worker and hide a bug."""
    record("enqueued", *names)
    while not succeeded.issuperset(names):
        time.sleep(BETWEEN_CALLS_S)
    return True


class Shop:
    """One app with its worker. Each kind of call is a method, which returns whether it got the right result."""

    def __init__(self, path: str, url: str, idle_functions: int) -> None:
        self._app = app = raftq.App(path, url)
        self._echo = app.job(keep="1h")(echo)
        self._talk = app.job(talk)
        self._echo_all = app.batch_job(size=BATCH_SIZE, attempts=3, keep="1h", max_running=2)(
            echo_all
        )
        self._order = app.workflow(order)
        self._poll = app.job(rate="3/s", burst=1)(poll)
        self._deliver = app.job(name="deliver", max_running=2)(poll)
        self._book = app.job(order="strict")(book)
        for number in range(idle_functions):
            app.job(name=f"idle{number}")(echo)
        serve = app.worker(concurrency=10).serve
        threading.Thread(target=lambda: asyncio.run(serve()), daemon=True).start()

    def job(self, name: str) -> bool:
        return self._echo.enqueue(name).result("5m") == name

    def batch(self, name: str) -> bool:
        """Enqueue one full and one partial batch, including a poison job. Only the poison job may fail."""
        names = [f"{name}/{number}" for number in range(BATCH_SIZE + 1)]
        with self._app.batch():
            poison, *jobs = [
                self._echo_all.enqueue(job_name) for job_name in (f"{name}/poison", *names)
            ]
        with suppress(raftq.JobFailed):
            poison.result("5m")
            return False
        return [job.result("5m") for job in jobs] == names

    def workflow(self, name: str) -> bool:
        handle = self._order.enqueue(name)
        return handle.send("approved", name, wait="2m") and handle.result("5m") == name

    def stream(self, name: str) -> bool:
        chunks: list[int] = []
        for event in self._talk.enqueue(name).stream():
            if event.type != "end":
                chunks = [*chunks, event.value] if event.type == "chunk" else []
        return chunks == list(range(CHUNKS))

    def polling(self, name: str) -> bool:
        """Check that a new job is not starved by older jobs that use up the function's rate limit.

        The older jobs run again and again until the new job has run.
        """
        older = [f"{name}/{number}" for number in range(2)]
        with self._app.batch():
            for job_name in older:
                self._poll.enqueue(job_name, name)
            self._poll.enqueue(name)
        return wait_for_runs([*older, name])

    def slow_group(self, name: str) -> bool:
        """Check that a job of another group runs although a slow group fills the function's concurrency limit."""
        slow = [f"{name}/{number}" for number in range(3)]
        with self._app.batch():
            for job_name in slow:
                self._deliver.options(group="slow").enqueue(job_name, name, SLOW_S)
            self._deliver.options(group="quick", delay=SLOW_S / 2).enqueue(name)
        return wait_for_runs([*slow, name])

    def strict(self, name: str) -> bool:
        """Run two groups of strictly ordered jobs.

        The first job enqueued in each group has a delay, so it becomes ready last, and must run last.
        """
        groups = [f"{name.rsplit(maxsplit=1)[-1]}/{suffix}" for suffix in "ab"]
        with self._app.batch():
            for group in groups:
                for position, delay_s in ((2, SLOW_S / 2), (0, 0), (1, 0)):
                    self._book.options(group=group, delay=delay_s).enqueue(group, position)
        return wait_for_runs([f"{group}/{position}" for group in groups for position in range(3)])


def repeat(call: Callable[[str], bool], path: str, is_over: threading.Event) -> None:
    error = ""
    paused_ns = 0
    for number in count():
        began_ns = time.monotonic_ns()
        paused_ns = paused_ns if error else began_ns
        try:
            error = "" if call(f"{call.__name__} {path}/{number}") else "a wrong result"
            is_retryable = False
        except Exception as raised:  # noqa: BLE001 - ``application`` decides whether the error is a violation
            error = repr(raised)
            is_retryable = getattr(raised, "retryable", False)
        record("call", call.__name__, paused_ns, began_ns, time.monotonic_ns(), error, is_retryable)
        if is_over.wait(BETWEEN_CALLS_S):
            return


def main(prefix: str, *addresses: str) -> None:
    is_over = threading.Event()
    callers = []
    for first in range(len(addresses)):
        path = f"{prefix}{first}"
        rotated = addresses[first:] + addresses[:first]
        url = rotated[0] if "://" in rotated[0] else "raftq://" + ",".join(rotated)
        # Nodes handle a claim differently if it names more than ``MAX_NARROW_QUEUES`` queues. To test such claims, give
        # every second worker extra functions that are never called. Each function has a queue.
        idle_functions = MAX_NARROW_QUEUES + 1 if first % 2 == 0 else 0
        shop = Shop(path, url, idle_functions)
        turns = (shop.polling, shop.slow_group, shop.strict)
        for call in (shop.job, shop.batch, shop.workflow, shop.stream, *turns):
            callers.append(threading.Thread(target=repeat, args=(call, path, is_over)))
            callers[-1].start()
    with ThreadPoolExecutor(1) as thread:
        deploying = thread.submit(asyncio.run, Deploys(f"{prefix}s", url, record, is_over).run())
        sys.stdin.read()
        is_over.set()
    for caller in callers:
        caller.join()
    if error := deploying.exception():
        traceback.print_exception(error)
    os._exit(1 if error else 0)  # exit without waiting for the worker threads


if __name__ == "__main__":
    main(*sys.argv[1:])
