"""Let a ``def`` handler run a coroutine in the event loop of its worker."""

import asyncio
import threading
from collections.abc import Coroutine
from typing import Any, Final

from raftq.worker.logs.contexts import worker_loop

# The handler's thread waits in intervals of this length, because it cannot be interrupted during a blocking wait.
_POLL_S: Final = 0.1


def run_in_worker_loop(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine in the worker's event loop, block until it ends, and return its result.

    If the calling thread is interrupted, cancel the coroutine and wait for it to end.
    """
    loop = worker_loop.get()
    ended = threading.Event()
    started: list[asyncio.Task[Any]] = []

    async def run() -> Any:
        try:
            return await coroutine
        except SystemExit as error:  # return it, because raising it would stop the event loop
            return error

    def start() -> None:
        started.append(loop.create_task(run()))
        started[0].add_done_callback(lambda _task: ended.set())

    def cancel() -> None:
        if started:
            started[0].cancel()
        else:
            ended.set()

    try:
        # Start the coroutine inside the ``try``, so that ``finally`` cancels it even if the handler is interrupted
        # during this call.
        loop.call_soon_threadsafe(start)
        while not ended.wait(_POLL_S):
            pass
    finally:
        if not ended.is_set():
            loop.call_soon_threadsafe(cancel)
            ended.wait()
    if isinstance(result := started[0].result(), SystemExit):
        raise result
    return result
