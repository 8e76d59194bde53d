"""List the tasks of a queue, or those that wait for a task, page by page.

Pages follow the order of insertion, but the state machine keeps no list in that order. So for the first page of a long
queue, this module builds such a list (``_CachedListing``) over several event loop iterations, and caches it. Later
pages use the cached list, so their cost does not depend on the queue's length. A task that stays in the queue is on
exactly one page, even if it is changed meanwhile. The exception is a task that a change makes wait for another: it and
its followers get new insertion numbers (``Task.seq``), as if they were deleted and inserted again. So do
the tasks of a prefix that moves to another shard, where the listing starts again.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple, TypeAlias

from raftq.wire.names import prefix_of
from raftq_cluster.backends.api import BackendError, ReadRequest, TaskPage, TaskRows
from raftq_cluster.core.handlers.fencing import moving
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Docs, Groups, QueueSettings, Tasks
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.task_lists import DELETED

TASKS_PER_STEP: Final = 20_000  # tasks examined per event loop iteration: a few ms of work
MAX_CACHED_LISTINGS: Final = 8  # how many listings are cached at a time
CACHE_LIFETIME_S: Final = 60.0  # lifetime of a cached listing, which keeps deleted tasks in memory
_seq: Final = attrgetter("seq")

_Listing: TypeAlias = tuple[str, str]  # the queue's name, and the id of the awaited task or ""


class _Cursor(NamedTuple):
    """Where a listing continues. Clients get it as text, such as "1500-42". All fields are 0 for the first page."""

    last_seq: int = 0  # insertion number of the last task that earlier pages have examined
    start_index: int = 0  # the log index at which the listing began
    moves: int = 0  # how many moves of the prefix had ended then

    @classmethod
    def parse(cls, text: str) -> "_Cursor":
        """Parse a cursor that ``TasksRequest`` has validated. Text without a leading number means the first page."""
        numbers = text.split("-")
        return cls(*map(int, numbers)) if numbers[0].isdecimal() else cls()

    def __str__(self) -> str:
        return f"{self.last_seq}-{self.start_index}" + (f"-{self.moves}" if self.moves else "")


class _Run(NamedTuple):
    """Some tasks of a listing, sorted by insertion."""

    tasks: Sequence[Task]
    # A copy of their insertion numbers, which stays sorted if a task gets a new one.
    seqs: Sequence[int]


def _sorted_run(tasks: list[Task]) -> _Run:
    tasks.sort(key=_seq)
    return _Run(tasks, list(map(_seq, tasks)))


class _CachedListing(NamedTuple):
    """The tasks of a listing at one log index."""

    machine: Machine
    as_of: int  # the log index
    runs: Sequence[_Run]

    def is_current(self, machine: Machine, start_index: int) -> bool:
        """Return whether this has the tasks of ``machine`` for a listing that began at ``start_index``."""
        return self.machine is machine and self.as_of >= start_index


class TaskPages:
    """Runs queries on a state machine, including those for pages."""

    def __init__(self) -> None:
        self._cache: dict[_Listing, _CachedListing] = {}
        self._timers: dict[_Listing, asyncio.TimerHandle] = {}  # each evicts one cached listing

    async def answer(self, machine: Machine, request: ReadRequest, now_ms: int) -> Any:
        """Run a query or a page request from the current state.

        Raises:
            BackendError: ``unavailable``: the queue or namespace has moved to another shard.
        """
        name = _name_in(machine, request)
        if isinstance(request, TaskPage):
            moves = machine.prefixes.get(prefix_of(name)).epoch // 2
            value = await self._page(machine, request, moves)
        else:
            value = await _run_in_steps(machine.query_in_steps(request, now_ms))
        # Checked last, because entries are applied during a long query.
        if machine.prefixes.is_away(name):
            raise BackendError(*moving(name)[:2])
        return value

    async def _page(self, machine: Machine, request: TaskPage, moves: int) -> TaskRows:
        cursor = _Cursor.parse(request.cursor)
        if cursor.moves != moves:
            cursor = _Cursor(moves=moves)
        listing = (request.query.queue, request.after)
        cached = self._cache.get(listing)
        is_first_page = cursor.last_seq == 0
        if is_first_page or cached is None or not cached.is_current(machine, cursor.start_index):
            cached = await _build_listing(machine, *listing)
            # A shorter listing is quickly built again.
            if sum(len(run.tasks) for run in cached.runs) > TASKS_PER_STEP:
                self._add_to_cache(listing, cached)
        if not cursor.start_index:
            cursor = cursor._replace(start_index=cached.as_of)
        return _next_page(request, cached, cursor)

    def _add_to_cache(self, listing: _Listing, cached: _CachedListing) -> None:
        self._evict(listing)
        if len(self._cache) == MAX_CACHED_LISTINGS:
            self._evict(next(iter(self._cache)))
        self._cache[listing] = cached
        loop = asyncio.get_running_loop()
        self._timers[listing] = loop.call_later(CACHE_LIFETIME_S, self._evict, listing)

    def _evict(self, listing: _Listing) -> None:
        if listing in self._cache:
            del self._cache[listing]
            self._timers.pop(listing).cancel()


def _name_in(machine: Machine, request: ReadRequest) -> str:
    """Return the queue or namespace that a request reads, or "" if it is not limited to one."""
    if isinstance(request, TaskPage):
        awaited = machine.tasks.get(request.after)
        return request.query.queue or ("" if awaited is None else awaited.queue.name)
    if isinstance(request, Tasks | Groups | QueueSettings):
        return request.queue
    return request.namespace if isinstance(request, Docs) else ""


async def _run_in_steps(steps: Generator[None, None, Any]) -> Any:
    """Run a generator with one step per event loop iteration, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            return stop.value
        await asyncio.sleep(0)


