"""Track when a queue's tasks last ended, and how many of its tasks have recently expired.

This module does no I/O. Times are log times in ms.
"""

from dataclasses import dataclass
from typing import Final

from raftq_cluster.core.events import CLAIMED
from raftq_cluster.service.events.tally import QueueTally

MINUTE_MS: Final = 60_000
MINUTES: Final = 5
# Report that a queue's tasks are expiring only after at least this many have expired. One or two may be chance.
MIN_EXPIRED: Final = 3


@dataclass(slots=True)
class _Minute:
    since: int
    ended: int = 0
    expired: int = 0


class Outcomes:
    """The recent outcomes of a queue.

    ``ended_at`` is when a task last ended without expiring. ``tried_at`` is the first claim after that, or 0.
    """

    __slots__ = ("_minutes", "ended_at", "tried_at")

    def __init__(self, ended_at: int) -> None:
        self.ended_at = ended_at
        self.tried_at = 0
        # The recent numbers of ended and of expired tasks, one item per minute. Idle minutes get no item, so the list
        # can span hours. That way, even an hourly job can reach ``MIN_EXPIRED`` expiries and be reported.
        self._minutes: list[_Minute] = []

    def add(self, at: int, tally: QueueTally) -> None:
        """Record ``tally``, the queue's event counts for the one-second interval at the time ``at``."""
        if ended := tally.ended:
            self.ended_at = at
            self.tried_at = 0
        elif tally.counts[CLAIMED]:
            self.tried_at = self.tried_at or at
        if ended or tally.expired:
            if not self._minutes or at >= self._minutes[-1].since + MINUTE_MS:
                self._minutes = [*self._minutes, _Minute(at)][-MINUTES:]
            self._minutes[-1].ended += ended
            self._minutes[-1].expired += tally.expired

    def mostly_expired(self, now_ms: int) -> tuple[int, int] | None:
        """Return the recent numbers of expired and of ended tasks, if most tasks expire; otherwise None.

        Also return None if no task has expired in the last ``MINUTES`` minutes.
        """
        if not any(
            minute.expired and minute.since > now_ms - MINUTES * MINUTE_MS
            for minute in self._minutes
        ):
            return None
        expired = sum(minute.expired for minute in self._minutes)
        ended = sum(minute.ended for minute in self._minutes)
        return (expired, ended) if expired >= MIN_EXPIRED and expired > ended else None
