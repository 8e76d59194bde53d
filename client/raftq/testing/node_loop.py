"""A minimal event loop that runs only when it is called, at the time that the caller passes in.

A node's code needs an event loop for timers and for calls that wait. A test may have several event loops, or none, and
a clock that it moves itself. So the in-memory node has its own loop, which runs all due callbacks in the caller's
thread and then returns.

The loop implements only the part of asyncio's interface that a node without servers uses. It has no asyncio tasks,
because asyncio allows only one running task in a thread, and that is the caller's. :class:`NodeTask` replaces them.
"""

import asyncio
from asyncio import _get_running_loop, _set_running_loop  # exported for other event loops
from collections import deque
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from math import inf
from typing import Any, Final, TypeVar

T = TypeVar("T")

# Test clocks round to whole milliseconds, so a timer that is due in less than this time counts as due now. With a
# whole millisecond, a client's shortest wait would end at once, and the client would repeat it.
_ROUNDING_S: Final = 0.000_501


class NodeTask(asyncio.Future[T]):
    """Drives a coroutine in a :class:`NodeLoop`, like a minimal ``asyncio.Task``."""

    def __init__(self, loop: Any, coroutine: Coroutine[Any, Any, T]) -> None:
        super().__init__(loop=loop)
        self._coroutine = coroutine
        self._awaited: asyncio.Future[Any] | None = None
        self._must_cancel = False
        loop.call_soon(self._step)

    def cancel(self, msg: Any = None) -> bool:
        """Raise ``CancelledError`` in the coroutine, unless it has ended."""
        self._must_cancel = self._awaited is None or not self._awaited.cancel(msg)
        return not self.done()

    def _step(self, _awaited: object = None) -> None:
        """Run the coroutine until it ends or waits again."""
        coroutine, must_cancel = self._coroutine, self._must_cancel
        self._awaited, self._must_cancel = None, False
        try:
            awaited = (
                coroutine.throw(asyncio.CancelledError()) if must_cancel else coroutine.send(None)
            )
        except StopIteration as stop:
            self.set_result(stop.value)
        except BaseException as error:  # noqa: BLE001 - result() raises it again
            self.set_exception(error)
            self.exception()  # marks it as retrieved, because the caller may have left
        else:
            if awaited is None:  # a bare yield, as in asyncio.sleep(0)
                self._loop.call_soon(self._step)
            else:
                # As asyncio.Task does, so that others can await it.
                awaited._asyncio_future_blocking = False
                self._awaited = awaited
                awaited.add_done_callback(self._step)


class NodeLoop:
    """An event loop whose time stands still while it runs. Use it from one thread at a time."""

    def __init__(self) -> None:
        self._is_running = False
        self._now_s = 0.0
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[asyncio.TimerHandle] = []

    def run(self, now_s: float) -> None:
        """Run all callbacks that are due at ``now_s``. A nested call leaves them to the outer call."""
        if self._is_running:
            return
        self._is_running = True
        self._now_s = max(self._now_s, now_s)
        outer = _get_running_loop()
        _set_running_loop(self)  # type: ignore[arg-type] # has all loop methods that are used
        try:
            # Run timers first, so that a new call sees the effects of everything that was due before it.
            due_before_s = self._now_s + _ROUNDING_S
            while self.next_timer_s() < due_before_s or self._ready:
                is_due = self.next_timer_s() < due_before_s
                handle = heappop(self._timers) if is_due else self._ready.popleft()
                if not handle.cancelled():
                    handle._run()  # noqa: SLF001 - as event loops do
        finally:
            _set_running_loop(outer)
            self._is_running = False

    def next_timer_s(self) -> float:
        """Return when the next timer is due, or infinity if there is none."""
        while self._timers and self._timers[0].cancelled():
            heappop(self._timers)
        return self._timers[0].when() if self._timers else inf

    # --- for asyncio and the node ------------------------------------------------------------

    def time(self) -> float:
        """Return the latest time that was passed to :meth:`run`."""
        return self._now_s

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.Handle:
        """Schedule a callback for the current or the next :meth:`run`."""
        loop: Any = self
        handle = asyncio.Handle(callback, args, loop, context)
        self._ready.append(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Schedule a callback to run after ``delay`` seconds."""
        loop: Any = self
        handle = asyncio.TimerHandle(self._now_s + delay, callback, args, loop, context)
        heappush(self._timers, handle)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        """Return a new future that belongs to this loop."""
        loop: Any = self
        return asyncio.Future(loop=loop)

    def create_task(self, coroutine: Coroutine[Any, Any, T]) -> NodeTask[T]:
        """Start a coroutine in the current or the next :meth:`run`."""
        return NodeTask(self, coroutine)

    def run_in_executor(self, _executor: None, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Call a function at once, because tests must not depend on the timing of a thread."""
        result = self.create_future()
        result.set_result(function())
        return result

    def get_debug(self) -> bool:
        """Return False: asyncio's debug mode is off."""
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raise a callback's exception instead of logging it, so that the test fails."""
        raise context["exception"]

    def _timer_handle_cancelled(self, _handle: asyncio.TimerHandle) -> None:
        """Do nothing. :meth:`next_timer_s` drops a cancelled timer when it reaches the top of the heap."""
