"""Let a loop sleep until a given time, or until it is woken, without a new timer for each sleep."""

import asyncio
import math
import threading
from contextlib import suppress

from raftq.transport.clock import Clock


class Alarm(asyncio.Event):
    """An event that also sets itself at a given time. Calling ``set`` ends a :meth:`sleep_until` early."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.at = math.inf  # when the timer fires; infinity if there is none
        self._clock = clock
        self._timer: asyncio.Future[None] | None = None
        self._event_loop = asyncio.get_running_loop()
        self._thread = threading.get_ident()  # the thread of the event loop
        self._is_set_scheduled = False  # whether another thread has asked the loop to call ``set``

    async def sleep_until(self, at: float) -> None:
        """Sleep until the time ``at``, or until ``set`` is called.

        If a timer from a previous call is still running and fires before ``at``, that timer ends the sleep early.
        """
        self.clear()
        if at < self.at:
            self.cancel()
            self._timer = asyncio.ensure_future(self._clock.sleep_until(at))
            self.at = at
            self._timer.add_done_callback(self._on_timer)
        await self.wait()

    def set_from_any_thread(self) -> None:
        """Like ``set``, but thread-safe."""
        if threading.get_ident() == self._thread:
            self.set()
        elif not self._is_set_scheduled:
            self._is_set_scheduled = True
            with suppress(RuntimeError):  # the event loop is closed: the worker has stopped
                self._event_loop.call_soon_threadsafe(self._on_scheduled_set)

    def cancel(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self.at = math.inf

    def _on_scheduled_set(self) -> None:
        self._is_set_scheduled = False
        self.set()

    def _on_timer(self, timer: asyncio.Future[None]) -> None:
        if not timer.cancelled():
            self.at = math.inf
            self.set()
