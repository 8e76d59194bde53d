"""Count durations in a few buckets, and write them as a histogram for Prometheus.

The text is written here, because ``prometheus_client`` takes 25 µs for each line, and the histograms of 100 queues have
3,000 lines.
"""

from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

# Upper bounds of the buckets, from 5 ms to a day. There are few, because each bucket adds a series for every queue.
BOUNDS_MS: Final = (
    5, 25, 100, 500, 2_500, 10_000, 60_000, 300_000, 1_800_000, 7_200_000, 86_400_000,
)  # fmt: skip
_BOUND_LABELS: Final = (*[str(ms / 1_000) for ms in BOUNDS_MS], "+Inf")
_ESCAPES: Final = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})


class TimeHistogram(list[int]):
    """A histogram as a list: the sum of all durations in ms, followed by the count of each bucket."""

    def __init__(self) -> None:
        super().__init__([0] * (1 + len(_BOUND_LABELS)))

    def add(self, ms: int, count: int) -> None:
        """Record ``count`` durations of ``ms`` each."""
        self[0] += ms * count
        self[1 + bisect_left(BOUNDS_MS, ms)] += count

    def merge(self, other: "TimeHistogram") -> None:
        """Record all durations of another histogram."""
        self[:] = map(sum, zip(self, other, strict=True))


def exposition(name: str, help_text: str, queues: Mapping[str, Sequence[int]]) -> Iterator[str]:
    """Yield the text of one histogram per queue. It is valid in both the Prometheus and the OpenMetrics format."""
    yield f"# HELP {name} {help_text}\n# TYPE {name} histogram\n"
    for queue, (sum_ms, *counts) in queues.items():
        label = f'queue="{queue.translate(_ESCAPES)}"'
        for bound, count in zip(_BOUND_LABELS, accumulate(counts), strict=True):
            yield f'{name}_bucket{{{label},le="{bound}"}} {count}\n'
        yield f"{name}_count{{{label}}} {sum(counts)}\n"
        yield f"{name}_sum{{{label}}} {sum_ms / 1_000}\n"
