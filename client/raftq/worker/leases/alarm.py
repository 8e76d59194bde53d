"""Let a loop sleep until a given time, or until it is woken, without a new timer for each sleep."""

import asyncio
import math

from raftq.transport.clock import Clock


class Alarm(asyncio.Event):
    """An event that also sets itself at a given time. Calling ``set`` ends a :meth:`sleep_until` early."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.at = math.inf  # when the timer fires; infinity if there is none
        self._clock = clock
        self._timer: asyncio.Future[None] | None = None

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

    def cancel(self) -> None:
        """Cancel the timer."""
        if self._timer is not None:
            self._timer.cancel()
        self.at = math.inf

    def _on_timer(self, timer: asyncio.Future[None]) -> None:
        if not timer.cancelled():
            self.at = math.inf
            self.set()
