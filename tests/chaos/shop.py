"""The application of a chaos run: jobs, batch jobs, a workflow and a stream, with default timeouts and leases.

usage: python -m tests.chaos.shop PATH HOST:PORT...|URL...

For each address, it runs an ``App`` and a worker whose URL begins with that one. A URL is used alone.
It prints a JSON line for each call
and each run of a function, which ``application`` checks. When its input ends, it completes its calls and exits.
"""

import asyncio
import json
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final

import raftq

STEP_S: Final = 2.0  # so that nearly every fault hits a running step
BETWEEN_CALLS_S: Final = 0.2
CHUNKS: Final = 5
BATCH_SIZE: Final = 4


def record(*fields: object) -> None:
    os.write(sys.stdout.fileno(), json.dumps(fields).encode() + b"\n")


async def echo(name: str) -> str:
    record("run", name)
    return name


async def echo_all(names: list[str]) -> list[str]:
    """Fail as a whole for a poison item. The check of repeated work sees only the calls that succeed."""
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


class Shop:
    """One app with its worker. Each kind of call is a method, which returns whether it got the right result."""

    def __init__(self, path: str, url: str) -> None:
        self._app = app = raftq.App(path, url)
        self._echo, self._talk = app.job(keep="1h")(echo), app.job(talk)
        self._echo_all = app.batch_job(size=BATCH_SIZE, attempts=3, keep="1h", max_running=2)(
            echo_all
        )
        self._order = app.workflow(order)
        serve = app.worker(concurrency=8).serve
        threading.Thread(target=lambda: asyncio.run(serve()), daemon=True).start()

    def job(self, name: str) -> bool:
        return self._echo.enqueue(name).result("5m") == name

    def batch(self, name: str) -> bool:
        """Fill one batch, and leave one to its ``wait``. Only the poison job may fail."""
        names = [f"{name}/{number}" for number in range(BATCH_SIZE + 1)]
        with self._app.batch():
            poison, *jobs = [self._echo_all.enqueue(it) for it in (f"{name}/poison", *names)]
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


def repeat(call: Callable[[str], bool], path: str, is_over: threading.Event) -> None:
    error, paused_ns = "", 0
    for number in count():
        began_ns = time.monotonic_ns()
        paused_ns = paused_ns if error else began_ns
        try:
            error = "" if call(f"{call.__name__} {path}/{number}") else "a wrong result"
            is_retryable = False
        except Exception as raised:  # noqa: BLE001 - the checks decide
            error, is_retryable = repr(raised), getattr(raised, "retryable", False)
        record("call", call.__name__, paused_ns, began_ns, time.monotonic_ns(), error, is_retryable)
        if is_over.wait(BETWEEN_CALLS_S):
            return


def main(prefix: str, *addresses: str) -> None:
    is_over, callers = threading.Event(), []
    for first in range(len(addresses)):
        path = f"{prefix}{first}"
        rotated = addresses[first:] + addresses[:first]
        shop = Shop(path, rotated[0] if "://" in rotated[0] else "raftq://" + ",".join(rotated))
        for call in (shop.job, shop.batch, shop.workflow, shop.stream):
            callers.append(threading.Thread(target=repeat, args=(call, path, is_over)))
            callers[-1].start()
    sys.stdin.read()
    is_over.set()
    for caller in callers:
        caller.join()
    os._exit(0)  # the workers still run


if __name__ == "__main__":
    main(*sys.argv[1:])
