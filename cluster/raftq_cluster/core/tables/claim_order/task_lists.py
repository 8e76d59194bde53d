"""The lists of a queue's waiting tasks and ready tasks.

The lists have no gaps: the last task moves into the position of a removed task. Snapshots read the lists while they
change (``list_view``). The positions of ready tasks are part of the state, and snapshots contain them.

A queue's *order* decides which ready task is claimed next. In random order, a claim picks a random position of the
ready list. In the other orders, a claim takes the first task of a sorted index. The index covers the front of the list,
and usually the whole list. When a queue switches to another order, the index is rebuilt gradually, with a limited
number of tasks per log entry. Adding a million tasks at once would stall the node for seconds.

The fifo index sorts by the time at which a task became ready, and then by insertion number. The ready time is
in ``task.at``, until a claim overwrites that field with the end of the lease. The claim copies the ready time to
``Work.place``, so that an interrupted task returns to its old position. Some changes send a task to the back instead;
see ``_place_after`` in ``handlers/modify_parts``. The other sorted orders use the fifo order to break ties.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, Generic, TypeVar
from weakref import ref

from raftq_cluster.core.tables.containers.list_view import ListView, save_positions, view_of
from raftq_cluster.core.tables.containers.prng import Prng
from raftq_cluster.core.tables.containers.sorted_list import SortedList
from raftq_cluster.core.tables.task_fields import SharedFields, Work

RANDOM: Final = "random"
FIFO: Final = "fifo"
PRIORITY: Final = "priority"
STRICT: Final = "strict"  # fifo, and one task of a group at a time; see ``groups``

# The ``pos`` of a deleted task. Code that still has a reference to such a task must skip it.
DELETED: Final = -1
# The ``pos`` of a queue's first waiting (delayed or held) task. The next ones have -3, -4, and so on.
WAITING: Final = -2
BUCKET_SHIFT: Final = 10  # ages of ready tasks are counted in buckets of 2**10 ms
# A group's rank is the negated priority of its next task, and the lowest rank is served first. This value, which is
# below every real rank, is used if the group has unsorted tasks or the queue's order is not ``priority``.
UNRANKED: Final = -(2**60)


class Item:
    """The base class of ``Task``, with only the fields that are needed to sort and group tasks."""

    __slots__ = ("at", "pos", "seq", "shared", "work")

    at: int  # the arrival time, or the end of the lease
    # For a ready task, its index in the ready list. Other tasks have negative values: ``DELETED`` for a deleted task,
    # and ``WAITING`` or less for a delayed or held task.
    pos: int
    seq: int  # the insertion number, from 1
    shared: SharedFields
    work: Work


class ClaimOrder:
    """The order of a queue's claims.

    Ready lists refer to this object instead of the queue, to avoid a reference cycle.
    """

    __slots__ = ("changes", "name")

    def __init__(self, name: str, changes: int = 0) -> None:
        self.name = name
        # How often the order has changed. A ready list compares this count to notice that it must sort again.
        self.changes = changes


T = TypeVar("T", bound=Item)


def count_ages(ages: dict[int, int], tasks: Iterable[Item]) -> None:
    """Add ready tasks to a histogram of arrival times (``Queue.ages`` or ``Group.ages``)."""
    for task in tasks:
        age = task.at >> BUCKET_SHIFT
        ages[age] = ages.get(age, 0) + 1


def _fifo_key(task: Item) -> int:
    """Return an integer that sorts tasks by the time at which they became ready, then by insertion number.

    An integer takes less memory than a tuple. That matters because each group stores a key (``scripts/bench memory``).
    """
    return ((task.work.place or task.at) << 64) + task.seq


def _strict_key(task: Item) -> int:
    """Return the fifo key, but sort a task that has ever been claimed in this queue before all others."""
    return _fifo_key(task) - (1 << 128) if task.work.claimed_at else _fifo_key(task)


def _priority_key(task: Item) -> int:
    key = ((task.work.place or task.at) << 64) + task.seq  # ``_fifo_key`` inlined
    return key - (task.shared.priority << 128) if task.shared.priority else key


_KEYS: Final[dict[str, Callable[[Any], Any]]] = {
    FIFO: _fifo_key,
    STRICT: _strict_key,
    PRIORITY: _priority_key,
}


class ReadyTasks(Generic[T]):
    """A collection of ready tasks. ``task.pos`` is the position of a member in the list.

    ``_index`` holds tasks sorted in claim order. These tasks occupy the first ``_index.size`` positions of the list,
    and the tasks that are not sorted yet follow. To keep that layout, a task that enters or leaves the index is swapped
    with the task at the boundary. In random order there is no index.

    A queue does not notify these collections when its claim order changes, because it can have very many (one per
    group). Instead, each method checks the counter ``order.changes`` before it uses the index. If the counter has
    changed, the method starts a new index.
    """

    __slots__ = ("_index", "_items", "_order", "_order_changes", "_views")

    def __init__(self, order: ClaimOrder) -> None:
        self._order = order
        self._items: list[T] = []
        self._views: tuple[ref[ListView[T]], ...] = ()  # views that snapshots are reading
        self._reset_index()

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def last(self, count: int) -> list[T]:
        """Return the last ``count`` tasks of the list, in reverse order."""
        return self._items[: -count - 1 : -1]

    def marked_view(self, order: ClaimOrder | None = None) -> Iterable[T | None]:
        """Return a view of the list's current tasks, for a snapshot.

        If some tasks are not sorted yet, the view yields None before and after them, so that restoring the snapshot
        leaves the same tasks unsorted. The view can be iterated once, and later changes to the list do not affect it.
        For ``order``, see ``sorted_count``.
        """
        view, self._views = view_of(self._items, self.sorted_count(order), self._views)
        return view

    def add(self, task: T) -> None:
        """Add a task, sorted into the queue's order."""
        if self._order_changes != self._order.changes:
            self._reset_index()
        task.pos = len(self._items)
        self._items.append(task)
        index = self._index
        if index is not None:
            if index.size < task.pos:  # move the new task in front of the unsorted tasks
                self._swap(task, self._items[index.size])
            index.add(task)

    def add_all(self, tasks: list[T]) -> None:
        """Add tasks, and sort all members into the queue's order."""
        for pos, task in enumerate(tasks, len(self._items)):
            task.pos = pos
        self._items += tasks
        self.sort_some(len(self._items))

    def add_unsorted(self, task: T) -> None:
        """Add a task without sorting it into the queue's order."""
        task.pos = len(self._items)
        self._items.append(task)

    def remove(self, task: T) -> None:
        """Remove a task. The caller sets the task's new list position, ``pos``."""
        if self._order_changes != self._order.changes:
            self._reset_index()
        index = self._index
        if index is not None and task.pos < index.size:
            index.remove(task)
            self._swap(task, self._items[index.size])
        self._drop(task)

    def take(self, prng: Prng) -> T:
        """Remove and return the next task, which must exist. The caller sets its ``pos``."""
        if self._order_changes != self._order.changes:
            self._reset_index()
        index = self._index
        if index is not None and index.size:
            task = index.take_first()
            if index.size + 1 < len(self._items):  # there are unsorted tasks, which must stay last
                self._swap(task, self._items[index.size])
        else:
            # Pick a random task. Either the queue uses random order, or the queue has just switched to another order
            # and no task is sorted yet.
            task = self._items[prng.below(len(self._items))]
        self._drop(task)
        return task

    def peek(self) -> T | None:
        """Return the task that ``take`` would take, or None if the choice is random."""
        index = self._index
        is_current = self._order_changes == self._order.changes
        return index.first() if is_current and index is not None and index.size else None

    def sort_some(self, limit: int) -> int:
        """Add up to ``limit`` unsorted tasks to the index, and return how many were added."""
        count = self.sorted_count()
        unsorted = self._items[count : count + limit]
        if unsorted:
            if self._order_changes != self._order.changes:
                self._reset_index()
            assert self._index is not None
            self._index.add_all(unsorted)
        return len(unsorted)

    def sorted_count(self, order: ClaimOrder | None = None) -> int:
        """Return how many tasks at the front of the list are sorted. In random order, all tasks count as sorted.

        A snapshot passes ``order``, the claim order at the snapshot's start, to get the count as of that time. This
        works only if the list has not changed since then.
        """
        order = order or self._order
        if order.name == RANDOM:
            return len(self._items)
        is_current = self._order_changes == order.changes
        return len(self._index) if is_current and self._index is not None else 0

    def rank(self) -> int:
        """Return the negated priority of the next task. In priority order, the group with the lowest rank goes first.

        The list must not be empty. The result is ``UNRANKED`` if the queue has another order, or if some tasks are
        unsorted. ``UNRANKED`` is lower than any real rank, so the next claim picks an unsorted group, and sorts it.
        """
        index = self._index
        order = self._order
        if order.name != PRIORITY or index is None or index.size < len(self._items):
            return UNRANKED
        is_current = self._order_changes == order.changes
        return -index.first().shared.priority if is_current else UNRANKED

    def _reset_index(self) -> None:
        """Start an empty index for the queue's current order."""
        self._order_changes = self._order.changes
        key = _KEYS.get(self._order.name)
        self._index: SortedList[T] | None = None if key is None else SortedList(key)

    def _swap(self, first: T, second: T) -> None:
        if self._views:
            self._views = save_positions(self._views, first.pos, second.pos)
        items = self._items
        first.pos, second.pos = second.pos, first.pos
        items[first.pos], items[second.pos] = first, second

    def _drop(self, task: T) -> None:
        """Remove a task that is not in the index, and fill its position with the last task."""
        if self._views:
            self._views = save_positions(self._views, task.pos, len(self._items) - 1)
        last = self._items.pop()
        if last is not task:
            self._items[task.pos] = last
            last.pos = task.pos


