"""Read a list as it was at one moment, a few members at a time, while the list keeps changing.

Copying a list of a million tasks would take a tenth of a second, because Python updates each task's reference count. A
view copies nothing at first. Instead, the list's owner reports each position before it changes, and the view keeps the
old member. The owner refers to its views weakly, so that a view needs no closing if its snapshot is abandoned.

A view can also mark the tail of the list, from the position ``mark_at`` on, with None before and after it. With
``mark_at=2``, the list ``[a, b, c]`` is read as ``a, b, None, c, None``. ``ReadyTasks`` uses this to mark its unsorted
tasks.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Generic, TypeVar
from weakref import ref

MAX_COPIED: Final = 1_000  # lists up to this length are copied, which is faster than a view

T = TypeVar("T")


class ListView(Generic[T]):
    """A view of ``items`` as of the view's creation. It can be iterated only once. No member may be None.

    Call ``keep`` before replacing a member, or removing the last one. Appending needs no call. Any other insertion or
    removal would shift members, and is not allowed.
    """

    def __init__(self, items: list[T], mark_at: int) -> None:
        self._items = items
        self._size = len(items)
        self._mark_at = mark_at
        self._read_count = 0
        # The original members at the positions that have changed before this view could read them.
        self._kept: dict[int, T] = {}

    def __iter__(self) -> Iterator[T | None]:
        """Yield the members. If ``mark_at`` is within the list, yield None before that position and at the end."""
        for position in range(self._size):
            if position == self._mark_at:
                yield None
            self._read_count = position + 1
            kept = self._kept.pop(position, None)
            yield self._items[position] if kept is None else kept
        if self._mark_at < self._size:
            yield None

    def keep(self, position: int) -> None:
        """Keep the item at ``position``, so that the view still yields it after the list has replaced or removed it."""
        if self._read_count <= position < self._size and position not in self._kept:
            self._kept[position] = self._items[position]


def view_of(
    items: list[T], mark_at: int, views: "tuple[ref[ListView[T]], ...]"
) -> "tuple[Iterable[T | None], tuple[ref[ListView[T]], ...]]":
    """Return a frozen view of ``items``, and the new value of ``views`` (the open views) for the caller to store.

    The view yields None before and after ``items[mark_at:]``. For example, with ``mark_at=2``, the list ``[a, b, c]``
    is read as ``a, b, None, c, None``. For no such markers, pass ``len(items)``.

    A short list is simply copied.
    """
    if len(items) > MAX_COPIED:
        view = ListView(items, mark_at)
        alive = [reference for reference in views if reference() is not None]
        return view, (*alive, ref(view))
    if mark_at == len(items):
        return list(items), views
    return [*items[:mark_at], None, *items[mark_at:], None], views


def save_positions(
    views: "tuple[ref[ListView[T]], ...]", first: int, second: int
) -> "tuple[ref[ListView[T]], ...]":
    """Let each view keep the members at two positions that are about to change. Return the views still in use."""
    alive = []
    for reference in views:
        view = reference()
        if view is not None:
            view.keep(first)
            view.keep(second)
            alive.append(reference)
    return tuple(alive)
