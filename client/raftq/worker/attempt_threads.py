"""Keep a failed attempt open while other threads still work for it, so that its retry does not overlap with them.

A cancellation ends the ``await`` of a thread, but not the thread. Python does not say for whom a thread works, so this
module wraps the three means by which a library can hand work to one:

    an executor   ``submit`` records the future: ``asyncio.to_thread``, ``run_in_executor``, asgiref
    a queue       ``Queue.put`` records the ``contextvars.Context`` in which a pool of its own runs the call: anyio
    a new thread  ``Thread.start`` records the thread

The first two are calls, which end. A new thread may instead be a service that a library starts on first use. So it counts
only if the attempt was interrupted, and not if it has ``daemon=True`` or waits in ``queue.Queue.get`` for more work.
"""

import asyncio
import queue
import sys
import threading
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
    """Runs the function of one attempt, and waits for its threads if it does not succeed."""

    __slots__ = ("contexts", "futures", "is_interrupted", "started")

    def __init__(self) -> None:
        self.is_interrupted = False  # set by the code that interrupts the function
        self.futures: set[futures.Future[Any]] = set()
        self.contexts: WeakValueDictionary[int, Context] | None = None  # by identity; rarely needed
        self.started: set[threading.Thread] = set()

    def call(self, function: Callable[..., Any], /, *args: Any) -> Any:
        """Call a ``def`` function, in a context of its own."""
        _current.set(self)
        has_returned = False
        try:
            result = function(*args)
            has_returned = True
        finally:
            while (self.is_interrupted or not has_returned) and self._is_busy():
                time.sleep(POLL_S)
        return result

    async def await_(self, work: Awaitable[Any]) -> Any:
        """Await a function, in an asyncio task of its own. Only a second cancellation ends the wait for its threads."""
        _current.set(self)
        try:
            result = await work
        except (Exception, asyncio.CancelledError):
            await self._wait()
            raise
        if self.is_interrupted:
            await self._wait()
        return result

    async def _wait(self) -> None:
        may_absorb = not self.is_interrupted
        while self._is_busy():
            try:
                await asyncio.sleep(POLL_S)
            except asyncio.CancelledError:
                if not (may_absorb and self.is_interrupted):
                    raise
                may_absorb = False

    def _is_busy(self) -> bool:
        if any(not future.done() for future in [*self.futures]):
            return True
        if self.contexts and any(map(_is_entered, self.contexts.values())):
            return True
        if not self.is_interrupted:
            return False
        self.started -= {it for it in [*self.started] if _is_idle(it)}
        return bool(self.started)


def _is_idle(thread: threading.Thread) -> bool:
    """Return whether a thread has ended, or waits for more work."""
    top = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - documented, despite its name
    caller = top and top.f_back
    return not thread.is_alive() or (
        caller is not None and caller.f_code is queue.Queue.get.__code__
    )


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
    threading.Thread.start = _recording_thread(threading.Thread.start)  # type: ignore[method-assign] # likewise


def _recording_future(submit: Any) -> Any:
    @wraps(submit)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if (attempt := _current.get()) is None:
            return submit(*args, **kwargs)
        token = _current.set(None)  # the threads that the executor starts are its own
        try:
            future = submit(*args, **kwargs)
        finally:
            _current.reset(token)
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


def _recording_thread(start: Any) -> Any:
    @wraps(start)
    def wrapper(thread: threading.Thread, *args: Any, **kwargs: Any) -> Any:
        try:
            return start(thread, *args, **kwargs)
        finally:  # also if the function is interrupted just now
            if (attempt := _current.get()) is not None and thread.daemon is not True:
                attempt.started -= {it for it in [*attempt.started] if not it.is_alive()}
                attempt.started.add(thread)

    return wrapper
