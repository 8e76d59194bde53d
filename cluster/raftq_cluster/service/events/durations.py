"""Measure how long the tasks of each queue waited and ran: percentiles of the last hour, and histograms for metrics.

Durations are counted in logarithmic buckets, eight for each power of two, so a percentile is accurate to about 6 %.
They are computed from events, so a run whose claim this node has not seen is not measured.
"""

import sys
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from math import ceil
from typing import Final, NamedTuple

from raftq.wire.events import OTHERS, Percentiles, QueueDurations
from raftq_cluster.observability.time_histogram import TimeHistogram
from raftq_cluster.service.events.tally import QUEUES_MAX, QueueTally

QUARTER_MS: Final = 900_000
QUARTERS: Final = 4
LONGEST_MS: Final = 2**40 - 1


class _Quarter(NamedTuple):
    """How many tasks fell into each bucket during one quarter of an hour."""

    number: int  # its log time // QUARTER_MS
    waited: "array[int]"
    ran: "array[int]"


class Durations:
    """The waiting times and run times of the tasks of all queues."""

    def __init__(self) -> None:
        self._queues: dict[str, deque[_Quarter]] = {}  # least recently used first
        # Histograms of waiting times and of run times since the node started. ``OTHERS`` sums up all untracked queues.
        self._waited: defaultdict[str, TimeHistogram] = defaultdict(TimeHistogram)
        self._ran: defaultdict[str, TimeHistogram] = defaultdict(TimeHistogram)

    def add(self, at: int, queue: str, tally: QueueTally) -> None:
        """Add the durations that were tallied for a queue in the second ``at``."""
        if not (tally.waited_ms or tally.ran_ms):
            return
        if queue == OTHERS:  # it has only histograms, so this quarter is thrown away
            quarter = _Quarter(0, _empty_buckets(), _empty_buckets())
        else:
            quarter = self._current_quarter(at, queue)
        for histograms, buckets, durations in (
            (self._waited, quarter.waited, tally.waited_ms),
            (self._ran, quarter.ran, tally.ran_ms),
        ):
            for ms, count in Counter(durations).items():
                buckets[bucket_of(ms)] += count
                histograms[queue].add(ms, count)

    def _current_quarter(self, at: int, queue: str) -> _Quarter:
        quarters = self._queues.pop(queue, None) or deque(maxlen=QUARTERS)
        self._queues[queue] = quarters
        if len(self._queues) > QUEUES_MAX:
            self._forget(next(iter(self._queues)))
        if not quarters or quarters[-1].number != at // QUARTER_MS:
            quarters.append(_Quarter(at // QUARTER_MS, _empty_buckets(), _empty_buckets()))
        return quarters[-1]

    def _forget(self, queue: str) -> None:
        """Stop tracking a queue separately, and add its histograms to ``OTHERS``."""
        del self._queues[queue]
        for histograms in (self._waited, self._ran):
            others, removed = histograms[OTHERS], histograms.pop(queue, TimeHistogram())
            others[:] = map(sum, zip(others, removed, strict=True))

    def histograms(self) -> tuple[Mapping[str, TimeHistogram], Mapping[str, TimeHistogram]]:
        """Return the histograms of waiting times and of run times for each queue, since this node started."""
        return self._waited, self._ran

    def report(
        self, now_ms: int, is_wanted: Callable[[str], bool], limit: int
    ) -> list[QueueDurations]:
        """Return the last hour's percentiles for up to ``limit`` of the wanted queues, sorted by name."""
        oldest = now_ms // QUARTER_MS - QUARTERS + 1
        recent = {
            name: [quarter for quarter in quarters if quarter.number >= oldest]
            for name, quarters in self._queues.items()
            if quarters[-1].number >= oldest and is_wanted(name)
        }
        return [
            QueueDurations(
                name=name,
                waited_ms=_percentiles([quarter.waited for quarter in recent[name]]),
                ran_ms=_percentiles([quarter.ran for quarter in recent[name]]),
            )
            for name in sorted(recent)[:limit]
        ]


def bucket_of(ms: int) -> int:
    """Return the bucket of a duration, which is determined by its bit length and its four highest bits."""
    ms = min(ms, LONGEST_MS)
    shift = max(0, ms.bit_length() - 4)
    return (shift << 3) + (ms >> shift)


def middle_of(bucket: int) -> int:
    """Return the duration in the middle of a bucket, in ms."""
    shift = max(0, (bucket >> 3) - 1)
    lowest, width = (bucket - (shift << 3)) << shift, 1 << shift
    return lowest + width // 2


BUCKETS: Final = bucket_of(LONGEST_MS) + 1


def _empty_buckets() -> "array[int]":
    return array("I", [0]) * BUCKETS


def _percentiles(counts: Sequence["array[int]"]) -> Percentiles | None:
    cumulative = list(accumulate(sum_of_arrays(counts, BUCKETS)))
    tasks = cumulative[-1]
    if not tasks:
        return None
    p50, p95, p99 = [
        middle_of(bisect_left(cumulative, ceil(percent * tasks / 100))) for percent in (50, 95, 99)
    ]
    return Percentiles(tasks=tasks, p50=p50, p95=p95, p99=p99)


def sum_of_arrays(arrays: Iterable["array[int]"], length: int) -> "array[int]":
    """Return the element-wise sum of arrays of counts.

    Each array is added as one big integer, which takes only microseconds. No carry crosses from one element to the
    next, because all counts stay far below 2**32.
    """
    total = sum(int.from_bytes(addend, sys.byteorder) for addend in arrays)
    counts = array("I")
    counts.frombytes(total.to_bytes(length * counts.itemsize, sys.byteorder))
    return counts
