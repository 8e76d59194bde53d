"""Notice that this process did not run for a while, as in a paused VM, after SIGSTOP, or under heavy swapping.

Workers could not renew their leases meanwhile, but the log shows no sign of it: there was no election, and no slow
write. So a backend checks for a freeze before it appends an entry. If there was a freeze, the backend records an outage
in the log, which extends the leases (``core.tables.lease_grace``).
"""

import asyncio
from collections.abc import Callable
from typing import Final

CHECK_INTERVAL_S: Final = 0.25
# The process counts as frozen if more than this time passes between two checks.
FREEZE_NS: Final = 1_000_000_000


class FreezeDetector:
    """Checks that the event loop keeps running. Until it is started, it reports nothing."""

    def __init__(self) -> None:
        self._clock_ns: Callable[[], int] | None = None
        self._checked_ns = 0
        self._was_frozen = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, clock_ns: Callable[[], int]) -> None:
        """Start checking. ``clock_ns`` must be monotonic, and include the time for which the machine is suspended."""
        self._clock_ns = clock_ns
        self._checked_ns = clock_ns()
        self._on_timer()

    def stop(self) -> None:
        """Stop checking."""
        self._clock_ns = None
        if self._timer is not None:
            self._timer.cancel()

    def pop_freeze(self) -> bool:
        """Return whether the process was frozen since the last call."""
        # Check now instead of relying on the timer. After a freeze, the event loop handles requests before timers, so
        # the timer may not have noticed the freeze yet.
        self._check()
        was_frozen, self._was_frozen = self._was_frozen, False
        return was_frozen

    def _on_timer(self) -> None:
        self._check()
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._on_timer)

    def _check(self) -> None:
        if self._clock_ns is not None:
            last_ns, self._checked_ns = self._checked_ns, self._clock_ns()
            self._was_frozen = self._was_frozen or self._checked_ns - last_ns > FREEZE_NS
