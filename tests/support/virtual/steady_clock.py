"""A clock that skips stalls of the test process, so that a busy machine does not trigger Raft elections."""

import asyncio
import time
from typing import Final

_TICK_S: Final = 0.05
_MAX_STEP_NS: Final = 150_000_000  # well below the shortest election timeout


class SteadyClock:
    """Real time without the pauses of the running event loop."""

    def __init__(self) -> None:
        self._seen_ns = self._now_ns = time.monotonic_ns()
        self._wall_ahead_ns = time.time_ns() - self._now_ns
        self._tick()

    def monotonic_ns(self) -> int:
        before_ns, self._seen_ns = self._seen_ns, time.monotonic_ns()
        self._now_ns += min(self._seen_ns - before_ns, _MAX_STEP_NS)
        return self._now_ns

    def monotonic(self) -> float:
        return self.monotonic_ns() / 1e9

    def wall_ns(self) -> int:
        return self.monotonic_ns() + self._wall_ahead_ns

    def _tick(self) -> None:
        """Read the clock regularly, so that idle time is not mistaken for a stall and skipped."""
        self.monotonic_ns()
        asyncio.get_running_loop().call_later(_TICK_S, self._tick)


def steady_loop() -> SteadyClock:
    """Make the running loop's timers use a ``SteadyClock``, and return that clock."""
    loop = asyncio.get_running_loop()
    clock = getattr(loop.time, "__self__", None)
    if not isinstance(clock, SteadyClock):
        clock = SteadyClock()
        loop.time = clock.monotonic  # type: ignore[method-assign]
    return clock
