"""Count the inserted, claimed, done, retried and failed tasks of each queue, and detect failing and growing queues.

The counts are kept for each second of the last minute, for each *step* of 15 s in the last hour (a *series*), and in
total since the node started. They come from events, so a restarted node recovers them as it replays its log.

``RETRIED`` is a failed attempt after which the task is tried again, and ``FAILED`` one after which it is not. Both count
as failed attempts. Times named ``at`` or ``since`` are log times in ms; a step's number is ``at // STEP_MS``.
"""

from array import array
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from heapq import nlargest
from operator import add
from typing import Final, NamedTuple

from raftq.wire.events import OTHERS, Counts
from raftq_cluster.core.events import CLAIMED, DONE, FAILED, INSERTED, RETRIED, Raw
from raftq_cluster.service.events.durations import Durations, sum_of_arrays
from raftq_cluster.service.events.releases import Period, updated_periods
from raftq_cluster.service.events.tally import QUEUES_MAX, QueueTally, Tally
from raftq_cluster.service.events.window import Cursor

STEP_MS: Final = 15_000
STEPS: Final = 240  # steps in a series, which makes one hour
TOTALS_MAX: Final = 1_000  # queues that keep their own totals: those with the most events
SECONDS_MAX: Final = 60
BUSIEST: Final = 200  # queues that have their own counts in a ``Second``
# A queue is failing if this many attempts in a row have failed. One or two failures may be chance.
FAILED_IN_A_ROW_MIN: Final = 3
# A queue is also failing if, in the last RECENT_STEPS (five minutes), at least FAILED_MIN attempts and at least
# FAILED_SHARE_MIN of all attempts have failed. Fewer retries are normal.
RECENT_STEPS: Final = 20
FAILED_MIN: Final = 5
FAILED_SHARE_MIN: Final = 0.1
# A queue has recovered if this many tasks were done since its last failure, for example after a rollback.
RECOVERED_MIN: Final = 50
# A queue must grow for this many steps to be reported, so that a single bulk insert does not count.
GROWING_STEPS: Final = 3
_COUNTED: Final = (INSERTED, CLAIMED, DONE, RETRIED, FAILED)  # in the order of ``Counts``
_ZERO_COUNTS: Final = [0] * len(_COUNTED)
_OFFSETS: Final = {kind: offset for offset, kind in enumerate(_COUNTED)}


class Second(NamedTuple):
    """The counts of one second, or of a part of it. Readers must add up items with the same ``at``."""

    cursor: Cursor
    at: int
    queues: dict[str, Counts]  # ``OTHERS`` has the sum of the remaining queues


class _FinishedSecond(NamedTuple):
    """A finished second whose tallies have not been added to the statistics yet."""

    cursor: Cursor
    at: int
    queues: dict[str, QueueTally]


class FailingQueue(NamedTuple):
    """A queue in which many attempts fail.

    The failures began at ``since``. Of the ``ended`` attempts since then, or in the last five minutes, ``failed`` have
    failed. If both numbers are equal, no task has succeeded in that time.
    """

    since: int
    name: str
    failed: int
    ended: int


class Pace(NamedTuple):
    """How many tasks are inserted into a queue, and claimed from it, in a minute."""

    inserted: int
    claimed: int


