"""Round robin among the groups of a queue's ready tasks. Within a group, the queue's order applies.

A group is the tasks of a queue that have the same value in their field ``group``, such as "customer-7". The tasks
without a value form the unnamed group. It is scheduled like the others, but it has no limit and is never throttled.

Each group with ready tasks is in a run queue: a list of groups, sorted by sequence number. The lowest is next. There is
one run queue for each number of held (claimed) tasks. An example with three groups and ``max_running_per_group`` = 2:

    0 held:  a (seq 7), b (seq 9)
    2 held:  c (seq 4)

A claim compares only the first groups of the run queues that are below the limit. So it takes a task of a, which then
gets sequence number 10 (``take``) and moves to the run queue "1 held" (``add_held``). With a limit of 3, it would have
taken a task of c. Each step takes about constant time. A new limit moves no group; it only changes which run queues are
compared.

A group that has used up its ``rate_per_group`` is throttled: it is in no run queue until it gets its next token.

In the order ``strict``, the limit is 1, and a group is also skipped while one of its tasks waits for a retry: it was
claimed before, and is delayed now. Such groups have run queues of their own in every order, so a change of the order
moves no group either.

A started workflow (``State.note_workflow_start``) counts as held by its group until it leaves the queue. No limit may keep it from
waking up, so when it is ready, it is in the group's *twin*: a second group of the same name, which has no limit and is
never throttled. Twins take turns with the other groups, and have a run queue of their own.
"""

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from operator import attrgetter
from typing import Final, Generic, TypeAlias, TypeVar

from raftq_cluster.core.tables.overhead import GROUP_BYTES, GROUPED_QUEUE_BYTES, Overhead
from raftq_cluster.core.tables.prng import Prng
from raftq_cluster.core.tables.sorted_list import SortedList
from raftq_cluster.core.tables.task_lists import Item, Owner, ReadyTasks

T = TypeVar("T", bound=Item)

# What decides how many tasks of a group can be claimed: (ready tasks, held tasks, whether the group has a limit, whether
# a task waits for a retry, whether it is a twin).
_Load: TypeAlias = tuple[int, int, bool, bool, bool]
_TWINS: Final = (-1, False)  # the key of their run queue, which is below every limit


def _run_queue_of(load: _Load) -> tuple[int, bool]:
    _ready, held, _has_limit, is_retrying, is_twin = load
    return _TWINS if is_twin else (held, is_retrying)


class Group(Generic[T]):
    """The tasks of one group. The unnamed group has the name ""."""

    __slots__ = (
        "held",
        "is_scheduled",
        "is_twin",
        "name",
        "ready",
        "recorded_load",
        "retrying",
        "seq",
    )

    def __init__(self, name: str, ready: ReadyTasks[T], is_twin: bool = False) -> None:
        self.name = name
        self.is_twin = is_twin
        self.ready = ready
        self.held = 0  # stays 0 in twins and the unnamed group; see ``GroupedReady.add_held``
        self.retrying = 0  # the tasks that wait for a retry; likewise
        self.is_scheduled = False
        # These two have a meaning only while the group is in a run queue.
        self.seq = 0
        # The load with which the group is in its run queue and in the totals. It lags behind ``load()`` until
        # ``_reposition``, which needs the old load to take the group out again.
        self.recorded_load: _Load = (0, 0, False, False, False)

    def load(self) -> _Load:
        """Return the group's current load."""
        has_limit = self.name != "" and not self.is_twin
        return len(self.ready), self.held, has_limit, self.retrying > 0, self.is_twin


_by_seq: Final = attrgetter("seq")


