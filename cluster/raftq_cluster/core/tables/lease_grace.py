"""Extend leases after an outage.

While the log cannot be written, clients cannot renew their leases. So after an outage, the leases from before it get a
grace period that is as long as the outage, but at most 30 seconds. That gives workers time to renew, while the tasks of
a dead worker still become ready soon.

The log shows only that there may have been an outage, not when it began. So the outage is assumed to begin at the
previous entry. The backend calls ``interrupt`` after a leader change, a stall of the log or a freeze of the node, and
``log_time.begin_entry`` extends the leases.
"""

from typing import Final

MAX_GRACE_MS: Final = 30_000


class LeaseGrace:
    """Leases that were granted before ``resumed_ms`` do not expire before ``until_ms``."""

    __slots__ = ("is_interrupted", "resumed_ms", "until_ms")

    def __init__(
        self, resumed_ms: int = 0, until_ms: int = 0, is_interrupted: bool = False
    ) -> None:
        self.resumed_ms = resumed_ms
        self.until_ms = until_ms
        self.is_interrupted = is_interrupted

    def interrupt(self) -> None:
        """Record that there may have been an outage between the last entry and the next one."""
        self.is_interrupted = True

    def resume(self, last_ms: int, now_ms: int) -> None:
        """Start the grace period. ``last_ms`` is the time of the entry before the outage, or 0 if there was none."""
        self.is_interrupted = False
        self.resumed_ms = now_ms
        if last_ms:
            self.until_ms = max(self.until_ms, now_ms + min(now_ms - last_ms, MAX_GRACE_MS))

    def records(self, now_ms: int) -> list[tuple[int, int, bool]]:
        """Return the fields for a snapshot record, or an empty list if no grace period is pending or running."""
        if not self.is_interrupted and self.until_ms <= now_ms:
            return []
        return [(self.resumed_ms, self.until_ms, self.is_interrupted)]
