"""Track which part of the log a store has recorded. Pure.

A store takes rows only for positions that it does not cover yet, and extends its coverage in the same transaction. So a
replayed log, a peer and several nodes that share a database can all offer the same rows, and each is stored once.
"""

from typing import NamedTuple

from msgspec import Struct


class Span(NamedTuple):
    """The positions in ``(after, through]``, whose log times are in ``[since, until]``."""

    after: int
    through: int
    since: int
    until: int


class Coverage(Struct, frozen=True):
    """A store has seen all positions up to ``through``, at the log time ``until``, except for ``gaps``.

    ``evicted`` is the start of the log, if the store has deleted some of its rows early.
    """

    through: int = 0
    until: int = 0
    gaps: tuple[Span, ...] = ()  # in the order of the log
    evicted: Span = Span(0, 0, 0, 0)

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
        end = max((self.through, self.until), (span.through, span.until))
        return Coverage(*end, tuple(gaps), self.evicted)

    def with_eviction(self, through: int, until: int) -> "Coverage":
        """Return the coverage after the rows up to a position have been deleted. Gaps among them are given up."""
        left = self.with_span(Span(0, through, 0, until))
        return Coverage(left.through, left.until, left.gaps, Span(0, through, 0, until))

    def without_gaps_before(self, ms: int) -> "Coverage":
        """Return the coverage without the gaps that ended before a time, because their rows would have expired."""
        old = [gap for gap in self.gaps if gap.until < ms]
        # They count as evicted, so that this store does not tell a peer that they had no rows.
        through = max([self.evicted.through, *[gap.through for gap in old]])
        evicted = Span(0, through, 0, 0 if self.evicted.until < ms else self.evicted.until)
        return Coverage(self.through, self.until, self.gaps[len(old) :], evicted)

    def first_part_of(self, wanted: Span) -> Span | None:
        """Return the first part of a span for which the store has all rows, or None."""
        after, since = wanted.after, wanted.since
        end = Span(self.through, wanted.through + self.through, self.until, 0)
        for hole in (self.evicted, *self.gaps, end):
            if after < min(hole.after, wanted.through):
                if wanted.through <= hole.after:
                    return Span(after, wanted.through, since, wanted.until)
                return Span(after, hole.after, since, hole.since)
            if hole.through > after:
                after, since = hole.through, max(since, hole.until)
        return None