class _Series:
    """The counts of the last hour, in a ring buffer. A step has the same position in all rings."""

    __slots__ = ("_last", "counts", "failed_attempts", "failing_since", "periods")

    def __init__(self, step: int) -> None:
        self.failed_attempts = 0  # retried attempts since the last success
        self.failing_since = 0  # the time of the first of those attempts
        self.periods: list[Period] = []  # when each release of the workers' code served the queue
        # One flat array: for each step, one count for each kind in ``_COUNTED``.
        self.counts = array("I", [0]) * (STEPS * len(_COUNTED))
        self._last = step  # the latest step in the ring

    def advance_to(self, step: int) -> None:
        """Advance the ring to ``step``, and zero the slots that are reused."""
        width = len(_COUNTED)
        for missed in range(max(self._last + 1, step - STEPS + 1), step + 1):
            begin = missed % STEPS * width
            self.counts[begin : begin + width] = array("I", [0]) * width
        self._last = max(self._last, step)

    def add(self, step: int, counts: Sequence[int]) -> None:
        self.advance_to(step)
        for offset, count in enumerate(counts, step % STEPS * len(_COUNTED)):
            self.counts[offset] += count

    def note_attempts(self, at: int, *, done: int, retried: int) -> None:
        """Update the number of attempts that have failed since the last success."""
        if done:
            self.failed_attempts = 0
        elif retried:
            self.failing_since = self.failing_since if self.failed_attempts else at
            self.failed_attempts += retried

    def failing(self, name: str, step: int) -> FailingQueue | None:
        """Return the failure counts if too many attempts fail as of ``step``; otherwise None.

        A queue is failing if its latest attempts have all failed, or if its recent attempts have failed too often and
        it has not recovered since. The thresholds are at the top of this module.
        """
        if self.failed_attempts >= FAILED_IN_A_ROW_MIN:
            count = self.failed_attempts
            return FailingQueue(self.failing_since, name, count, count)
        self.advance_to(step)
        first_step = self._first_failing_step(step)
        steps = range(max(first_step, step - RECENT_STEPS + 1), step + 1)
        done, retried, failed = [
            sum([self._count_at(kind, past_step) for past_step in steps])
            for kind in (DONE, RETRIED, FAILED)
        ]
        failures = retried + failed
        attempts = done + retried + failed
        is_too_recent = first_step == step  # failures only in the current step may be transient
        if is_too_recent or failures < FAILED_MIN or failures < FAILED_SHARE_MIN * attempts:
            return None
        if self._has_recovered(step):
            return None
        return FailingQueue(first_step * STEP_MS, name, failures, attempts)

    def _has_recovered(self, step: int) -> bool:
        done = 0
        for past_step in range(step, step - RECENT_STEPS, -1):
            if self._count_at(RETRIED, past_step) or self._count_at(FAILED, past_step):
                break
            done += self._count_at(DONE, past_step)
        return done >= RECOVERED_MIN

    def growing(self, step: int) -> Pace | None:
        """Return the pace if more tasks were inserted than claimed in each of the last complete steps; else None."""
        self.advance_to(step)
        steps = [
            [self._count_at(kind, past_step) for kind in (INSERTED, CLAIMED)]
            for past_step in range(step - GROWING_STEPS, step)
        ]
        is_shrinking = self._count_at(CLAIMED, step) > self._count_at(INSERTED, step)
        if is_shrinking or any(inserted <= claimed for inserted, claimed in steps):
            return None
        to_per_minute = 60_000 / (GROWING_STEPS * STEP_MS)
        return Pace(*[round(sum(counts) * to_per_minute) for counts in zip(*steps, strict=True)])

    def _count_at(self, kind: int, step: int) -> int:
        return self.counts[step % STEPS * len(_COUNTED) + _OFFSETS[kind]]

    def _first_failing_step(self, step: int) -> int:
        """Return the step in which the current run of failures began. Five minutes without a failure end a run."""
        first = step
        for past_step in range(step, step - STEPS, -1):
            if self._count_at(RETRIED, past_step) or self._count_at(FAILED, past_step):
                first = past_step
            elif first - past_step >= RECENT_STEPS:
                break
        return first


