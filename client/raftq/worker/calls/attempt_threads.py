"""Keep an interrupted attempt open while its calls run in other threads, so that its retry does not overlap with them.

A cancellation ends the ``await`` of a thread, but not the thread. Python does not say for whom a thread works, so this
module wraps two means by which libraries hand a call to one:

    an executor   ``submit`` records the future: ``asyncio.to_thread``, ``run_in_executor``, asgiref
    a queue       ``Queue.put`` records the ``contextvars.Context`` in which a pool of its own runs the call: anyio

A thread that the function starts, or a call that it abandons by itself, is the application's: it may never end.
"""

import asyncio
import queue
import time
from collections.abc import Awaitable, Callable
from concurrent import futures
from contextvars import Context, ContextVar
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakValueDictionary

POLL_S: Final = 0.02

_current: Final = ContextVar["AttemptThreads | None"]("raftq_attempt_threads", default=None)


class AttemptThreads:
    """Runs the function of one attempt, and waits for its calls in other threads if it is interrupted."""

    __slots__ = ("contexts", "futures", "is_interrupted")

    def __init__(self) -> None:
        self.is_interrupted = False  # set by the code that interrupts the function
        self.futures: set[futures.Future[Any]] = set()
        self.contexts: WeakValueDictionary[int, Context] | None = None  # by identity; rarely needed

    def call(self, function: Callable[..., Any], /, *args: Any) -> Any:
        """Call a ``def`` function, in a context of its own."""
        _current.set(self)
        try:
            return function(*args)
        finally:
            while self.is_interrupted and self._is_busy():
                time.sleep(POLL_S)

    async def await_(self, work: Awaitable[Any]) -> Any:
        """Await a function, in an asyncio task of its own. Only a second cancellation ends the wait for its threads."""
        _current.set(self)
        try:
            result = await work
        except (Exception, asyncio.CancelledError):  # a coroutine that is closed cannot wait
            await self._wait()
            raise
        if self.is_interrupted:
            await self._wait()
        return result

    async def _wait(self) -> None:
        while self.is_interrupted and self._is_busy():  # noqa: ASYNC110 - a context has no event
            await asyncio.sleep(POLL_S)

    def _is_busy(self) -> bool:
        if any(not future.done() for future in [*self.futures]):
            return True
        return self.contexts is not None and any(map(_is_entered, self.contexts.values()))


def _is_entered(context: Context) -> bool:
    try:
        context.run(int)
    except RuntimeError:
        return True
    return False


@cache
def watch_threads() -> None:
    """Wrap the methods that hand work to threads, once in a process. Outside of an attempt, they work as before."""
    for executor in (futures.ThreadPoolExecutor, futures.ProcessPoolExecutor):
        executor.submit = _recording_future(executor.submit)  # type: ignore[method-assign] # see above
    queue.Queue.put = _recording_context(queue.Queue.put)  # type: ignore[method-assign] # likewise


def _recording_future(submit: Any) -> Any:
    @wraps(submit)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        future = submit(*args, **kwargs)
        if (attempt := _current.get()) is not None:
            attempt.futures.add(future)
            future.add_done_callback(attempt.futures.discard)
        return future

    return wrapper


def _recording_context(put: Any) -> Any:
    @wraps(put)
    def wrapper(self: Any, item: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(item, tuple) and (attempt := _current.get()) is not None:
            for context in [part for part in item if type(part) is Context]:
                attempt.contexts = attempt.contexts or WeakValueDictionary()
                attempt.contexts[id(context)] = context
        return put(self, item, *args, **kwargs)

    return wrapper
