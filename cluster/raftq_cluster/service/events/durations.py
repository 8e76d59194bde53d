"""Measure how long the tasks of each queue waited and ran: percentiles of the last hour, and histograms for metrics.

Durations are counted in logarithmic buckets, eight for each power of two, so a percentile is accurate to about 6 %.

    duration in ms    0..15    16..31    32..63    64..127    and so on
    bucket            0..15    16..23    24..31    32..39
    its width in ms   1        2         4         8

Durations are computed from events. So a run is measured only if this node has seen the event of its claim.
"""

import sys
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from math import ceil
from typing import Final, NamedTuple

from msgspec import UNSET, UnsetType

from raftq.wire.events import OTHERS, Percentiles, QueueDurations
from raftq_cluster.observability.time_histogram import TimeHistogram
from raftq_cluster.service.events.tally import MAX_QUEUES, QueueTally
from raftq_cluster.service.lru import Lru

QUARTER_MS: Final = 900_000
QUARTERS: Final = 4
# About 35 years. Longer durations are clamped to this.
LONGEST_MS: Final = 2**40 - 1
BUCKETS_PER_DOUBLING: Final = 8
# Durations are counted in histogram buckets. Two durations share a bucket if they have the same bit length, and agree
# in this many leading bits.
_KEPT_BITS: Final = BUCKETS_PER_DOUBLING.bit_length()


class _Quarter(NamedTuple):
    """How many tasks fell into each bucket during one quarter of an hour."""

    number: int  # the quarter's start time in ms, divided by ``QUARTER_MS``
    waited: "array[int]"
    ran: "array[int]"
    batches: list[int]  # two counts: the claimed batches, and the tasks in them


class Durations:
    """The waiting times and run times of the tasks of all queues."""

    def __init__(self) -> None:
        self._queues = Lru[str, deque[_Quarter]](MAX_QUEUES)
        # Histograms of waiting times and of run times since the node started, by queue. At most ``MAX_QUEUES`` queues
        # have their own histograms. All other queues are summed up under the key ``OTHERS``.
        self._waited: defaultdict[str, TimeHistogram] = defaultdict(TimeHistogram)
        self._ran: defaultdict[str, TimeHistogram] = defaultdict(TimeHistogram)

    def add(self, at_ms: int, queue: str, tally: QueueTally) -> None:
        """Add the durations that were tallied for a queue in the second that begins at ``at_ms``."""
        if not (tally.waited_ms or tally.ran_ms):
            return
        waited = Counter(tally.waited_ms)
        ran = Counter(tally.ran_ms)
        for ms, count in waited.items():
            self._waited[queue].add(ms, count)
        for ms, count in ran.items():
            self._ran[queue].add(ms, count)
        # No percentiles are kept for ``OTHERS``, the sum of the untracked queues.
        if queue != OTHERS:
            quarter = _current_quarter(self._track(queue), at_ms)
            _add_to_buckets(quarter.waited, waited)
            _add_to_buckets(quarter.ran, ran)
            quarter.batches[0] += len(tally.batch_sizes)
            quarter.batches[1] += sum(tally.batch_sizes)

    def _track(self, queue: str) -> deque[_Quarter]:
        """Return a queue's counts by quarter of an hour, and mark the queue as recently used.

        If there are too many queues, evict the least recently used.
        """
        quarters = self._queues.entries.get(queue) or deque(maxlen=QUARTERS)
        for evicted in self._queues.put(queue, quarters):
            self._forget(evicted)
        return quarters

    def _forget(self, queue: str) -> None:
        """Add the histograms of an evicted queue to ``OTHERS``."""
        for histograms in (self._waited, self._ran):
            histograms[OTHERS].merge(histograms.pop(queue, TimeHistogram()))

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
            for name, quarters in self._queues.entries.items()
            if quarters[-1].number >= oldest and is_wanted(name)
        }
        return [
            QueueDurations(
                name=name,
                waited_ms=_percentiles([quarter.waited for quarter in recent[name]]),
                ran_ms=_percentiles([quarter.ran for quarter in recent[name]]),
                mean_batch_size=_mean_batch_size(recent[name]),
            )
            for name in sorted(recent)[:limit]
        ]


def _mean_batch_size(quarters: list[_Quarter]) -> float | UnsetType:
    batches = sum(quarter.batches[0] for quarter in quarters)
    tasks = sum(quarter.batches[1] for quarter in quarters)
    return round(tasks / batches, 1) if batches else UNSET


def _current_quarter(quarters: deque[_Quarter], at_ms: int) -> _Quarter:
    number = at_ms // QUARTER_MS
    if not quarters or quarters[-1].number != number:
        quarters.append(_Quarter(number, _empty_buckets(), _empty_buckets(), [0, 0]))
    return quarters[-1]


def _add_to_buckets(buckets: "array[int]", durations: Counter[int]) -> None:
    for ms, count in durations.items():
        buckets[bucket_of(ms)] += count


def bucket_of(ms: int) -> int:
    """Return the bucket of a duration.

    The duration is halved until it is below 16, and each halving skips 8 buckets. For example, 100 ms are halved 3
    times, which leaves 12, so their bucket is 3 * 8 + 12 = 36.
    """
    ms = min(ms, LONGEST_MS)
    halvings = max(0, ms.bit_length() - _KEPT_BITS)
    return halvings * BUCKETS_PER_DOUBLING + (ms >> halvings)


def middle_of(bucket: int) -> int:
    """Return the duration in the middle of a bucket, in ms. Bucket 36 holds 96 to 103 ms, and its middle is 100."""
    # Invert ``bucket_of``, which computes ``halvings * 8 + left``. ``left`` is what remains of the duration after
    # halving, and is 8 to 15 if there was any halving. So ``bucket // 8`` is ``halvings + 1``.
    halvings = max(0, bucket // BUCKETS_PER_DOUBLING - 1)
    left = bucket - halvings * BUCKETS_PER_DOUBLING
    width_ms = 1 << halvings
    return left * width_ms + width_ms // 2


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
    """Return the element-wise sum of arrays of counts, which have the type code "I".

    Each array is added as one big integer, which takes only microseconds. No carry crosses from one element to the
    next, because all counts stay far below 2**32.
    """
    total = sum(int.from_bytes(addend, sys.byteorder) for addend in arrays)
    counts = array("I")
    counts.frombytes(total.to_bytes(length * counts.itemsize, sys.byteorder))
    return counts
