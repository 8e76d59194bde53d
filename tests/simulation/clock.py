"""The clocks of one simulated machine, which can be skewed, drift, jump or stall.

The monotonic clock runs at an adjustable rate, and drives the machine's timers. The wall clock is the monotonic clock
plus an offset.
"""

from typing import Final

from tests.simulation.world import NS_PER_S, World

EPOCH_NS: Final = 1_700_000_000 * NS_PER_S
MILLION: Final = 1_000_000


class ProcessClock:
    """A machine's clocks, which survive restarts of its process. A ``rate_ppm`` of one million means no drift."""

    def __init__(self, world: World, *, offset_ns: int = 0, rate_ppm: int = MILLION) -> None:
        self._world = world
        self._base_ns = 5 * NS_PER_S  # the monotonic clock's reading at the true time ``_since_ns``
        self._since_ns = world.now_ns
        self._rate_ppm = rate_ppm
        self.offset_ns = offset_ns
        self._stalled_ns: int | None = None  # what the wall clock shows while it stands still
        # Cache the last reading, because the clock is usually read several times at the same virtual time.
        self._cached_at_ns = -1
        self._cached_ns = 0
        self._cached_s = 0.0

    def monotonic_ns(self) -> int:
        if self._cached_at_ns != self._world.now_ns:
            self._refresh()
        return self._cached_ns

    def monotonic_s(self) -> float:
        if self._cached_at_ns != self._world.now_ns:
            self._refresh()
        return self._cached_s

    def _refresh(self) -> None:
        now_ns = self._cached_at_ns = self._world.now_ns
        self._cached_ns = self._base_ns + (now_ns - self._since_ns) * self._rate_ppm // MILLION
        self._cached_s = self._cached_ns / NS_PER_S

    def wall_ns(self) -> int:
        if self._stalled_ns is not None:
            return self._stalled_ns
        return EPOCH_NS + self.monotonic_ns() + self.offset_ns

    def world_ns(self, monotonic_s: float) -> int:
        """Return the true time at which the monotonic clock will read ``monotonic_s``."""
        ahead_ns = round(monotonic_s * NS_PER_S) - self._base_ns
        return self._since_ns - -ahead_ns * MILLION // self._rate_ppm

    def set_rate(self, rate_ppm: int) -> None:
        """Change the clock's rate from now on."""
        self._base_ns = self.monotonic_ns()
        # Apply the new rate only to the time from now on, so that the clock does not jump.
        self._since_ns = self._world.now_ns
        self._rate_ppm = rate_ppm

    def jump(self, ns: int) -> None:
        """Move the wall clock forward by ``ns``, or back if it is negative."""
        self.offset_ns += ns

    def stall(self) -> None:
        """Freeze the wall clock at its current reading."""
        self._stalled_ns = self.wall_ns()

    def error_ns(self) -> int:
        """Return how far the wall clock is ahead of the true time."""
        return self.wall_ns() - EPOCH_NS - 5 * NS_PER_S - self._world.now_ns

    def heal(self) -> None:
        """End any drift or stall, and set the wall clock to the true time."""
        self._stalled_ns = None
        self.set_rate(MILLION)
        self.offset_ns -= self.error_ns()
