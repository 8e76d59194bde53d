"""When nothing was acknowledged, and what was done to the cluster meanwhile."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from tests.checkers.history import DONE, History

GAP_S: Final = 1.0  # without an acknowledgement: unavailable
WRITES: Final = frozenset({"modify", "claim", "renew", "enq", "deq", "ack"})
_NS: Final = 1_000_000_000


class Span(NamedTuple):
    """A fault that was on, in nanoseconds of the monotonic clock."""

    from_ns: int
    until_ns: int
    fault: str


class Gap(NamedTuple):
    """A time without any acknowledgement of a write, and the faults that were on in it."""

    seconds: float
    faults: frozenset[str]
    began_s: float  # by the monotonic clock


def gaps(history: History, spans: Sequence[Span]) -> Iterator[Gap]:
    """All that are longer than ``GAP_S``, in order. Only what lies between two acknowledgements counts."""
    ends = (call.ended_ns for call in history.calls if call.status == DONE and call.kind in WRITES)
    return gaps_between(ends, spans)


def gaps_between(ends_ns: Iterable[int], spans: Sequence[Span]) -> Iterator[Gap]:
    """The same, given the times at which writes were acknowledged."""
    for before, after in pairwise(sorted(ends_ns)):
        if after - before > GAP_S * _NS:
            active_faults = {
                span.fault for span in spans if span.from_ns < after and span.until_ns > before
            }
            yield Gap((after - before) / _NS, frozenset(active_faults), before / _NS)
