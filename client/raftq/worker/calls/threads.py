"""A thread pool for synchronous handlers.

The pool wakes one thread at a time. If more calls are queued, that thread wakes the next one before it runs its own
call. So fast handlers share a few threads, and a handler that blocks does not delay the others.

A thread is idle, seeking (about to check the queue), or running a call. It becomes seeking when it is started
or woken, and after each call. While any thread is seeking, a new call needs no wake-up.

The threads are daemon threads, unlike those of ``concurrent.futures``. So a handler that hangs cannot keep the process
from exiting after its task has been released.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Final, TypeAlias

_IDLE_NAME: Final = "raftq-handler"
_Call: TypeAlias = Callable[[], object]
_QueuedCall: TypeAlias = tuple[_Call, asyncio.Future[Any], str]  # function, future, thread name
# A call's future, and what the call has returned or raised.
_Result: TypeAlias = tuple[asyncio.Future[Any], object, BaseException | None]
_pools: Final[set["DaemonThreads"]] = set()  # the running pools of all event loops


async def wait_for_threads(timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for this event loop's threaded handlers to finish.

    The clock of ``raftq.testing`` calls this, so that it does not move the time while a handler works. Each handler is
    waited for only once: later calls ignore a handler that did not finish in time.

    Return True if there was a handler to wait for. Also return True if a handler has ended since the last call, because
    the event loop may not have processed its result yet.
    """
    loop = asyncio.get_running_loop()
    pools = [pool for pool in list(_pools) if pool.loop is loop]
    unfinished = [future for pool in pools for future in pool.unawaited if not future.done()]
    if unfinished:
        await asyncio.wait(unfinished, timeout=timeout_s)
    were_any = bool(unfinished) or any(pool.has_new_results for pool in pools)
    for pool in pools:
        pool.unawaited.difference_update(unfinished)
        pool.has_new_results = False
    return were_any


class DaemonThreads:
    """Runs functions in threads for one event loop. The caller limits how many run at once.

    The first thread starts at once, so that a later shortage of threads only delays calls.

    Raises:
        RuntimeError: the system cannot start the first thread.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        # The unfinished calls that ``wait_for_threads`` has not waited for yet.
        self.unawaited: set[asyncio.Future[Any]] = set()
        self.has_new_results = False  # whether a call has ended since the last ``wait_for_threads``

        # The lock guards the queue of calls that wait for a thread, and the three thread counts below.
        self._lock = threading.Lock()
        self._queued: deque[_QueuedCall] = deque()
        self._thread_count = 0
        self._idle_count = 0
        self._seeking_count = 0
        self._wakeups: SimpleQueue[bool] = SimpleQueue()  # True wakes an idle thread, False ends it

        # Results on their way to the event loop. They need no lock, because the worst that a race can cause is an
        # unnecessary wake-up of the loop.
        self._results: deque[_Result] = deque()
        self._is_delivery_scheduled = False
        with self._lock:
            self._wake()
        _pools.add(self)

    def start(
        self, function: _Call, context: contextvars.Context | None = None, name: str = _IDLE_NAME
    ) -> "asyncio.Future[Any]":
        """Run a function in a thread, and return a future for its result. The thread is named ``name`` meanwhile.

        The function runs in ``context``, by default in a copy of the caller's context.
        """
        future: asyncio.Future[Any] = self.loop.create_future()
        run_context = contextvars.copy_context() if context is None else context
        with self._lock:
            if not self._seeking_count:
                self._wake()
            self._queued.append((lambda: run_context.run(function), future, name))
        self.unawaited.add(future)
        return future

    def stop(self) -> None:
        """Drop the queued calls, and let each thread end after its current call. Does not wait."""
        _pools.discard(self)
        with self._lock:
            # Drop the queued calls. Otherwise a thread could start a new thread for one of them, and the new thread
            # would never be told to end.
            self._queued.clear()
            for _ in range(self._thread_count):
                self._wakeups.put(False)

    def _wake(self) -> None:
        """Wake an idle thread, or start a new one. The caller holds the lock."""
        if self._idle_count:
            self._idle_count -= 1
            self._wakeups.put(True)
        else:
            thread = threading.Thread(target=self._work, name=_IDLE_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError:
                if self._thread_count:
                    # The system cannot start another thread, so leave the queued call to the existing threads.
                    return
                raise
            self._thread_count += 1
        self._seeking_count += 1

    def _work(self) -> None:
        """Run queued calls, and sleep while there are none, until the pool stops."""
        while True:
            with self._lock:
                self._seeking_count -= 1
                call = self._queued.popleft() if self._queued else None
                if call is None:
                    self._idle_count += 1
                elif self._queued and not self._seeking_count:
                    self._wake()  # this call may block, so another thread takes the next one
            if call is not None:
                self._run(*call)
            else:
                threading.current_thread().name = _IDLE_NAME
                if not self._wakeups.get():
                    return
            del call  # do not keep a finished call alive

    def _run(self, function: _Call, future: "asyncio.Future[Any]", name: str) -> None:
        threading.current_thread().name = name
        error: BaseException | None = None
        result: object = None
        try:
            result = function()
        except StopIteration as stopped:  # a future cannot hold a StopIteration
            error = RuntimeError(f"the handler raised {stopped!r}")
        except BaseException as raised:  # noqa: BLE001 - every exception is passed to the future
            error = raised
        # Count this thread as seeking (about to check the queue) before it posts the result. If the result leads to a
        # new call, ``start`` then need not wake another thread.
        with self._lock:
            self._seeking_count += 1
        self._post_result(future, result, error)
        # Break the reference cycle between the error's traceback and this frame. Otherwise the handler's locals would
        # stay alive until the next garbage collection.
        del future, result, error

    def _post_result(
        self, future: "asyncio.Future[Any]", result: object, error: BaseException | None
    ) -> None:
        """Pass a result to the event loop.

        If a delivery is already scheduled, that delivery includes this result, so the loop is not woken again.
        """
        self._results.append((future, result, error))
        if self._is_delivery_scheduled:
            return
        self._is_delivery_scheduled = True
        # If the worker has already stopped, its closed loop raises RuntimeError. The result is then dropped.
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self._deliver_results)

    def _deliver_results(self) -> None:
        # Reset the flag first, so that a later result wakes the loop again.
        self._is_delivery_scheduled = False
        self.has_new_results = True
        while self._results:
            future, result, error = self._results.popleft()
            self.unawaited.discard(future)
            if future.done():
                continue
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)
