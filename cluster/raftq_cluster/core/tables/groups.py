"""Round robin among the groups of a queue's ready tasks. Within a group, the queue's order applies.

Each group with ready tasks is in a *line*: a list of groups, sorted by whose turn is next. There is one line for each
number of held (claimed) tasks. A claim compares only the first groups of the lines that are below
``running_max_per_group``. So each step takes about the same time for any number of groups and tasks, and a new limit
moves no group; it only changes which lines are compared.

A group that has used up its ``rate_per_group`` *rests*: it is in no line until it gets its next token.
"""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from operator import attrgetter
from typing import Final, Generic, TypeVar

from raftq_cluster.core.tables.prng import Prng
from raftq_cluster.core.tables.sorted_list import SortedList
from raftq_cluster.core.tables.task_lists import Item, Owner, ReadyTasks

T = TypeVar("T", bound=Item)


class Group(Generic[T]):
    """The tasks of one group. ``counted`` has its numbers of ready and held tasks as of the last ``_reposition``.

    The group with the lowest ``turn`` is next. ``turn`` is 0 while the group is in no line.
    """

    __slots__ = ("counted", "held", "name", "ready", "turn")

    def __init__(self, name: str, ready: ReadyTasks[T]) -> None:
        self.name = name
        self.ready = ready
        self.held = 0
        self.counted = (0, 0)
        self.turn = 0


_turn: Final = attrgetter("turn")


