"""Choose the next task of a queue: first the least served group, then that group's next task in the queue's order.

A group is the tasks of a queue that have the same value in their field ``group``, such as "customer-7". The tasks
without a value form the unnamed group, which is treated like any other. ``tests/swarm/scheduling.py`` has a reference
model of the rules below.

Each group with ready tasks waits in a *run queue*: a list of groups, sorted by sequence number. The group with the
lowest number is served next, and then gets a new, highest number, so the groups take turns. There is one run queue for
each number of held (claimed) tasks. An example with three groups:

    0 held:  a (seq 7), b (seq 9)
    2 held:  c (seq 4)

A claim looks only at the first group of each run queue, and skips groups that have reached ``max_running_per_group``.
It prefers the group with the fewest held tasks: here, group a. Group a then gets sequence number 10 (``take_of``), and
moves to the run queue "1 held" (``add_held``). If the groups do not compete for workers (``Queue.is_round_robin``), the
claim prefers the lowest sequence number instead: here, group c. Each step takes about constant time.
Changing the limit moves no group; it only changes which run queues are skipped.

Groups with a custom concurrency limit (``tables/claim_order/plans``) use two more run queues for each number of held
tasks: one for the groups below their limits, and one for the rest. So a claim's cost does not grow with the number of
custom limits.

If competing groups occupy equally many workers, the group that has recently used less worker time goes first, whatever
its sequence number (``tables/claim_order/shares``).

In the order ``priority``, groups are compared by the priority of their next task first (``ReadyTasks.rank``).

A group that has used up its ``rate_per_group`` is throttled: it is in no run queue until it gets its next token. A
paused or snoozed group is also in no run queue (``tables/claim_order/pauses``), and neither is a group that a shared
limit holds back (``tables/shared_limit``).

In the order ``strict``, a group may hold only one task, and is skipped while one of its tasks waits for a retry. Groups
with such a task always have separate run queues, so switching a queue to ``strict`` moves no group.

A started workflow (``placement.note_workflow_start``) counts as held by its group until it leaves the queue. This has
two consequences:

- The group's limits must not keep the workflow from resuming after a wait. So such a *woken* workflow is put into the
  group's *twin*, a second group of the same name. A twin has no limit and is never throttled, but is paused with its
  group. Twins have their own run queues, and take turns with the other groups.
- A waiting workflow is held, but occupies no worker. So, to be precise, a claim prefers the group with the fewest
  occupied workers (``Group.busy``), not the fewest held tasks. Run queues are split by that number too.

If each batch has one group (``handlers/limits/batches``), only the groups whose batch is due compete. ``_DueGroups``
finds them, so that a claim does not search through the groups whose batches are still filling.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from heapq import heapify, heappop, merge
from itertools import chain, groupby, islice
from operator import attrgetter
from sys import maxsize
from typing import Final, Generic, TypeAlias, TypeVar
from weakref import ref

from raftq_cluster.core.outcomes import GroupStats, Plan
from raftq_cluster.core.tables.claim_order.log_clock import LogClock
from raftq_cluster.core.tables.claim_order.plans import NO_PLANS
from raftq_cluster.core.tables.claim_order.shares import SavedShares, Shares
from raftq_cluster.core.tables.claim_order.task_lists import (
    BUCKET_SHIFT,
    PRIORITY,
    UNRANKED,
    ClaimOrder,
    Item,
    ReadyTasks,
    count_ages,
)
from raftq_cluster.core.tables.containers.prng import Prng
from raftq_cluster.core.tables.containers.sorted_list import Deadlines, SortedList
from raftq_cluster.core.tables.store.overhead import GROUP_BYTES, GROUPED_QUEUE_BYTES, Overhead

T = TypeVar("T", bound=Item)

# A group's *load* decides how many of its tasks can be claimed: (ready tasks, held tasks, whether a task waits for a
# retry, ``Group.own_limit``). Started workflows are kept in a separate *twin* group, which has no limit. A twin's load
# has the marker ``_TWIN`` in place of the number of held tasks.
_Load: TypeAlias = tuple[int, int, bool, int]
# A run queue is a sorted list of groups that wait for a worker. Groups share a run queue if they have the same key:
# (held tasks, whether a task waits for a retry, custom concurrency limit, busy workers). ``_reposition`` simplifies the
# limit in the key, so that groups with different limits can share a run queue.
_RunQueueKey: TypeAlias = tuple[int, bool, int, int]
# The sort key that decides which group is served next, lowest first: (priority rank, busy workers, ``Group.mark``,
# sequence number). The mark grows with the worker time that the group has used.
_Turn: TypeAlias = tuple[int, int, int, int]
_TWIN: Final = -1
# When it is a new workflow's turn to be claimed, ``prefer_twin`` may give the turn to a workflow that resumes after a
# wait. So that new workflows do not starve, they keep at least 1 in ``KEPT_TURNS`` of their turns on average.
KEPT_TURNS: Final = 100


class Group(Generic[T]):
    """The tasks of one group. The unnamed group has the name ""."""

    __slots__ = (
        "ages",
        "busy",
        "held",
        "held_back_at",
        "is_scheduled",
        "is_twin",
        "mark",
        "name",
        "own_limit",
        "queued_in",
        "ready",
        "recorded_load",
        "retrying",
        "spare_turns",
        "turn",
    )

    def __init__(self, name: str, ready: ReadyTasks[T], is_twin: bool = False) -> None:
        self.name = name
        self.is_twin = is_twin
        self.ready = ready
        # A histogram of the ready tasks' arrival times. Its keys are time buckets: ``task.at >> BUCKET_SHIFT``.
        self.ages: dict[int, int] = {}
        self.held = _TWIN if is_twin else 0
        # The number of tasks that wait for a retry. Started workflows are not counted.
        self.retrying = 0
        self.own_limit = 0  # the group's custom ``max_running``, or 0 if it has none
        # The last time at which a limit or a pause blocked claims from the group.
        self.held_back_at = 0
        # Workflows that resume after a wait may be claimed in place of the group's new workflows (``prefer_twin``).
        # This many of the group's next turns are reserved for new workflows; see ``refund_turn``.
        self.spare_turns = 0
        # How many workers the group occupies. This is ``held`` minus the started workflows that are only waiting.
        self.busy = 0
        # A fairness counter that grows with the worker time that the group has used; see ``tables/claim_order/shares``.
        # A twin (the separate group for started workflows) does not use its own ``busy`` and ``mark``. Both are read
        # from the main group with the same name.
        self.mark = 0
        self.is_scheduled = False
        # The next three fields are valid only while ``is_scheduled`` is True, that is, while the group is in a run
        # queue.
        self.turn = (UNRANKED, 0, 0, 0)  # the sort key; the group with the lowest is served next
        self.queued_in: _RunQueueKey = (0, False, 0, 0)
        # The task counts that this group last added to its queue's totals. They are subtracted when the group changes.
        self.recorded_load: _Load = (0, 0, False, 0)

    def count_age(self, task: T, delta: int) -> None:
        """Add a ready task to the histogram of arrival times, ``ages``. A ``delta`` of -1 removes the task."""
        age = task.at >> BUCKET_SHIFT
        if count := self.ages.get(age, 0) + delta:
            self.ages[age] = count
        else:
            del self.ages[age]

    def waiting_since(self, batch_wait_ms: int) -> int:
        """Return the time since which the group has been waiting for a worker. It must have claimable tasks."""
        return max((min(self.ages) << BUCKET_SHIFT) + batch_wait_ms, self.held_back_at)


_by_turn: Final = attrgetter("turn")


def _by_seq(group: Group[T]) -> int:
    return group.turn[3]


def _by_round(group: Group[T]) -> tuple[int, int, int]:
    return group.turn[0], group.turn[2], group.turn[3]


def _first_of(groups: list[Group[T]], is_round_robin: bool) -> Group[T]:
    if len(groups) == 1:
        return groups[0]
    return min(groups, key=_by_round) if is_round_robin else min(groups, key=_by_turn)


def due_ms(tasks: Iterable[Item], count: int, size: int, wait_ms: int) -> int:
    """Return when ``count`` ready tasks will have waited long enough to run as a batch, or 0 if they fill a batch.

    ``count`` must be at least 1. The call is cheap, because the tasks are read only if there are fewer than ``size``.
    """
    if count >= size:
        return 0
    # A task can replace an older task with the same key. It then inherits the older task's ready time, in
    # ``work.place``. So use the earlier of the task's own time and the inherited time.
    ready_since = [min(task.at, task.work.place or task.at) for task in islice(tasks, count)]
    return min(ready_since) + wait_ms


class _DueGroups:
    """An index of the claimable groups by the time at which their batch is due. It is updated lazily, on reads."""

    __slots__ = ("changed", "due", "filling", "size", "turns", "unnamed_size", "wait_ms")

    def __init__(self, size: int, unnamed_size: int, wait_ms: int, names: Iterable[str]) -> None:
        self.size = size
        self.unnamed_size = unnamed_size
        self.wait_ms = wait_ms
        # The names of the groups whose entries in this index are stale. The dict is used as an ordered set.
        self.changed = dict.fromkeys(names)
        # The groups whose batch is still filling, each with the time at which the batch is due. After that time, the
        # next claim moves the group from here to ``due``.
        self.filling = Deadlines()
        # The groups whose batch is due: number of workers that a group occupies -> sorted ``(sort key, name)`` pairs.
        self.due: dict[int, SortedList[tuple[_Turn, str]]] = {}
        self.turns: dict[str, _Turn] = {}  # the sort key of each group in ``due``

    def add_due(self, name: str, turn: _Turn) -> None:
        self.turns[name] = turn
        busy = turn[1]
        if busy not in self.due:
            self.due[busy] = SortedList[tuple[_Turn, str]](tuple)
        self.due[busy].add((turn, name))

    def remove(self, name: str) -> None:
        self.filling.remove(name)
        if (turn := self.turns.pop(name, None)) is not None:
            busy = turn[1]
            self.due[busy].remove((turn, name))
            if not self.due[busy].size:
                del self.due[busy]


class _GroupsView(Generic[T]):
    """The ready tasks of all groups, as they were when the view was created. It can be iterated only once.

    Copying the task lists of 100,000 groups at once would stall the node, and so would sorting the groups. So the view
    stores just references to the groups, and reads each group's list when the iteration reaches it. Call ``keep``
    before a group's list changes, so that the view still yields the old tasks.
    """

    def __init__(
        self,
        groups: dict[str, Group[T]],
        twins: dict[str, Group[T]],
        scheduled: Iterable[Group[T]],
        order: ClaimOrder,
    ) -> None:
        self._order = ClaimOrder(order.name, order.changes)
        self._unread_groups = groups.copy()
        self._unread_twins = twins.copy()
        self._scheduled = deque(scheduled)
        # The original ready lists of the groups that have changed before this view could read them.
        self._kept: dict[Group[T], Iterable[T | None]] = {}

    def __iter__(self) -> Iterator[T | None]:
        """Yield the tasks group by group: first the groups in run queues by sequence number, then the rest by name."""
        while self._scheduled:
            yield from self._read(self._scheduled.popleft())
        others = chain(self._unread_groups.items(), self._unread_twins.items())
        # Skip the groups without ready tasks (their ``ages`` is empty). The caller can pause only at a yield, so
        # reading many empty groups in a row would block the node.
        names = [name for name, group in others if group.ages or group in self._kept]
        heapify(names)
        while names:
            name = heappop(names)
            for unread in (self._unread_groups, self._unread_twins):
                if name in unread:
                    yield from self._read(unread[name])

    def keep(self, group: Group[T]) -> None:
        """Remember a group's ready tasks before they change, if this view has yet to read them."""
        if self._table_of(group).get(group.name) is group and group not in self._kept:
            self._kept[group] = group.ready.marked_view(self._order)

    def _read(self, group: Group[T]) -> Iterable[T | None]:
        del self._table_of(group)[group.name]
        kept = self._kept.pop(group, None)
        return group.ready.marked_view(self._order) if kept is None else kept

    def _table_of(self, group: Group[T]) -> dict[str, Group[T]]:
        return self._unread_twins if group.is_twin else self._unread_groups


