"""The clock of a client. It is a constructor argument, so that tests do not have to wait."""

import asyncio
import time
from typing import Final, Protocol

from raftq.system.real_clock import monotonic


class Clock(Protocol):
    """Wall-clock time, monotonic time and sleeping. Tests use :class:`raftq.testing.ManualClock`."""

    def time_ms(self) -> int:
        """Return the time in milliseconds since the epoch."""
        ...

    def monotonic(self) -> float:
        """Return the time of a monotonic clock, in seconds."""
        ...

    async def sleep(self, delay_s: float) -> None:
        """Wait for ``delay_s`` seconds."""
        ...

    async def sleep_until(self, at_s: float) -> None:
        """Wait until :meth:`monotonic` reaches ``at_s``."""
        ...


class SystemClock:
    """The clock of the machine and of the running event loop."""

    def time_ms(self) -> int:
        """Return the time in milliseconds since the epoch."""
        return time.time_ns() // 1_000_000

    def monotonic(self) -> float:
        """Return the event loop's time, which keeps running even if a test has frozen the system clock."""
        try:
            return asyncio.get_running_loop().time()
        except RuntimeError:
            return monotonic()

    async def sleep(self, delay_s: float) -> None:
        """Wait for ``delay_s`` seconds."""
        await asyncio.sleep(delay_s)

    async def sleep_until(self, at_s: float) -> None:
        """Wait until :meth:`monotonic` reaches ``at_s``."""
        await asyncio.sleep(at_s - self.monotonic())


SYSTEM_CLOCK: Final = SystemClock()