class GroupedReady(Generic[T]):
    """The ready tasks of a queue, by group.

    Args:
        owner: the queue.
        held_max: how many tasks of each group may be held. Tasks without a group form one group, which has no limit.
    """

    __slots__ = (
        "_count",
        "_groups",
        "_held_max",
        "_last_turn",
        "_lines",
        "_owner",
        "_resting",
        "_sizes",
        "free",
    )

    def __init__(self, owner: Owner, held_max: int) -> None:
        self.free = 0  # number of tasks that can be claimed now
        self._owner = owner
        self._held_max = held_max
        self._count = 0
        self._groups: dict[str, Group[T]] = {}
        # Number of held tasks -> the line of groups that hold that many.
        self._lines: dict[int, SortedList[Group[T]]] = {}
        self._last_turn = 0
        self._resting: set[str] = set()  # groups that wait for a rate token
        # (ready, held) -> number of named groups in the lines with these counts.
        self._sizes: dict[tuple[int, int], int] = {}

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[T]:
        for group in self.groups():
            yield from group.ready

    def groups(self) -> Iterator[Group[T]]:
        """Yield the groups that are in a line in the order of their turns, and then the other groups by name."""
        yield from merge(*self._lines.values(), key=_turn)
        yield from sorted(
            [group for group in self._groups.values() if not group.turn], key=attrgetter("name")
        )

    def marked_view(self) -> Iterable[T | None]:
        """Return ``ReadyTasks.marked_view`` of all groups, chained together."""
        return chain.from_iterable([group.ready.marked_view() for group in self.groups()])

    def adopt_ungrouped(self, tasks: ReadyTasks[T]) -> None:
        """Adopt the queue's existing ready tasks as the unnamed group."""
        group = self._groups[""] = Group("", tasks)
        self._count += len(tasks)
        self._reposition(group)

    def add(self, task: T) -> None:
        group = self.group_for(task.traits.group)
        group.ready.add(task)
        self._count += 1
        self._reposition(group)

    def add_unsorted(self, task: T) -> None:
        """Add a task without sorting it into the queue's order."""
        group = self.group_for(task.traits.group)
        group.ready.add_unsorted(task)
        self._count += 1
        self._reposition(group)

    def remove(self, task: T) -> None:
        """Remove a task. The caller sets its ``pos``."""
        group = self._groups[task.traits.group]
        group.ready.remove(task)
        self._count -= 1
        self._reposition(group)

    def take(self, prng: Prng) -> T:
        """Remove and return the next task of the next group. A task must be claimable. The caller sets its ``pos``."""
        group = self._next_group()
        task = group.ready.take(prng)
        self._count -= 1
        self._reposition(group, is_taken=True)
        return task

    def sort_some(self, limit: int) -> int:
        """Sort up to ``limit`` tasks of the next group into the queue's order, and return how many were sorted."""
        return self._next_group().ready.sort_some(limit)

    def hold(self, name: str, tasks: int) -> None:
        """Add ``tasks``, which may be negative, to a group's number of held tasks."""
        group = self.group_for(name)
        group.held += tasks
        self._reposition(group)

    def set_resting(self, name: str, rests: bool) -> None:
        """Set whether a group rests. The tasks of a resting group cannot be claimed."""
        if rests == (name in self._resting):
            return
        if rests:
            self._resting.add(name)
        else:
            self._resting.remove(name)
        self._reposition(self.group_for(name))

    def room(self, name: str) -> int:
        """Return how many more tasks of a group may be held."""
        group = self._groups.get(name)
        return self._held_max - (0 if group is None else group.held)

    def set_held_max(self, held_max: int) -> None:
        """Set how many tasks of each group may be held."""
        if held_max != self._held_max:
            self._held_max = held_max
            ungrouped = self._groups.get("")
            self.free = 0 if ungrouped is None else len(ungrouped.ready)
            for (ready, held), groups in self._sizes.items():
                self.free += groups * max(0, min(ready, held_max - held))

    def group_for(self, name: str) -> Group[T]:
        """Return a group, creating it if needed."""
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = Group(name, ReadyTasks(self._owner))
        return group

    def _next_group(self) -> Group[T]:
        """Return the group whose turn it is."""
        held_max = self._held_max
        firsts = [line.first() for held, line in self._lines.items() if held < held_max]
        return firsts[0] if len(firsts) == 1 else min(firsts, key=_turn)

    def _reposition(self, group: Group[T], *, is_taken: bool = False) -> None:
        """Update the counts after a group has changed, and move the group to the right line.

        The group gets the last turn if a task was just taken from it, or if none of its tasks could be claimed before.
        """
        turn = group.turn
        ready = len(group.ready)
        held = group.held if group.name else 0  # tasks without a group have no limit
        counted = (ready, held)
        needs_line = ready > 0 and group.name not in self._resting
        keeps_place = turn > 0 and needs_line and not is_taken and held == group.counted[1]
        if keeps_place:
            self._update_counts(group, -1)
            group.counted = counted
            self._update_counts(group, 1)
            return
        was_claimable = turn > 0 and self._claimable_count(group) > 0
        if turn:
            self._leave_line(group)
        group.counted = counted
        if needs_line:
            if is_taken or not turn or (not was_claimable and self._claimable_count(group)):
                turn = self._last_turn = self._last_turn + 1
            self._enter_line(group, turn)
        elif counted == (0, 0):
            del self._groups[group.name]

    def _enter_line(self, group: Group[T], turn: int) -> None:
        group.turn = turn
        held = group.counted[1]
        line = self._lines.get(held)
        if line is None:
            line = self._lines[held] = SortedList(_turn)
        line.add(group)
        self._update_counts(group, 1)

    def _leave_line(self, group: Group[T]) -> None:
        held = group.counted[1]
        line = self._lines[held]
        if line.first() is group:
            line.take_first()
        else:
            line.remove(group)
        if not line:
            del self._lines[held]
        self._update_counts(group, -1)
        group.turn = 0

    def _update_counts(self, group: Group[T], sign: int) -> None:
        self.free += sign * self._claimable_count(group)
        if group.name:
            group_count = self._sizes.get(group.counted, 0) + sign
            if group_count:
                self._sizes[group.counted] = group_count
            else:
                del self._sizes[group.counted]

    def _claimable_count(self, group: Group[T]) -> int:
        """Return how many tasks of a group in a line can be claimed."""
        ready, held = group.counted
        room = self._held_max - held if group.name else ready
        return ready if ready < room else max(room, 0)
