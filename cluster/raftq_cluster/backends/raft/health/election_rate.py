"""Warn about frequent elections, with the threshold of the alert ``RaftqFrequentLeaderChanges``.

A cluster can have a leader whenever someone asks, and still lose it with each large write, as with a wrong MTU.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

MAX_TERMS: Final = 5  # within ``WINDOW_S``; a rolling restart of five nodes stays within this
WINDOW_S: Final = 600.0
_WARNING: Final = (
    f"elections are frequent: more than {MAX_TERMS} in {WINDOW_S / 60:g} minutes;"
    " check the network and its MTU, the disks' sync latency and the load"
)


class ElectionRate:
    """Counts the changes of this node's term. Several terms between two ticks count once, as after a restart."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._term: int | None = None  # None until this node has seen a leader
        self._changed_s: deque[float] = deque(maxlen=MAX_TERMS + 1)

    def tick(self, term: int, *, has_leader: bool) -> None:
        """Record the current term. The elections that a starting node sees before its first leader do not count."""
        if self._term not in (None, term):
            self._changed_s.append(self._monotonic())
        if has_leader or self._term is not None:
            self._term = term

    def warnings(self) -> tuple[str, ...]:
        """Return the warning if elections are frequent."""
        times = self._changed_s
        is_frequent = len(times) > MAX_TERMS and self._monotonic() < times[0] + WINDOW_S
        return (_WARNING,) if is_frequent else ()
