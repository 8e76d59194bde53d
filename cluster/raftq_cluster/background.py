"""Start the node's background tasks and threads, so that no task ends unnoticed and no call lacks a thread.

asyncio logs the exception of a task that nobody awaits only when the task is freed, which may be never. The node would
keep running without that work. So such an exception stops the node.

A pool normally starts its threads on demand. If the system refuses one, as at a container's limit on processes,
``submit`` raises, although the call is already queued and may still run. So pools start all their threads at once.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from raftq_cluster.config import StartError

_THREADS: Final = min(32, (os.cpu_count() or 1) + 4)  # as in asyncio's own pool
_FATAL: Final = "is_fatal"  # marks the report of a failed task to the event loop


def start_task(work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
    """Start a task whose result nobody awaits. If it raises, the node stops. The caller must keep the task."""
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(_report_failure)
    return task


def _report_failure(task: asyncio.Task[None]) -> None:
    try:
        error = task.exception()
    except asyncio.CancelledError:
        # A task keeps this error until someone asks for it. Its traceback has the task's owner, which makes a cycle.
        return
    if error is not None:
        message = f"the task {task.get_name()!r} has an internal error; the log has the details"
        context = {"message": message, "exception": error, _FATAL: True}
        task.get_loop().call_exception_handler(context)


def thread_pool(size: int, name: str) -> ThreadPoolExecutor:
    """Return a pool whose threads all run already. Raises ``StartError`` if the system refuses one."""
    pool, all_started = ThreadPoolExecutor(size, name), threading.Event()
    try:
        for _ in range(size):
            pool.submit(all_started.wait)
    except RuntimeError as error:
        raise StartError(f"{error}: raise the limit on processes") from error
    finally:
        all_started.set()
    return pool


async def prepare_loop(fail: Callable[[str], None]) -> None:
    """Start the threads of the running loop, and have it call ``fail`` with a message if a background task fails."""

    def handle_exception(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        loop.default_exception_handler(context)
        if _FATAL in context:
            fail(context["message"])

    loop = asyncio.get_running_loop()
    loop.set_exception_handler(handle_exception)
    loop.set_default_executor(thread_pool(_THREADS, "blocking"))
    # uvloop has a pool of its own for lookups, which starts with the first one. This lookup asks no resolver.
    await loop.getnameinfo(("127.0.0.1", 0), socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)