class WorkRates:
    """Counts the events of all queues.

    Events are first tallied for the current second. When that second is over, ``add_up`` adds the tally to the
    statistics. With very many queues that takes some milliseconds, so the feed schedules it as a separate callback.
    """

    def __init__(self) -> None:
        self.seconds: deque[Second] = deque(maxlen=SECONDS_MAX)
        self.finished_second: _FinishedSecond | None = None  # a second that is still to be added up
        self._current_second = 0  # the second that is being counted
        self._total = _Series(0)
        self._series: dict[str, _Series] = {}  # least recently used first
        self._totals: dict[str, list[int]] = {}  # since the node began
        self._durations = Durations()
        self.tally = Tally(self._series)

    def add(self, now_ms: int, events: Sequence[Raw], end: Cursor) -> None:
        """Count the events of an entry; ``end`` is the cursor before it."""
        if now_ms // 1_000 != self._current_second:
            self._close_second(end)
            self._current_second = now_ms // 1_000
        self.tally.add(now_ms, events)

    def end_second(self, now_ms: int, end: Cursor) -> None:
        """Close the current second if the clock has passed it without a new entry, and add up its counts."""
        if now_ms // 1_000 > self._current_second:
            self._close_second(end)
        self.add_up()

    def _close_second(self, end: Cursor) -> None:
        """Set the tally of the current second aside for ``add_up``. Its cursor is just after ``end``."""
        self.add_up()
        if self.tally.queues:
            self.finished_second = _FinishedSecond(
                (end[0], end[1] + 1), self._current_second * 1_000, self.tally.take()
            )

    def add_up(self) -> None:
        """Add the tally of the finished second to the statistics, unless that has been done."""
        if self.finished_second is None:
            return
        cursor, at, queues = self.finished_second
        self.finished_second = None
        rows: dict[str, list[int]] = {}  # queue -> its counts, in the order of ``_COUNTED``
        for queue, tally in queues.items():
            self._durations.add(at, queue, tally)
            row = [tally.counts[kind] for kind in _COUNTED]
            if any(row):
                rows[queue] = row
                self._add_to_queue(at, queue, row, tally.workers)
        if not rows:
            return
        total = _sum_of_rows(rows.values())
        self._total.add(at // STEP_MS, total)
        if len(self._totals) > 2 * TOTALS_MAX:
            self._forget_smallest()
        self.seconds.append(Second(cursor, at, _counts_of_busiest(rows)))

    def durations(self, end: Cursor) -> Durations:
        """Return the durations, including the current second. ``end`` is the cursor after the last event."""
        self._close_second(end)
        self.add_up()
        return self._durations

    def totals(self, end: Cursor) -> Mapping[str, Sequence[int]]:
        """Return the counts of each queue since the node started. ``end`` is the cursor after the last event."""
        self._close_second(end)
        self.add_up()
        return self._totals

    def _forget_smallest(self) -> None:
        """Merge the totals of the queues with the fewest events into ``OTHERS``."""
        totals = self._totals
        others = totals.pop(OTHERS, _ZERO_COUNTS)
        largest = nlargest(TOTALS_MAX, totals, key=lambda queue: sum(totals[queue]))
        kept = {queue: totals.pop(queue) for queue in largest}
        self._totals = {OTHERS: _sum_of_rows([others, *totals.values()]), **kept}

    def series(
        self, now_ms: int, queue: str, is_visible: Callable[[str], bool] | None
    ) -> list[list[int]]:
        """Return the counts of the last hour: one list for each kind of event, oldest step first.

        If ``queue`` is "", return the sum over the queues that ``is_visible`` accepts, or over all queues if it is None.
        """
        last = now_ms // STEP_MS
        if queue:
            chosen = [self._series[queue]] if queue in self._series else []
        elif is_visible is None:
            chosen = [self._total]
        else:
            chosen = [series for name, series in self._series.items() if is_visible(name)]
        for series in chosen:
            series.advance_to(last)
        counts = sum_of_arrays([series.counts for series in chosen], STEPS * len(_COUNTED))
        # Rotate the ring so that it begins with the oldest step, which follows the latest.
        oldest = (last + 1) % STEPS * len(_COUNTED)
        counts = counts[oldest:] + counts[:oldest]
        return [counts[kind :: len(_COUNTED)].tolist() for kind in range(len(_COUNTED))]

    def failing(self, now_ms: int) -> list[FailingQueue]:
        """Return the queues in which too many attempts fail; those that began to fail most recently come first."""
        step = now_ms // STEP_MS
        queues = [series.failing(name, step) for name, series in self._series.items()]
        return sorted(filter(None, queues), reverse=True)

    def growing(self, now_ms: int) -> dict[str, Pace]:
        """Return the pace of each queue that has grown throughout the last ``GROWING_STEPS`` steps."""
        step = now_ms // STEP_MS
        paces = {name: series.growing(step) for name, series in self._series.items()}
        return {name: pace for name, pace in paces.items() if pace}

    def new_releases(self) -> list[tuple[str, Period]]:
        """Return ``(queue, period)`` for each release that has taken over a queue from another release."""
        return [
            (name, period)
            for name, series in self._series.items()
            for period in series.periods
            if period.is_change
        ]

    def _add_to_queue(self, at: int, queue: str, row: list[int], workers: Iterable[str]) -> None:
        self._totals[queue] = list(map(add, self._totals.get(queue, _ZERO_COUNTS), row))
        if queue == OTHERS:
            return
        step = at // STEP_MS
        # Remove and insert again, so that this queue becomes the most recently used.
        series = self._series.pop(queue, None) or _Series(step)
        self._series[queue] = series
        series.add(step, row)
        series.periods = updated_periods(series.periods, at, workers)
        series.note_attempts(at, done=row[_OFFSETS[DONE]], retried=row[_OFFSETS[RETRIED]])
        if len(self._series) > QUEUES_MAX:
            del self._series[next(iter(self._series))]


def _counts_of_busiest(rows: dict[str, list[int]]) -> dict[str, Counts]:
    """Return the counts of the ``BUSIEST`` queues, and the sum of the remaining queues under ``OTHERS``."""
    named = [queue for queue in rows if queue != OTHERS]
    busiest = nlargest(BUSIEST, named, key=lambda queue: sum(rows[queue]))
    counts = {queue: Counts(*rows[queue]) for queue in busiest}
    remaining = [row for queue, row in rows.items() if queue not in counts]
    if remaining:
        counts[OTHERS] = Counts(*_sum_of_rows(remaining))
    return counts


def _sum_of_rows(rows: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*rows, strict=True)]