async def _build_listing(machine: Machine, name: str, awaited_id: str) -> _CachedListing:
    """Collect the tasks that wait for ``awaited_id``, or else those of the queue ``name``, in insertion order."""
    if awaited_id:
        followers = list(machine.links.dependents.get(awaited_id, {}).values())
        return _CachedListing(machine, machine.index, [_sorted_run(followers)])
    index, queue = machine.index, machine.queues.get(name)
    if queue is None:
        return _CachedListing(machine, index, ())
    if queue.size <= TASKS_PER_STEP:
        return _CachedListing(machine, index, [_sorted_run([*queue.ready, *queue.waiting])])
    # Capture the tasks as they are now, because the queue can change between iterations. A view does so without
    # copying; its None items are skipped. With groups, copying all tasks is cheaper than a view of every group.
    members = (
        chain(queue.ready.marked_view(), queue.waiting.view())
        if queue.groups is None
        else iter(list(machine.tasks.values()))
    )
    runs = []
    while batch := list(islice(members, TASKS_PER_STEP)):
        run = [task for task in batch if task is not None and task.queue.name == name]
        runs.append(_sorted_run(run))
        await asyncio.sleep(0)
    return _CachedListing(machine, index, runs)


def _next_page(page: TaskPage, cached: _CachedListing, cursor: _Cursor) -> TaskRows:
    """Return the next page of tasks that still exist and match. Examine at most ``TASKS_PER_STEP`` tasks."""
    query = page.query
    rows: list[TaskRow] = []
    tasks = merge(*[_tasks_after(run, cursor.last_seq) for run in cached.runs], key=itemgetter(0))
    for examined, (seq, task) in enumerate(tasks, 1):
        if _matches(task, page):
            rows.append(task.row()._replace(value=b"") if query.omit_values else task.row())
        if len(rows) == query.limit or examined == TASKS_PER_STEP:
            return TaskRows(rows, next=str(cursor._replace(last_seq=seq)))
    return TaskRows(rows, next="")


def _tasks_after(run: _Run, last_seq: int) -> Iterator[tuple[int, Task]]:
    rest = range(bisect_right(run.seqs, last_seq), len(run.seqs))
    return zip(map(run.seqs.__getitem__, rest), map(run.tasks.__getitem__, rest), strict=True)


def _matches(task: Task, page: TaskPage) -> bool:
    query = page.query
    return (
        task.pos != DELETED
        and query.queue in {"", task.queue.name}
        and (not query.state or task.is_in_state(query.state))
        and (not query.claimant or (task.is_held() and task.work.claimant == query.claimant))
        and (not page.after or page.after in (task.shared.after or ()))
    )
