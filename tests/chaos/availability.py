"""Find the periods in which the cluster acknowledged no write, and the faults that were active in each."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from tests.checkers.history import DONE, History

GAP_S: Final = 1.0  # a longer time without an acknowledged write counts as an outage
WRITES: Final = frozenset({"modify", "claim", "renew", "enq", "deq", "ack"})
_NS: Final = 1_000_000_000


class Span(NamedTuple):
    """The period during which a fault was active, in nanoseconds on the monotonic clock."""

    from_ns: int
    until_ns: int
    fault: str


class Gap(NamedTuple):
    """A period in which no write was acknowledged, and the faults that were active during it."""

    seconds: float
    faults: frozenset[str]
    began_s: float  # by the monotonic clock


def gaps(history: History, spans: Sequence[Span]) -> Iterator[Gap]:
    """Yield each gap longer than ``GAP_S`` between two acknowledged writes of a history, in chronological order."""
    ends = (call.ended_ns for call in history.calls if call.status == DONE and call.kind in WRITES)
    return gaps_between(ends, spans)


def gaps_between(ends_ns: Iterable[int], spans: Sequence[Span]) -> Iterator[Gap]:
    """Yield each gap longer than ``GAP_S`` between the acknowledgement times ``ends_ns``, in chronological order."""
    for before, after in pairwise(sorted(ends_ns)):
        if after - before > GAP_S * _NS:
            active_faults = {
                span.fault for span in spans if span.from_ns < after and span.until_ns > before
            }
            yield Gap((after - before) / _NS, frozenset(active_faults), before / _NS)