class WaitingTasks(Generic[T]):
    """The waiting tasks of a queue: delayed tasks and tasks under a lease. ``timers`` tracks when they are due.

    For the task at index n of the list, ``task.pos`` equals ``WAITING - n``.
    """

    __slots__ = ("_items", "_views", "watchers")

    def __init__(self) -> None:
        # Each added task is also appended to these lists, so that a listing in progress does not miss it.
        self.watchers: tuple[list[T], ...] = ()
        self._items: list[T] = []
        self._views: tuple[ref[ListView[T]], ...] = ()  # views that snapshots are reading

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[T]:
        return iter(self._items)

    def add(self, task: T) -> None:
        task.pos = WAITING - len(self._items)
        self._items.append(task)
        if self.watchers:
            for added in self.watchers:
                added.append(task)

    def remove(self, pos: int) -> None:
        """Remove the task at ``pos``. The position is passed because the task's own ``pos`` may have changed."""
        items = self._items
        index = WAITING - pos
        if self._views:
            self._views = save_positions(self._views, index, len(items) - 1)
        last = items.pop()
        if index < len(items):
            items[index] = last
            last.pos = pos

    def view(self) -> Iterable[T]:
        """Return a view of the current members. It can be iterated once, and later changes do not affect it."""
        view, self._views = view_of(self._items, len(self._items), self._views)
        return view  # type: ignore[return-value] # without markers, it has no None
