"""Fault coverage: which faults hit nodes in which states, and how much work was done.

A simulator that never cuts the power during a snapshot installation proves nothing about that case. So each fault
records the states of the node that it hits.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from tests.simulation.states import IMPOSSIBLE, STATES


@dataclass
class Coverage:
    """The coverage counters of one run, or the sum of several."""

    # How often each pair (fault, node state) occurred.
    hits: Counter[tuple[str, str]] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    incarnations: int = 0

    def note(self, fault: str, states: Iterable[str]) -> None:
        self.faults[fault] += 1
        for state in states:
            self.hits[fault, state] += 1

    def add(self, other: "Coverage") -> None:
        self.hits += other.hits
        self.faults += other.faults
        self.counts += other.counts
        self.incarnations += other.incarnations

    def possible(self) -> set[tuple[str, str]]:
        """Return the pairs (fault, node state) that can occur."""
        return {(fault, state) for fault in self.faults for state in STATES} - IMPOSSIBLE

    def _cell(self, fault: str, state: str) -> str:
        return str(self.hits[fault, state] or ("-" if (fault, state) in IMPOSSIBLE else "."))

    def table(self) -> str:
        """Render the counts by fault and node state. A dot means "never occurred", and a dash "impossible"."""
        rows = [["fault", "times", *STATES]]
        for fault in sorted(self.faults):
            cells = [self._cell(fault, state) for state in STATES]
            rows.append([fault, str(self.faults[fault]), *cells])
        widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
        return "\n".join(
            "  ".join(
                cell.rjust(width) if column else cell.ljust(width)
                for column, (cell, width) in enumerate(zip(row, widths, strict=True))
            )
            for row in rows
        )
