"""Count the children of a workflow for its status, as in "40 of 150 children done". Pure."""

from collections.abc import Callable, Iterator


class ChildCounts:
    """The counts since the workflow last had no children. ``unfinished`` yields its unfinished children."""

    def __init__(self, unfinished: Callable[[], Iterator[object]]) -> None:
        self.done = self.failed = 0
        self.maps = 0
        """How many maps have begun."""
        self.unstarted = 0
        """The items of running maps that have no child yet."""
        self._unfinished = unfinished

    def total(self) -> int:
        """Return the number of all children: ended, unfinished, and not yet started by a map."""
        return self.done + self.failed + self.unstarted + sum(1 for _ in self._unfinished())

    def add_end(self, *, has_succeeded: bool) -> None:
        """Count a child that is no longer among the unfinished ones."""
        self.done += has_succeeded
        self.failed += not has_succeeded
        self._reset_if_idle()

    def begin_map(self, items: int) -> int:
        """Count the items of a map, and return its number."""
        self.maps = self.maps + 1
        self.unstarted = self.unstarted + items
        return self.maps

    def end_map(self, unstarted: int) -> None:
        """Forget the items that a map will never begin."""
        self.unstarted -= unstarted
        self._reset_if_idle()

    def _reset_if_idle(self) -> None:
        if not self.unstarted and next(self._unfinished(), None) is None:
            self.done = self.failed = 0