class _MarksView(Generic[T]):
    """A copy-on-write view of each group's fairness counters, ``mark`` and ``spare_turns``, for a snapshot.

    Call ``keep`` before changing either field of a group.
    """

    def __init__(self, groups: dict[str, Group[T]]) -> None:
        self._unread = groups.copy()
        self._kept: dict[Group[T], tuple[str, int, int]] = {}

    def __iter__(self) -> Iterator[tuple[str, int, int]]:
        for group in list(self._unread.values()):
            self.keep(group)
            del self._unread[group.name]
            yield self._kept.pop(group)

    def keep(self, group: Group[T]) -> None:
        """Remember a group's counters before they change, if this view has yet to read them."""
        if self._unread.get(group.name) is group:
            self._kept.setdefault(group, (group.name, group.mark, group.spare_turns))


class GroupedReady(Generic[T]):
    """The ready tasks of a queue, by group. Each method that changes a group ends with ``_reposition``.

    Snapshots in progress read the groups through *views*, which must keep the old data. So a method calls
    ``_save_for_views`` before it changes a group's ``ready``, ``mark`` or ``spare_turns``. The call is direct, or goes
    through ``_group_of``. The views are referenced weakly, as in ``list_view``.

    Args:
        order: the order of the queue's claims.
        max_held: the limit on each group's claimed tasks and started workflows. A group's custom limit overrides this,
            unless ``is_strict`` is set.
        is_strict: whether a task that waits for a retry blocks claims from its group.
        overhead: counts the memory of this object and its groups.
        clock: used to record when a limit or a pause last blocked a group (``Group.held_back_at``).
    """

    __slots__ = (
        "_blocked",
        "_clock",
        "_due_groups",
        "_group_count_by_load",
        "_groups",
        "_is_strict",
        "_last_seq",
        "_max_held",
        "_order",
        "_overhead",
        "_paused",
        "_plans",
        "_ready_total",
        "_run_queues",
        "_scheduled",
        "_throttled",
        "_twins",
        "_views",
        "claimable_total",
        "shares",
        "woken_total",
    )

    def __init__(
        self, order: ClaimOrder, max_held: int, is_strict: bool, overhead: Overhead, clock: LogClock
    ) -> None:
        self._clock = clock
        self._order = order
        self._overhead = overhead
        overhead.size_bytes += GROUPED_QUEUE_BYTES
        self._max_held = max_held
        self._is_strict = is_strict
        self._plans = NO_PLANS
        self._groups: dict[str, Group[T]] = {}  # the groups with ready, held or retrying tasks
        # A group's limits must not block its started workflows. So when these workflows are ready to continue, they are
        # kept in a second group of the same name, the group's *twin*.
        self._twins: dict[str, Group[T]] = {}
        self._ready_total = 0  # the ready tasks of all groups
        self._views: tuple[ref[_GroupsView[T] | _MarksView[T]], ...] = ()

        # The run queues: sorted lists of the groups that have ready tasks, and are neither throttled nor paused.
        self._run_queues: dict[_RunQueueKey, SortedList[Group[T]]] = {}
        self._last_seq = 0
        # The groups of all run queues, in the order of their sequence numbers, so that a snapshot need not sort them.
        self._scheduled: dict[Group[T], None] = {}
        self.shares = Shares(overhead)
        self._throttled: set[str] = set()  # groups that wait for a rate token
        self._paused: set[str] = set()
        self._blocked: Collection[str] = ()  # the groups that a shared limit holds back

        # Totals over the groups in the run queues; see ``_add_to_totals``.
        self.claimable_total = 0  # the ready tasks that can be claimed now
        self.woken_total = 0  # the claimable tasks that are started workflows
        # This dict lets ``set_limits`` recompute ``claimable_total`` without visiting each group. It maps each
        # combination of task counts (``_Load``) to the number of groups with those counts.
        self._group_count_by_load: dict[_Load, int] = {}
        # An index of when each group's batch is due. None unless the queue forms separate batches for each group.
        self._due_groups: _DueGroups | None = None

    def __len__(self) -> int:
        return self._ready_total

    def __iter__(self) -> Iterator[T]:
        """Yield the tasks group by group, in the order in which the groups would be served."""
        for group in merge(*self._run_queues.values(), key=_by_turn):
            yield from group.ready
        for group in self._unscheduled():
            yield from group.ready

    def _unscheduled(self) -> list[Group[T]]:
        """Return the groups that are throttled, paused or without ready tasks, sorted by name.

        A group comes before its twin, which has the same name and holds the group's started workflows.
        """
        groups = [
            group
            for group in chain(self._groups.values(), self._twins.values())
            if not group.is_scheduled
        ]
        return sorted(groups, key=attrgetter("name"))

    def names(self) -> list[str]:
        """Return the names of the groups that have ready, held or retrying tasks. Started workflows count as held."""
        return list(self._groups)

    def _with_twin(self, name: str) -> list[Group[T]]:
        return [
            group for group in (self._groups.get(name), self._twins.get(name)) if group is not None
        ]

    def views(self, name: str) -> list[Iterable[T | None]]:
        """Return views of the ready tasks of a group, started workflows included."""
        return [group.ready.marked_view() for group in self._with_twin(name)]

    def last(self, count: int) -> list[T]:
        """Return the last ``count`` ready tasks, the last first.

        This works only if all ready tasks are in the unnamed group. Return an empty list in any other case, and also if
        that group is throttled or paused.
        """
        group = self._groups.get("")
        if group is None or not group.is_scheduled or len(group.ready) < self._ready_total:
            return []
        return group.ready.last(count)

    def ready_in(self, name: str) -> int:
        """Return how many tasks of a group are ready, started workflows included."""
        return sum([len(group.ready) for group in self._with_twin(name)])

    def retrying_in(self, name: str) -> int:
        """Return how many tasks of a group wait for a retry."""
        return self._groups[name].retrying if name in self._groups else 0

    def stats(self, name: str) -> GroupStats:
        """Return the counts of a group."""
        group = self._groups.get(name)
        if group is None:
            return GroupStats(name)
        ages = [min(member.ages) << BUCKET_SHIFT for member in self._with_twin(name) if member.ages]
        ready = self.ready_in(name)
        oldest_at = min(ages, default=None)
        woken = ready - len(group.ready)
        return GroupStats(name, ready, group.held, group.retrying, oldest_at, woken=woken)

    def overhead_bytes(self) -> int:
        """Return the bytes that this object has added to the estimated memory overhead."""
        count = len(self._groups) + len(self._twins)
        return GROUPED_QUEUE_BYTES + GROUP_BYTES * count + self.shares.overhead_bytes()

    def marked_view(self) -> Iterable[T | None]:
        """Return a frozen view of all ready tasks, for a snapshot. The view yields the tasks group by group."""
        view = _GroupsView(self._groups, self._twins, self._scheduled, self._order)
        self._add_view(view)
        return view

    def _add_view(self, view: _GroupsView[T] | _MarksView[T]) -> None:
        self._drop_dead_views()
        self._views += (ref(view),)

    def _save_for_views(self, group: Group[T]) -> None:
        """Let the open snapshot views remember the current state of a group that is about to change.

        Hot paths skip this call if ``_views`` is empty.
        """
        for reference in self._views:
            if (view := reference()) is None:
                self._drop_dead_views()
            else:
                view.keep(group)

    def _drop_dead_views(self) -> None:
        self._views = tuple(reference for reference in self._views if reference() is not None)

    def adopt_ungrouped(
        self, ready: ReadyTasks[T], ages: dict[int, int], held: int, retrying: int
    ) -> None:
        """Put a queue's existing tasks into the unnamed group (""). The queue had no groups until now."""
        group = self.group_for("")
        group.ready = ready
        group.ages = dict(ages)
        group.held = held
        group.retrying = retrying
        group.busy = held
        self._ready_total += len(ready)
        self._reposition(group)

    def add(self, task: T) -> None:
        group = self._group_of(task)
        group.ready.add(task)
        group.count_age(task, 1)
        self._ready_total += 1
        self._reposition(group)

    def add_all(self, tasks: list[T]) -> None:
        """Add many ready tasks. Consecutive tasks of one group are added together, which repositions the group once."""
        for _, run in groupby(tasks, attrgetter("shared.group", "shared.started")):
            members = list(run)
            group = self._group_of(members[0])
            group.ready.add_all(members)
            count_ages(group.ages, members)
            self._ready_total += len(members)
            self._reposition(group)

    def add_unsorted(self, task: T) -> None:
        """Add a task without sorting it into the queue's order."""
        group = self._group_of(task)
        group.ready.add_unsorted(task)
        group.count_age(task, 1)
        self._ready_total += 1
        self._reposition(group)

    def remove(self, task: T) -> None:
        """Remove a ready task from its group. The caller must update the task's ``pos`` afterwards."""
        group = self._group_of(task)
        group.ready.remove(task)
        group.count_age(task, -1)
        self._ready_total -= 1
        self._reposition(group)

    def list_to_reorder(self, task: T) -> ReadyTasks[T]:
        """Return the ready list that contains ``task``, so that the caller can move the task within the list.

        The move can change when the group's batch is due, so that time is marked for recalculation.
        """
        group = self._group_of(task)
        if self._due_groups is not None:
            self._due_groups.changed[group.name] = None
        return group.ready

    def next_group(self, *, may_start: bool, is_round_robin: bool) -> Group[T]:
        """Return the group from which the next claim takes a task; there must be one.

        If ``may_start`` is False, no new task may start. The result is then a twin: a group that holds only started
        workflows.
        """
        if not may_start:
            return _first_of(
                [run_queue.first() for run_queue in self._twin_run_queues()], is_round_robin
            )
        is_strict = self._is_strict
        max_held = self._max_held
        firsts = [
            run_queue.first()
            for (held, is_retrying, own_limit, _), run_queue in self._run_queues.items()
            if (
                (held < max_held and not is_retrying)
                if is_strict
                else held < (own_limit or max_held)
            )
        ]
        return _first_of(firsts, is_round_robin)

    def prefer_twin(self, group: Group[T], prng: Prng) -> Group[T]:
        """Choose whether the next claim starts a new workflow or resumes a woken one.

        To start a new workflow, return ``group``. To resume one, return the group's *twin*: a separate group that holds
        the woken workflows.

        While new workflows outnumber woken workflows, the twin is chosen most of the time. An even split would not
        work: a workflow that waits twice needs one claim to start, but two claims to resume. Woken workflows would then
        pile up, and react to their signals later and later.
        """
        if group.spare_turns:
            self._save_for_views(group)
            group.spare_turns -= 1
            return group
        twin = self._twins.get(group.name, group)
        is_backlog = len(twin.ready) < len(group.ready) and twin.turn[0] == group.turn[0]
        is_sorted = twin.ready.sorted_count() == len(twin.ready)
        if not (is_backlog and is_sorted and prng.below(min(len(twin.ready) + 1, KEPT_TURNS))):
            return group
        self._reposition(group, is_taken=True)
        return twin

    def refund_turn(self, name: str) -> None:
        """Give a group a spare turn, in which it starts a new workflow even if other workflows are ready to resume.

        Call this when a workflow has ended in its first run. Starting that workflow has left nothing to resume, so its
        turn is refunded.

        Spare turns are capped. Otherwise a group could collect them for hours, and then start a large backlog at once.
        """
        if name in self._twins:
            group = self._groups[name]
            self._save_for_views(group)
            group.spare_turns = min(group.spare_turns + 1, KEPT_TURNS)

    def next_open_groups(self, limit: int) -> tuple[list[Group[T]], int]:
        """Return the first ``limit`` groups that may start a task, in serving order, and how many there are in all."""
        run_queues = [
            run_queue
            for (held, is_retrying, own_limit, _), run_queue in self._run_queues.items()
            if held != _TWIN and self._claimable_count((1, held, is_retrying, own_limit))
        ]
        groups = list(islice(merge(*run_queues, key=_by_turn), limit))
        return groups, sum(map(len, run_queues))

    def next_twins(self, limit: int) -> list[Group[T]]:
        """Return the first ``limit`` twins (the groups that hold woken workflows), in serving order."""
        return list(islice(merge(*self._twin_run_queues(), key=_by_turn), limit))

    def _twin_run_queues(self) -> list[SortedList[Group[T]]]:
        return [run_queue for key, run_queue in self._run_queues.items() if key[0] == _TWIN]

    def take(self, prng: Prng) -> T:
        """Remove and return a ready task of a group that is neither throttled nor paused, ignoring concurrency limits.

        The caller must update the task's list position, ``pos``.
        """
        firsts = [run_queue.first() for run_queue in self._run_queues.values()]
        return self.take_of(_first_of(firsts, is_round_robin=True), prng)

    def scheduled_count(self) -> int:
        """Return the number of ready tasks in the groups that are neither throttled nor paused."""
        return sum([load[0] * count for load, count in self._group_count_by_load.items()])

    def has_next(self, name: str) -> bool:
        """Return whether an existing group has ready tasks, all of them sorted, and is neither throttled nor paused."""
        group = self._groups[name]
        return group.is_scheduled and group.ready.sorted_count() == len(group.ready)

    def take_of(self, group: Group[T], prng: Prng) -> T:
        """Remove and return a group's next task, and move the group to the back of its run queue.

        The caller must update the task's list position, ``pos``.
        """
        if self._views:
            self._save_for_views(group)
        task = group.ready.take(prng)
        group.count_age(task, -1)
        self._ready_total -= 1
        self._reposition(group, is_taken=True)
        return task

    def sort_some(self, limit: int, *, may_start: bool, is_round_robin: bool) -> int:
        """Sort up to ``limit`` ready tasks, and return how many were sorted.

        Stop once the group that is served next is fully sorted. If the queue is ordered by priority, unsorted groups
        rank ahead of sorted groups. Sorting then continues through all groups that may run.
        """
        count = 0
        while count < limit:
            group = self.next_group(may_start=may_start, is_round_robin=is_round_robin)
            if not (more := self.sort_group(group, limit - count)):
                break
            count += more
        return count

    def sort_group(self, group: Group[T], limit: int) -> int:
        """Sort up to ``limit`` tasks of a group into the queue's order, and return how many."""
        if self._views:
            self._save_for_views(group)
        count = group.ready.sort_some(limit)
        if count:
            self._reposition(group)
        return count

    def index_batches(self, size: int, unnamed_size: int, wait_ms: int) -> None:
        """Rebuild the index of when each group's batch is due. If the batch ``size`` is 0, remove the index.

        Rebuilding takes time in proportion to the number of groups.
        """
        self._due_groups = _DueGroups(size, unnamed_size, wait_ms, self._groups) if size else None

    def batch_due_ms(self) -> int | None:
        """Return the earliest time at which a claimable group has a due batch, or None if no group is claimable."""
        index = self._current_due_groups()
        return 0 if index.due else index.filling.next_ms()

    def next_due_group(self, now_ms: int, *, is_round_robin: bool) -> Group[T]:
        """Return the group from which the next batch is taken; there must be one. ``now_ms`` is the log time."""
        index = self._current_due_groups()
        for name in index.filling.take_due(now_ms, maxsize):
            index.add_due(name, self._groups[name].turn)
        firsts = [self._groups[due.first()[1]] for due in index.due.values()]
        return _first_of(firsts, is_round_robin)

    def _current_due_groups(self) -> _DueGroups:
        index = self._due_groups
        assert index is not None
        for name in index.changed:
            index.remove(name)
            group = self._groups.get(name)
            if group is None or not group.is_scheduled:
                continue
            if self._claimable_count(group.recorded_load):
                ready = group.ready
                size = index.size if name else index.unnamed_size
                index.filling.put(name, due_ms(ready, len(ready), size, index.wait_ms))
        index.changed = {}
        return index

    def drop_ranks(self) -> None:
        """Sort the groups again without their tasks' priorities, because the order is no longer ``priority``."""
        for key, ranked in list(self._run_queues.items()):
            run_queue = self._run_queues[key] = SortedList[Group[T]](_by_turn)
            for group in sorted(ranked, key=_by_seq):
                group.turn = (UNRANKED, *group.turn[1:])
                run_queue.add(group)

    def add_held(self, name: str, delta: int, busy: int) -> None:
        """Add ``delta`` to a group's count of held tasks, and ``busy`` to its count of occupied workers.

        Held tasks are claimed tasks and started workflows. Both arguments may be negative.
        """
        group = self.group_for(name)
        group.held += delta
        group.busy += busy
        if name in self._twins:
            self._reposition(self._twins[name])
        self._reposition(group)

    def charge(self, task: T, run_ms: int, now_ms: int) -> None:
        """Charge a task's group for ``run_ms`` of worker time, if other groups compete for workers.

        The caller must then call ``add_held``, which moves the group to its new position.

        The more groups compete, the longer the charged group must wait (``tables/claim_order/shares``). So take care
        not to overcount the competing groups (``rivals``):

        - Leave out groups that cannot run, because of a limit or a lower priority.
        - Do not count both a group and its twin, the second group that holds its started workflows. Count groups and
          twins separately, and use the larger count.
        """
        group = self._groups[task.shared.group]
        rank = -task.shared.priority if self._order.name == PRIORITY else UNRANKED
        counts = [0, 0]  # the numbers of competing groups and of competing twins
        for (held, is_retrying, own_limit, busy), run_queue in self._run_queues.items():
            if busy or self._claimable_count((1, held, is_retrying, own_limit)):
                counts[held == _TWIN] += run_queue.count_below((rank + 1,))
        for own in (group, self._twins.get(group.name)):
            if own is not None and own.is_scheduled and own.turn[0] <= rank:
                counts[own.is_twin] -= 1
        if rivals := max(counts):
            if self._views:
                self._save_for_views(group)
            group.mark = self.shares.charge(group.mark, run_ms, rivals, now_ms)

    def charge_cost(self, task: T, cost_ms: int, now_ms: int) -> None:
        """Like ``charge``, for the time that a budget needs for a task's cost. This also moves the group."""
        if len(self._groups) > 1:
            self.charge(task, cost_ms, now_ms)
            self.add_held(task.shared.group, 0, 0)

    def set_mark(self, name: str, mark: int) -> None:
        """Set the mark (the virtual time in fair queueing) of an existing group."""
        if self._groups[name].mark != mark:
            self._save_for_views(self._groups[name])
            self._groups[name].mark = mark
            for group in self._with_twin(name):
                self._reposition(group)

    def saved_shares(self) -> SavedShares | None:
        """Return the fair-queueing state for a snapshot, or None if it still has its initial values."""
        groups = self._groups.values()
        if not (self.shares.level or any(map(attrgetter("spare_turns"), groups))):
            return None
        marks = _MarksView(self._groups)
        self._add_view(marks)
        return self.shares.saved(marks)

    def _is_waiting(self, group: Group[T]) -> bool:
        """Return whether the group or its twin (the group that holds its woken workflows) is in a run queue."""
        return group.is_scheduled or self._twins.get(group.name, group).is_scheduled

    def add_retrying(self, name: str, delta: int) -> None:
        """Add ``delta``, which may be negative, to a group's number of tasks that wait for a retry."""
        group = self.group_for(name)
        group.retrying += delta
        self._reposition(group)

    def set_throttled(self, name: str, is_throttled: bool) -> None:
        """Set whether a group is throttled. The tasks of a throttled group cannot be claimed."""
        if is_throttled == (name in self._throttled):
            return
        if is_throttled:
            self._throttled.add(name)
        else:
            self._throttled.remove(name)
        # Do not create a missing group, or the nodes' states could diverge. For a group without tasks, a node restored
        # from a snapshot may lack the name in ``_throttled``, so only some nodes may get past the early return above.
        # Only those nodes would create the group, which changes the fair-queueing state (``shares.recall``).
        self.recheck(name)

    def recheck(self, name: str) -> None:
        """Move a group, if it exists, because it has become throttled or blocked, or no longer is."""
        if (group := self._groups.get(name)) is not None:
            group.held_back_at = self._clock.now_ms
            self._reposition(group)

    def set_blocked(self, blocked: Collection[str]) -> None:
        """Hold back the groups in the set of a shared limit, which calls ``recheck`` whenever it changes that set."""
        changed = {*self._blocked, *blocked}
        self._blocked = blocked
        for name in sorted(changed & self._groups.keys()):
            self.recheck(name)

    def busy_names(self) -> list[str]:
        """Return the names of the groups that occupy workers."""
        return [name for name, group in self._groups.items() if group.busy]

    def busy_in(self, name: str) -> int:
        """Return how many workers a group occupies."""
        return self._groups[name].busy if name in self._groups else 0

    def set_paused(self, name: str, is_paused: bool) -> None:
        """Set whether a group is paused or snoozed. If so, none of its tasks can be claimed, even started workflows."""
        if is_paused == (name in self._paused):
            return
        if is_paused:
            self._paused.add(name)
        else:
            self._paused.remove(name)
        for group in self._with_twin(name):
            group.held_back_at = self._clock.now_ms
            self._reposition(group)

    def free_slots(self, name: str) -> int:
        """Return how many more tasks of a group can be claimed before the group reaches its concurrency limit."""
        group = self._groups.get(name)
        own_limit = 0 if self._is_strict else self._own_limit(name)
        return (own_limit or self._max_held) - (0 if group is None else group.held)

    def _own_limit(self, name: str) -> int:
        plan = self._plans.get(name)
        return 0 if plan is None else plan.max_running or 0

    def set_plans(self, plans: dict[str, Plan], changed: str) -> None:
        """Replace the custom limits of individual groups. ``plans`` maps a group's name to its limits.

        Of the existing groups, only the group named ``changed`` may have different limits than before.
        """
        self._plans = plans
        if (group := self._groups.get(changed)) is not None:
            group.own_limit = self._own_limit(changed)
            self._reposition(group)

    def set_limits(self, max_held: int, is_strict: bool) -> None:
        """Set the per-group concurrency limit and the strict flag, and recount the claimable tasks."""
        if max_held != self._max_held or is_strict != self._is_strict:
            self._max_held = max_held
            self._is_strict = is_strict
            self.claimable_total = 0
            for load, group_count in self._group_count_by_load.items():
                self.claimable_total += group_count * self._claimable_count(load)

    def _claimable_count(self, load: _Load) -> int:
        """Return how many tasks can be claimed from an unthrottled group that has the task counts in ``load``."""
        ready, held, is_retrying, own_limit = load
        free_slots = (own_limit if own_limit and not self._is_strict else self._max_held) - held
        if held == _TWIN:
            return ready
        if free_slots <= 0 or (is_retrying and self._is_strict):
            return 0
        # Avoid ``min``, which is slower: this line runs eight times for each task (``scripts/bench progress``).
        return ready if ready < free_slots else free_slots  # noqa: FURB136

    def group_for(self, name: str) -> Group[T]:
        """Return a group, creating it if needed."""
        group = self._groups.get(name)
        if group is None:
            group = self._groups[name] = Group(name, ReadyTasks(self._order))
            group.own_limit = self._own_limit(name)
            group.mark = self.shares.recall(name)
            self._overhead.size_bytes += GROUP_BYTES
        return group

    def _group_of(self, task: T) -> Group[T]:
        """Return the group that holds a ready task, creating the group if needed.

        For a started workflow, that is the twin: a separate group of the same name. The caller may change the group's
        ready list, because this method has preserved the old list for any snapshot in progress.
        """
        name = task.shared.group
        if not task.shared.started:
            group = self.group_for(name)
        elif name in self._twins:
            group = self._twins[name]
        else:
            group = self._twins[name] = Group(name, ReadyTasks(self._order), is_twin=True)
            self._overhead.size_bytes += GROUP_BYTES
        if self._views:
            self._save_for_views(group)
        return group

    def _reposition(self, group: Group[T], *, is_taken: bool = False) -> None:
        """Move a group that has changed to its position in the correct run queue, and update the totals.

        The group moves to the back if it has just been served (``is_taken``), was in no run queue, or has just dropped
        below its concurrency limit. In the last case, its old sequence number would let it overtake the groups that
        have been waiting for a worker.
        """
        if self._due_groups is not None:
            self._due_groups.changed[group.name] = None
        ready = len(group.ready)
        is_throttled = group.name in self._throttled or group.name in self._blocked
        if ready == 0 or (is_throttled and not group.is_twin) or group.name in self._paused:
            self._unschedule(group)
            return
        held = group.held
        is_retrying = group.retrying > 0
        own_limit = group.own_limit
        before, after = group.recorded_load, (ready, held, is_retrying, own_limit)
        seq = group.turn[3]
        owner = self._groups[group.name] if group.is_twin else group
        if not group.is_scheduled and not self._is_waiting(owner):
            if self._views:
                self._save_for_views(owner)
            owner.mark = max(owner.mark, self.shares.level)
        was_claimable = group.is_scheduled and self._add_to_totals(before, -1) > 0
        is_claimable = self._add_to_totals(after, 1) > 0
        if is_taken or not group.is_scheduled or (is_claimable and not was_claimable):
            self._last_seq = seq = self._last_seq + 1
            self._scheduled.pop(group, None)
            self._scheduled[group] = None
            if not was_claimable and group.is_scheduled:
                group.held_back_at = self._clock.now_ms
        # Simplify ``own_limit`` before it goes into ``key``, so that groups with different limits can share a run
        # queue. All that matters is whether the group is below its limit: use ``held + 1`` if it is, and ``held`` if
        # not.
        if own_limit:
            own_limit = held + 1 if held < own_limit else held
        turn = (group.ready.rank(), owner.busy, owner.mark, seq)
        key = (held, is_retrying, own_limit, owner.busy)
        if not group.is_scheduled or turn != group.turn or key != group.queued_in:
            self._dequeue(group)
            group.is_scheduled = True
            group.turn = turn
            group.queued_in = key
            run_queue = self._run_queues.get(key)
            if run_queue is None:
                run_queue = self._run_queues[key] = SortedList(_by_turn)
            run_queue.add(group)
        group.recorded_load = after

    def _unschedule(self, group: Group[T]) -> None:
        """Take a group out of its run queue and the totals, and forget the group if it has no tasks left."""
        if group.is_scheduled:
            self._add_to_totals(group.recorded_load, -1)
            del self._scheduled[group]
        self._dequeue(group)
        if len(group.ready) == 0 and group.held <= 0 and group.retrying == 0:
            del (self._twins if group.is_twin else self._groups)[group.name]
            self._overhead.size_bytes -= GROUP_BYTES
            self.shares.remember(group.name, group.mark)

    def _dequeue(self, group: Group[T]) -> None:
        """Take a group out of its run queue, if it is in one."""
        if not group.is_scheduled:
            return
        key = group.queued_in
        run_queue = self._run_queues[key]
        if run_queue.first() is group:
            run_queue.take_first()
        else:
            run_queue.remove(group)
        if not run_queue.size:
            del self._run_queues[key]
        group.is_scheduled = False

    def _add_to_totals(self, load: _Load, sign: int) -> int:
        """Add one group's task counts, ``load``, to the totals. With a ``sign`` of -1, subtract them.

        Return how many of the group's tasks are claimable.
        """
        claimable = self._claimable_count(load)
        self.claimable_total += sign * claimable
        if load[1] == _TWIN:
            self.woken_total += sign * claimable
        group_count = self._group_count_by_load.get(load, 0) + sign
        if group_count:
            self._group_count_by_load[load] = group_count
        else:
            del self._group_count_by_load[load]
        return claimable
