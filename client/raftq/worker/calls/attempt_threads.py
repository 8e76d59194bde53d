"""Make an interrupted attempt of a job wait for its calls in other threads, so that a retry does not overlap them.

If a coroutine is cancelled while it awaits a call in another thread, that call keeps running. Python does not record on
whose behalf a thread works, so this module wraps the two ways in which libraries pass a call to a thread:

- Through an executor, as ``asyncio.to_thread``, ``run_in_executor`` and asgiref do. The wrapper of ``submit`` records
  the call's future.
- Through a queue to the library's own thread pool, as anyio does. The wrapper of ``Queue.put`` records the
  ``contextvars.Context`` in which the call will run.

The attempt does not wait for threads that the job's function starts directly. An attempt that was not interrupted does
not wait at all. In both cases, the work in the other threads may never end.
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
    """Runs the function of one attempt.

    If the function is interrupted, this class waits for the calls that the function has passed to thread pools.
    """

    __slots__ = ("contexts", "futures", "is_interrupted")

    def __init__(self) -> None:
        self.is_interrupted = False  # set by the code that interrupts the attempt
        self.futures: set[futures.Future[Any]] = set()
        # The ``Context`` of each call that the attempt has queued for a thread pool, keyed by ``id(context)``. None
        # until the first such call.
        self.contexts: WeakValueDictionary[int, Context] | None = None

    def call(self, function: Callable[..., Any], /, *args: Any) -> Any:
        """Call a synchronous function, and return its result.

        If the function is interrupted, do not return or raise until its calls in thread pools have ended.

        This method sets a context variable, so run it in a separate ``contextvars.Context``.
        """
        _current.set(self)
        try:
            return function(*args)
        finally:
            while self.is_interrupted and self._is_busy():
                time.sleep(POLL_S)

    async def await_(self, work: Awaitable[Any]) -> Any:
        """Await ``work``, and return its result.

        If ``work`` is interrupted, do not return or raise until its calls in thread pools have ended. Only a second
        cancellation cuts this wait short.

        This method sets a context variable, so run it in a separate asyncio task.
        """
        _current.set(self)
        try:
            result = await work
        except (Exception, asyncio.CancelledError):
            # Do not catch GeneratorExit. It means that this coroutine is being closed, and may no longer await.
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
    """Patch ``Executor.submit`` and ``Queue.put`` to record the work that an attempt passes to other threads.

    The patch is applied once per process, and has no effect outside of an attempt.
    """
    for executor in (futures.ThreadPoolExecutor, futures.ProcessPoolExecutor):
        executor.submit = _recording_future(executor.submit)  # type: ignore[method-assign] # a deliberate patch
    queue.Queue.put = _recording_context(queue.Queue.put)  # type: ignore[method-assign] # a deliberate patch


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
