"""Find out whether code runs in an event loop, and move a call into the client's event loop.

Calls of a synchronous client begin in the thread of the caller, which has no event loop or one of its own. The client
keeps nothing in a caller's loop between calls, so that loop can stop, close or be replaced. See ``DESIGN.md``.
"""

import asyncio
import time
from asyncio import _get_running_loop
from collections.abc import Coroutine, Generator
from contextvars import ContextVar
from functools import partial
from types import coroutine
from typing import Any, Final, TypeVar

R = TypeVar("R")

monotonic: Final = partial(time.monotonic)
"""The monotonic clock, for threads without an event loop.

It is wrapped in ``partial``, because libraries that freeze time in tests replace direct references to the function.
"""

# Set while ``run_in_callers_loop`` runs a step of a call.
_callers_loop: Final = ContextVar[asyncio.AbstractEventLoop | None](
    "raftq_callers_loop", default=None
)


class NeedsLoop:
    """The result of a call that has to continue in the client's event loop."""


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the event loop that runs in this thread, or None."""
    return _get_running_loop()


def clients_loop() -> asyncio.AbstractEventLoop | None:
    """Return the client's event loop if the calling coroutine runs in it, or None if it still runs at its caller."""
    loop = _get_running_loop()
    return None if loop is _callers_loop.get() else loop


async def enter_loop() -> None:
    """Move the calling coroutine into the client's event loop, where it can wait and create asyncio tasks."""
    if clients_loop() is None:
        await asyncio.sleep(0)  # yields None to ``Client``, which hands the coroutine to the loop


@coroutine
def run_in_callers_loop(call: Coroutine[Any, Any, R]) -> Generator[Any, None, R | NeedsLoop]:
    """Await ``call`` until it ends, or until it awaits :func:`enter_loop`. Then the caller has to hand it over."""
    loop = asyncio.get_running_loop()
    error: BaseException | None = None
    while True:
        token = _callers_loop.set(loop)
        try:
            future = call.send(None) if error is None else call.throw(error)
        except StopIteration as stop:
            result: R = stop.value
            return result
        finally:
            error = None  # its traceback refers to this frame
            _callers_loop.reset(token)
        if future is None:
            return NeedsLoop()
        try:
            yield future
        except GeneratorExit:  # the task was abandoned, and the call may be closed already
            call.close()
            raise
        except BaseException as thrown:  # noqa: BLE001 - such as a cancellation, which the call gets
            error = thrown
