"""Decide how long a round trip to the database may take before it counts as a stall, which extends the leases. Pure.

If every slow round trip did, a database that is always slow would keep a dead worker's lease forever. So the limit grows
with the duration of recent commits. That does not help if slow and fast commits alternate. So once stalls have prolonged
one grace period several times, only those count that make requests time out, until that period has ended.
"""

from typing import Final

STALL_S: Final = 1.0  # a longer round trip may have kept clients from renewing leases
LONG_STALL_S: Final = 5.0  # requests time out, so this is an outage however often it happens
MAX_EXTENSIONS: Final = 3  # of one grace period, before short stalls are ignored


class StallLimit:
    """Follows the grace periods in the log, whichever node has caused them."""

    def __init__(self) -> None:
        self._until_ms = 0
        self._extensions = 0  # since the last entry at which any lease could expire

    def note_entry(self, now_ms: int, grace_until_ms: int) -> None:
        """Record the log time and the end of the grace period after an entry."""
        if grace_until_ms <= now_ms:
            self._extensions = 0
        elif grace_until_ms > self._until_ms:
            self._extensions += 1
        self._until_ms = grace_until_ms

    def limit_s(self, allowance_s: float) -> float:
        """Return the longest round trip that is no stall. ``allowance_s`` is the part that recent commits explain."""
        return allowance_s + (STALL_S if self._extensions < MAX_EXTENSIONS else LONG_STALL_S)
