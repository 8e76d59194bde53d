"""Track which part of the log a store has recorded. Pure.

A store takes rows only for positions that it does not cover yet, and extends its coverage in the same transaction. So a
replayed log, a peer and several nodes that share a database can all offer the same rows, and each is stored once.

Positions mean something only within one cluster's log. Rows that are restored from another cluster get negative ones.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftq.wire.names import prefix_of

MAX_EVICTIONS: Final = 100  # prefixes that a coverage names; older evictions count for all prefixes
ALL_PREFIXES: Final = "/"  # no prefix has a slash
_LOWEST: Final = -(2**62)
_HIGHEST: Final = 2**62


class Span(NamedTuple):
    """The positions in ``(after, through]``, whose log times are in ``[since, until]``."""

    after: int
    through: int
    since: int
    until: int


EVERYTHING: Final = Span(_LOWEST, _HIGHEST, 0, _HIGHEST)
_NOTHING_RESTORED: Final = Span(_LOWEST, _LOWEST, 0, 0)


class Eviction(NamedTuple):
    """Rows of a prefix are missing up to a position and its log time. ``until`` is 0 if they would have expired."""

    prefix: str
    through: int
    until: int

    def concerns(self, pattern: str) -> bool:
        """Return whether the pattern can match a queue with the prefix."""
        if pattern.endswith("*") and "/" not in (start := pattern[:-1].lstrip("/")):
            return self.prefix == ALL_PREFIXES or self.prefix.startswith(start)
        return self.prefix in (ALL_PREFIXES, prefix_of(pattern))


class Coverage(Struct, frozen=True):
    """A store has seen all positions of a cluster's log up to ``through``, at the time ``until``, except for ``gaps``.

    ``restored`` are the positions of the rows from another cluster. Gaps can be among them too.
    """

    cluster: str = ""  # its id; "" before the first write
    through: int = 0
    until: int = 0
    gaps: tuple[Span, ...] = ()  # in the order of their positions
    evictions: tuple[Eviction, ...] = ()
    restored: Span = _NOTHING_RESTORED

    def lacks(self, position: int) -> bool:
        """Return whether the store wants the row at this position."""
        return position > self.through or any(
            gap.after < position <= gap.through for gap in self.gaps
        )

    def with_span(self, span: Span) -> "Coverage":
        """Return the coverage after all rows of a span have been offered."""
        gaps = []
        for gap in self.gaps:
            if gap.after < span.after:
                is_before = gap.through <= span.after
                gaps.append(
                    gap if is_before else gap._replace(through=span.after, until=span.since)
                )
            if gap.through > span.through:
                is_after = gap.after >= span.through
                gaps.append(gap if is_after else gap._replace(after=span.through, since=span.until))
        if span.after > self.through:
            gaps.append(Span(self.through, span.after, self.until, span.since))
        through, until = max((self.through, self.until), (span.through, span.until))
        return replace(self, through=through, until=until, gaps=tuple(gaps))

    def with_evictions(self, evictions: Iterable[Eviction]) -> "Coverage":
        """Return the coverage after rows have been deleted early, here or on the peer that has filled a gap."""
        newest_first = sorted(
            _merged([*self.evictions, *evictions]), key=lambda eviction: -eviction.through
        )
        older = [
            eviction._replace(prefix=ALL_PREFIXES) for eviction in newest_first[MAX_EVICTIONS:]
        ]
        return replace(self, evictions=_merged([*newest_first[:MAX_EVICTIONS], *older]))

    def with_restored(self, span: Span) -> "Coverage":
        """Return the coverage that wants these restored rows instead of the earlier ones."""
        gaps = (span, *[gap for gap in self.gaps if gap.after >= 0])
        return replace(self, gaps=gaps, restored=span)

    def rewound(self, through: int, until: int) -> "Coverage":
        """Return the coverage that ends at an earlier position."""
        gaps = [
            gap._replace(through=min(gap.through, through))
            for gap in self.gaps
            if gap.after < through
        ]
        return replace(self, through=through, until=until, gaps=tuple(gaps))

    def without_gaps_before(self, ms: int) -> "Coverage":
        """Return the coverage without the gaps that ended before a time, because their rows would have expired."""
        # They remain as an eviction, so that a peer prefers a store that has their rows.
        old = [gap.through for gap in self.gaps if gap.until < ms]
        old += [eviction.through for eviction in self.evictions if eviction.until < ms]
        evictions = [Eviction(ALL_PREFIXES, through, 0) for through in old]
        evictions += [eviction for eviction in self.evictions if eviction.until >= ms]
        gaps = tuple(gap for gap in self.gaps if gap.until >= ms)
        return replace(self, gaps=gaps, evictions=_merged(evictions))

    def first_part_of(self, wanted: Span, *, is_complete: bool) -> Span | None:
        """Return the first part of a span that the store covers, or None. If ``is_complete``, it has no evictions."""
        holes = [
            Span(_LOWEST, self.restored.after, 0, self.restored.since),
            Span(self.restored.through, 0, self.restored.until, 0),
            *self.gaps,
            *[
                Span(_LOWEST, eviction.through, 0, eviction.until)
                for eviction in self.evictions
                if is_complete
            ],
            Span(self.through, _HIGHEST, self.until, 0),
        ]
        after, since = wanted.after, wanted.since
        for hole in sorted(holes):
            if after < min(hole.after, wanted.through):
                if wanted.through <= hole.after:
                    return Span(after, wanted.through, since, wanted.until)
                return Span(after, hole.after, since, hole.since)
            if hole.through > after:
                after, since = hole.through, max(since, hole.until)
        return None


def _merged(evictions: Iterable[Eviction]) -> tuple[Eviction, ...]:
    """Return one eviction for each prefix, sorted by prefix."""
    by_prefix: dict[str, Eviction] = {}
    for new in evictions:
        old = by_prefix.get(new.prefix, new)
        through, until = max(old.through, new.through), max(old.until, new.until)
        by_prefix[new.prefix] = Eviction(new.prefix, through, until)
    return tuple(sorted(by_prefix.values()))
