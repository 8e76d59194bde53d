"""Decide how long a round trip to the database may take before it counts as a stall, which extends the leases. Pure.

If every slow round trip counted as a stall, a database that is always slow would keep a dead worker's lease forever. So
the limit grows with the duration of recent commits. That does not help if slow and fast commits alternate. So once
stalls have extended one grace period several times, the limit rises to the request timeout until that period ends.
"""

from typing import Final

# A round trip that takes longer than this is a stall, because it may have kept clients from renewing their leases.
STALL_S: Final = 1.0
# Requests time out after this long, so such a round trip always counts as a stall.
LONG_STALL_S: Final = 5.0
# After stalls have extended the leases' grace period this often, the threshold rises to ``LONG_STALL_S``.
MAX_EXTENSIONS: Final = 3


class StallLimit:
    """Computes how long a round trip may take before it counts as a stall.

    Each stall, at any node, extends the grace period in which leases do not expire. After several extensions the
    threshold rises, so that the leases of dead workers still expire.
    """

    def __init__(self) -> None:
        self._until_ms = 0
        self._extensions = 0  # how often the current grace period has been extended

    def note_entry(self, now_ms: int, grace_until_ms: int) -> None:
        """Record the log time and the end of the grace period after an entry."""
        if grace_until_ms <= now_ms:
            self._extensions = 0
        elif grace_until_ms > self._until_ms:
            self._extensions += 1
        self._until_ms = grace_until_ms

    def limit_s(self, allowance_s: float) -> float:
        """Return the duration above which a round trip is a stall. ``allowance_s`` allows for a slow database."""
        return allowance_s + (STALL_S if self._extensions < MAX_EXTENSIONS else LONG_STALL_S)
