"""Decide how long a round trip to the database may take before it counts as a stall. This module does no I/O.

A stall starts or extends a grace period in which the leases from before the stall do not expire. If stalls never
stopped, a dead worker would keep its lease forever. Two rules prevent that:

- The threshold grows with the duration of recent commits. This handles a database that is always slow.
- After several extensions of one grace period, the threshold rises to the request timeout until that period ends. This
  handles a database whose commits alternate between slow and fast.
"""

from typing import Final

# A round trip that takes longer than this is a stall, because it may have kept clients from renewing their leases.
STALL_S: Final = 1.0
# The higher threshold, which applies after repeated stalls. It equals the request timeout.
LONG_STALL_S: Final = 5.0
# Once stalls have started or extended the leases' current grace period this many times, the threshold is
# ``LONG_STALL_S`` until that period ends.
MAX_EXTENSIONS: Final = 3


class StallLimit:
    """Computes the stall threshold: how long a database round trip may take before it counts as a stall.

    A stall at any node starts or extends a grace period, during which leases from before the stall do not expire.
    Endless stalls would let a dead worker keep its lease forever. So the threshold rises after several extensions.
    """

    def __init__(self) -> None:
        self._until_ms = 0
        self._extensions = 0  # how often the current grace period has been extended

    def note_entry(self, now_ms: int, grace_until_ms: int) -> None:
        """Count how often the grace period for leases has been extended. Call this after applying a log entry."""
        if grace_until_ms <= now_ms:
            self._extensions = 0
        elif grace_until_ms > self._until_ms:
            self._extensions += 1
        self._until_ms = grace_until_ms

    def limit_s(self, allowance_s: float) -> float:
        """Return the stall threshold for a round trip. ``allowance_s`` is extra time for a slow database."""
        return allowance_s + (STALL_S if self._extensions < MAX_EXTENSIONS else LONG_STALL_S)
