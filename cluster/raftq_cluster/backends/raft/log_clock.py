"""The clock that stamps log entries. Its time, the log time, runs evenly even if the wall clock jumps.

Leases and delays are counted in log time, so it must run evenly. It starts at the wall clock, and then advances with
the monotonic clock. If the wall clock shows another time, log time slews toward it by at most 1 % of the time that
passes: a lease of 30 s ends at most 0.3 s early or late, whatever happens to the wall clock. It is never earlier than
the last applied entry (``advance_to``). A follower adopts the leader's log time, so a leader change
does not make time jump.
"""

import time
from collections.abc import Callable
from typing import Final

from raftq_cluster import platforms

# Log time is adjusted gradually toward the wall clock, by at most 1/100 of the elapsed time.
SLEW_DIVISOR: Final = 100
_NS_PER_MS: Final = 1_000_000


def wall_ns() -> int:
    """Return the nanoseconds since the epoch. This clock may jump."""
    return time.time_ns()


def monotonic_ns() -> int:
    """Return the nanoseconds since boot.

    The result includes the time in which the machine was suspended, because leases keep expiring during that time.
    """
    return platforms.uptime_ns()


class LogClock:
    """Log time in integer milliseconds since the epoch.

    Both clock functions are in nanoseconds. ``monotonic`` must not go backwards.
    """

    def __init__(
        self,
        wall: Callable[[], int] = wall_ns,
        monotonic: Callable[[], int] = monotonic_ns,
    ) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._last_monotonic_ns = monotonic()
        self._log_ns = wall()

    def now_ms(self) -> int:
        """Return the log time in milliseconds. It never decreases, except through ``follow``."""
        return self.now_ns() // _NS_PER_MS

    def now_ns(self) -> int:
        """Return the log time in nanoseconds."""
        self._advance_and_slew()
        return self._log_ns

    def wall_ns(self) -> int:
        """Return the wall clock time in nanoseconds since the epoch."""
        return self._wall()

    def follow(self, log_ns: int, uncertainty_ns: int) -> None:
        """Adopt another node's log time, even if it is earlier. The leader never calls this.

        A difference of at most ``uncertainty_ns`` is ignored, because the delay of the message can explain it.
        """
        if abs(self.now_ns() - log_ns) > uncertainty_ns:
            self._log_ns = log_ns

    def _advance_and_slew(self) -> None:
        """Add the time since the last call, and a limited correction toward the wall clock."""
        now_ns = self._monotonic()
        elapsed_ns = now_ns - self._last_monotonic_ns
        self._last_monotonic_ns = now_ns
        limit_ns = elapsed_ns // SLEW_DIVISOR
        error_ns = self._wall() - self._log_ns - elapsed_ns
        if abs(error_ns) > limit_ns:
            error_ns = limit_ns if error_ns > 0 else -limit_ns
        self._log_ns += elapsed_ns + error_ns

    def advance_to(self, log_ms: int) -> int:
        """Move the log time forward to at least ``log_ms``, and return it in milliseconds.

        A new leader needs this, because the last entry of its log may be ahead of its own clock.
        """
        # Update the clock first. Otherwise the time since its last update would later be added on top of ``log_ms``.
        self._advance_and_slew()
        if (log_ns := log_ms * _NS_PER_MS) > self._log_ns:
            self._log_ns = log_ns
        return self._log_ns // _NS_PER_MS

    def ahead_of_wall_ms(self) -> int:
        """Return how far the log time is ahead of the wall clock; negative if it is behind."""
        return self.now_ms() - self._wall() // _NS_PER_MS