class GroupedReady(Generic[T]):
    """The ready tasks of a queue, by group. Each method that changes a group ends with ``_reposition``.

    Args:
        owner: the queue.
        max_held: how many tasks of each group may be held.
        is_strict: whether a task that waits for a retry holds back its group.
        overhead: counts the memory of this object and its groups.
    """

    __slots__ = (
        "_group_count_by_load",
        "_groups",
        "_is_strict",
        "_last_seq",
        "_max_held",
        "_overhead",
        "_owner",
        "_ready_total",
        "_retrying",
        "_run_queues",
        "_throttled",
        "_twins",
        "claimable_total",
        "woken_total",
    )

    def __init__(self, owner: Owner, max_held: int, is_strict: bool, overhead: Overhead) -> None:
        self._owner = owner
        self._overhead = overhead
        overhead.size_bytes += GROUPED_QUEUE_BYTES
        self._max_held = max_held
        self._is_strict = is_strict
        self._retrying: set[str] = set()  # the ids of the tasks that ``Group.retrying`` counts
        self._groups: dict[str, Group[T]] = {}  # the groups with ready, held or retrying tasks
        self._twins: dict[str, Group[T]] = {}  # those with ready tasks
        self._ready_total = 0  # the ready tasks of all groups

        # The round-robin order. A group is in a run queue if it has ready tasks and is not throttled.
        # The key is the number of held tasks, and whether a task waits for a retry.
        self._run_queues: dict[tuple[int, bool], SortedList[Group[T]]] = {}
        self._last_seq = 0
        self._throttled: set[str] = set()  # groups that wait for a rate token

        # Totals over the groups in the run queues; see ``_update_totals``.
        self.claimable_total = 0  # the ready tasks that can be claimed now
        self.woken_total = 0  # those of them that are in twins
        # With this, ``set_limits`` can compute ``claimable_total`` without visiting each group.
        self._group_count_by_load: dict[_Load, int] = {}

    def __len__(self) -> int:
        return self._ready_total

    def __iter__(self) -> Iterator[T]:
        for group in self.groups():
            yield from group.ready

    def groups(self) -> Iterator[Group[T]]:
        """Yield the groups that are in a run queue in round-robin order, and then the other groups by name."""
        yield from merge(*self._run_queues.values(), key=_by_seq)
        yield from sorted(
            [group for group in self._groups.values() if not group.is_scheduled],
            key=attrgetter("name"),
        )

    def overhead_bytes(self) -> int:
        """Return what this object has added to the overhead."""
        return GROUPED_QUEUE_BYTES + GROUP_BYTES * (len(self._groups) + len(self._twins))

    def marked_view(self) -> Iterable[T | None]:
        """Return the tasks for a snapshot: the ``ReadyTasks.marked_view`` of each group in sequence."""
        return chain.from_iterable([group.ready.marked_view() for group in self.groups()])

    def adopt_ungrouped(self, tasks: ReadyTasks[T]) -> None:
        """Adopt the queue's existing ready tasks as the unnamed group."""
        group = self._groups[""] = Group("", tasks)
        self._overhead.size_bytes += GROUP_BYTES
        self._ready_total += len(tasks)
        self._reposition(group)

    def add(self, task: T) -> None:
        group = self._group_of(task)
        group.ready.add(task)
        self._ready_total += 1
        self._reposition(group)

    def add_unsorted(self, task: T) -> None:
        """Add a task without sorting it into the queue's order."""
        group = self._group_of(task)
        group.ready.add_unsorted(task)
        self._ready_total += 1
        self._reposition(group)

    def remove(self, task: T) -> None:
        """Remove a task. The caller sets its new position, ``Item.pos``."""
        group = self._group_of(task)
        group.ready.remove(task)
        self._ready_total -= 1
        self._reposition(group)

    def take(self, prng: Prng) -> T:
        """Remove and return the next task of the next group. A task must be claimable. The caller sets its ``pos``."""
        return self.take_of(self._next_group(), prng)

    def has_next(self, name: str) -> bool:
        """Return whether an existing group has ready tasks, all of them sorted, and is not throttled."""
        group = self._groups[name]
        return group.is_scheduled and group.ready.sorted_count() == len(group.ready)

    def next_twin(self) -> Group[T]:
        """Return the next twin in round-robin order. There must be one."""
        return self._run_queues[_TWINS].first()

    def take_of(self, group: Group[T], prng: Prng) -> T:
        """Like ``take``, for a group that has a ready task, whatever its limit."""
        task = group.ready.take(prng)
        self._ready_total -= 1
        self._reposition(group, is_taken=True)
        return task

    def sort_some(self, limit: int) -> int:
        """Sort up to ``limit`` tasks of the next group into the queue's order, and return how many were sorted."""
        return self._next_group().ready.sort_some(limit)

    def add_held(self, name: str, delta: int) -> None:
        """Add ``delta``, which may be negative, to a group's number of held or started tasks.

        The queue does not call this for the unnamed group, so its only run queue is "0 held".
        """
        group = self.group_for(name)
        group.held += delta
        self._reposition(group)

    def set_retrying(self, name: str, id_: str, is_retrying: bool) -> None:
        """Set whether a task of a named group waits for a retry."""
        if is_retrying == (id_ in self._retrying):
            return
        group = self.group_for(name)
        if is_retrying:
            self._retrying.add(id_)
            group.retrying += 1
        else:
            self._retrying.remove(id_)
            group.retrying -= 1
        self._reposition(group)

    def set_throttled(self, name: str, is_throttled: bool) -> None:
        """Set whether a group is throttled. The tasks of a throttled group cannot be claimed."""
        if is_throttled == (name in self._throttled):
            return
        if is_throttled:
            self._throttled.add(name)
        else:
            self._throttled.remove(name)
        self._reposition(self.group_for(name))

    def is_held_back(self, name: str) -> bool:
        """Return whether the order is strict, and a task of a group waits for a retry."""
        return self._is_strict and name in self._groups and self._groups[name].retrying > 0

    def free_slots(self, name: str) -> int:
        """Return how many more tasks of a group may be held."""
        group = self._groups.get(name)
        return self._max_held - (0 if group is None else group.held)

    def set_limits(self, max_held: int, is_strict: bool) -> None:
        """Set the two limits that the constructor takes."""
        if max_held != self._max_held or is_strict != self._is_strict:
            self._max_held, self._is_strict = max_held, is_strict
            self.claimable_total = 0
            for load, group_count in self._group_count_by_load.items():
                self.claimable_total += group_count * self._claimable_count(load)

    def _claimable_count(self, load: _Load) -> int:
        """Return how many tasks can be claimed from a group that has this load and is not throttled."""
        ready, held, has_limit, is_retrying, _is_twin = load
        if is_retrying and self._is_strict:
            return 0
        return max(0, min(ready, self._max_held - held)) if has_limit else ready

    def group_for(self, name: str) -> Group[T]:
        """Return a group, creating it if needed."""
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = Group(name, ReadyTasks(self._owner))
            self._overhead.size_bytes += GROUP_BYTES
        return group

    def _group_of(self, task: T) -> Group[T]:
        """Return the group or the twin in which a task is ready, creating it if needed."""
        name = task.shared.group
        if not task.shared.started:
            return self.group_for(name)
        twin = self._twins.get(name)
        if twin is None:
            twin = self._twins[name] = Group(name, ReadyTasks(self._owner), is_twin=True)
            self._overhead.size_bytes += GROUP_BYTES
        return twin

    def _next_group(self) -> Group[T]:
        """Return the next group in round-robin order that is below its limit."""
        max_held, is_strict = self._max_held, self._is_strict
        firsts = [
            run_queue.first()
            for (held, is_retrying), run_queue in self._run_queues.items()
            if held < max_held and not (is_retrying and is_strict)
        ]
        return firsts[0] if len(firsts) == 1 else min(firsts, key=_by_seq)

    def _reposition(self, group: Group[T], *, is_taken: bool = False) -> None:
        """Move a group that has changed to the correct run queue, and update the totals.

        ``is_taken`` says that the change was a claim of one of its tasks.
        """
        before, after = group.recorded_load, group.load()
        if len(group.ready) == 0 or (group.name in self._throttled and not group.is_twin):
            self._unschedule(group)
        elif self._moves_to_back(group, before, after, is_taken):
            self._last_seq += 1
            self._dequeue(group)
            self._enqueue(group, self._last_seq)
        elif _run_queue_of(after) != _run_queue_of(before):  # it keeps its sequence number
            self._dequeue(group)
            self._enqueue(group, group.seq)
        else:  # the same place in the same run queue
            self._update_totals(before, -1)
            self._update_totals(after, 1)
            group.recorded_load = after

    def _moves_to_back(self, group: Group[T], before: _Load, after: _Load, is_taken: bool) -> bool:
        """Return whether a group that belongs in a run queue gets a new sequence number, behind all other groups.

        It does if it has just been served, was in no run queue, or has dropped below its limit. While a group is at its
        limit, claims skip it and its sequence number falls behind. With that number, it would overtake the waiting
        groups.
        """
        if is_taken or not group.is_scheduled:
            return True
        was_at_limit = self._claimable_count(before) == 0
        return was_at_limit and self._claimable_count(after) > 0

    def _unschedule(self, group: Group[T]) -> None:
        """Take a group out of its run queue, and forget the group if it counts no task."""
        self._dequeue(group)
        if len(group.ready) == 0 and group.held == 0 and group.retrying == 0:
            del (self._twins if group.is_twin else self._groups)[group.name]
            self._overhead.size_bytes -= GROUP_BYTES

    def _enqueue(self, group: Group[T], seq: int) -> None:
        """Put a group into the run queue for its current load."""
        group.is_scheduled = True
        group.seq = seq
        group.recorded_load = group.load()
        key = _run_queue_of(group.recorded_load)
        run_queue = self._run_queues.get(key)
        if run_queue is None:
            run_queue = self._run_queues[key] = SortedList(_by_seq)
        run_queue.add(group)
        self._update_totals(group.recorded_load, 1)

    def _dequeue(self, group: Group[T]) -> None:
        """Take a group out of its run queue, if it is in one."""
        if not group.is_scheduled:
            return
        key = _run_queue_of(group.recorded_load)
        run_queue = self._run_queues[key]
        if run_queue.first() is group:
            run_queue.take_first()
        else:
            run_queue.remove(group)
        if not run_queue:
            del self._run_queues[key]
        self._update_totals(group.recorded_load, -1)
        group.is_scheduled = False

    def _update_totals(self, load: _Load, sign: int) -> None:
        """Add a group with this load to the totals (``sign`` is 1), or subtract it (-1)."""
        self.claimable_total += sign * self._claimable_count(load)
        if load[4]:  # a twin
            self.woken_total += sign * load[0]
        group_count = self._group_count_by_load.get(load, 0) + sign
        if group_count:
            self._group_count_by_load[load] = group_count
        else:
            del self._group_count_by_load[load]
