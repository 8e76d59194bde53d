"""Count the children of a workflow for its status, as in "40 of 150 children done". This module does no I/O."""

from collections.abc import Callable, Iterator


class ChildCounts:
    """Counts a workflow's children.

    The counts restart at 0 whenever all children have ended and ``flow.map`` has no more to start. ``unfinished()``
    yields the unfinished children.
    """

    def __init__(self, unfinished: Callable[[], Iterator[object]]) -> None:
        self.done = self.failed = 0
        self.maps = 0
        """How many calls of ``flow.map`` have begun."""
        self.unstarted = 0
        """How many items of running ``flow.map`` calls still wait for their child to be started."""
        self._unfinished = unfinished

    def total(self) -> int:
        """Return the total number of children, including those that ``flow.map`` has yet to start."""
        return self.done + self.failed + self.unstarted + sum(1 for _ in self._unfinished())

    def add_end(self, *, has_succeeded: bool) -> None:
        """Count a child that has ended. The caller must already have removed it from the unfinished children."""
        self.done += has_succeeded
        self.failed += not has_succeeded
        self._reset_if_idle()

    def begin_map(self, items: int) -> int:
        """Count the items of a new ``flow.map`` as unstarted children, and return the map's sequence number."""
        self.maps = self.maps + 1
        self.unstarted = self.unstarted + items
        return self.maps

    def end_map(self, unstarted: int) -> None:
        """Record that a ``flow.map`` has ended, and remove its ``unstarted`` items from the count of children."""
        self.unstarted -= unstarted
        self._reset_if_idle()

    def _reset_if_idle(self) -> None:
        if not self.unstarted and next(self._unfinished(), None) is None:
            self.done = self.failed = 0
