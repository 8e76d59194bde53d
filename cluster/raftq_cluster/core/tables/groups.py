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
    """The tasks of one group. The tasks without a group form the group with the name ""."""

    __slots__ = ("counted", "held", "name", "ready", "turn")

    def __init__(self, name: str, ready: ReadyTasks[T]) -> None:
        self.name = name
        self.ready = ready
        self.held = 0
        # The numbers of ready and held tasks with which the group is in its line and in the totals. They lag behind
        # ``ready`` and ``held`` until ``_reposition``, which needs the old numbers to take the group out again.
        self.counted = (0, 0)
        self.turn = 0  # the group with the lowest turn is next; 0 while the group is in no line


_turn: Final = attrgetter("turn")


class GroupedReady(Generic[T]):
    """The ready tasks of a queue, by group. Each method that changes a group ends with ``_reposition``.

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
        self._owner = owner
        self._held_max = held_max
        self._groups: dict[str, Group[T]] = {}  # the groups that have ready or held tasks
        self._count = 0  # the ready tasks of all groups

        # Whose turn it is. A group is in a line if it has ready tasks and does not rest.
        self._lines: dict[int, SortedList[Group[T]]] = {}  # by the groups' number of held tasks
        self._last_turn = 0
        self._resting: set[str] = set()  # groups that wait for a rate token

        # Totals over the groups in the lines; see ``_update_totals``.
        self.free = 0  # number of tasks that can be claimed now
        # (ready, held) -> number of named groups with these counts. With it, ``set_held_max`` can compute ``free``
        # without visiting each group.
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
        """Move a group that has changed to the right line, and update the totals.

        - If only its number of ready tasks has changed, the group stays where it is.
        - If it has no ready task or rests, it is in no line. If it has no held task either, it is forgotten.
        - Otherwise it enters the line for its number of held tasks. It keeps its turn, unless a task was just taken
          from it (``is_taken``), it was in no line, or it has just dropped below its limit. Then it goes last.
        """
        turn = group.turn
        ready = len(group.ready)
        held = group.held if group.name else 0  # tasks without a group have no limit
        _, held_before = group.counted
        was_in_line = turn > 0
        needs_line = ready > 0 and group.name not in self._resting

        if was_in_line and needs_line and held == held_before and not is_taken:
            self._update_totals(group, -1)
            group.counted = (ready, held)
            self._update_totals(group, 1)
            return

        was_at_limit = was_in_line and self._claimable_count(group) == 0
        if was_in_line:
            self._leave_line(group)
        group.counted = (ready, held)
        if not needs_line:
            if ready == 0 and held == 0:
                del self._groups[group.name]
            return

        dropped_below_limit = was_at_limit and self._claimable_count(group) > 0
        if is_taken or not was_in_line or dropped_below_limit:
            self._last_turn += 1
            turn = self._last_turn
        self._enter_line(group, turn)

    def _enter_line(self, group: Group[T], turn: int) -> None:
        group.turn = turn
        _, held = group.counted
        line = self._lines.get(held)
        if line is None:
            line = self._lines[held] = SortedList(_turn)
        line.add(group)
        self._update_totals(group, 1)

    def _leave_line(self, group: Group[T]) -> None:
        _, held = group.counted
        line = self._lines[held]
        if line.first() is group:
            line.take_first()
        else:
            line.remove(group)
        if not line:
            del self._lines[held]
        self._update_totals(group, -1)
        group.turn = 0

    def _update_totals(self, group: Group[T], sign: int) -> None:
        """Add a group to ``free`` and ``_sizes`` (``sign`` is 1), or subtract it (-1)."""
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
