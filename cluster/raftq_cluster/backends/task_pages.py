"""List the tasks of a queue, or those that wait for a task, page by page.

Pages follow the order of insertion, but the state machine keeps no list in that order. So for the first page of a long
queue, this module builds such a list (``_CachedListing``) over several event loop iterations, and caches it. Later pages use
the cached list, so their cost does not depend on the queue's length. A task that stays in the queue is on exactly one
page, even if it is changed meanwhile.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Generator, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, NamedTuple, TypeAlias

from raftq_cluster.backends.api import Question, TaskPage, TaskRows
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.tables.queue import Task
from raftq_cluster.core.tables.task_lists import DELETED

TASKS_PER_STEP: Final = 20_000  # tasks examined per event loop iteration: a few ms of work
CACHED_LISTINGS_MAX: Final = 8  # how many listings are cached at a time
CACHE_LIFETIME_S: Final = 60.0  # lifetime of a cached listing, which keeps deleted tasks in memory
_seq: Final = attrgetter("seq")

_Listing: TypeAlias = tuple[str, str]  # queue name, and ``TaskPage.after``


class _CachedListing(NamedTuple):
    """The tasks of a listing at one log index, in runs that are sorted by insertion."""

    machine: Machine
    as_of: int
    runs: Sequence[Sequence[Task]]

    def is_current(self, machine: Machine, start_index: int) -> bool:
        """Return whether this has the tasks of ``machine`` for a listing that began at ``start_index``."""
        return self.machine is machine and self.as_of >= start_index


class TaskPages:
    """Answers queries of a state machine, including those for pages."""

    def __init__(self) -> None:
        self._cache: dict[_Listing, _CachedListing] = {}

    async def answer(self, machine: Machine, question: Question, now_ms: int) -> Any:
        """Answer a query or a page request from the current state."""
        if not isinstance(question, TaskPage):
            return await _run_in_steps(machine.query_in_steps(question, now_ms))
        after_seq, start_index = _parse_cursor(question.cursor)
        listing = (question.query.queue, question.after)
        cached = self._cache.get(listing)
        is_first_page = after_seq == 0
        if is_first_page or cached is None or not cached.is_current(machine, start_index):
            cached = await _build_listing(machine, *listing)
            if sum(map(len, cached.runs)) > TASKS_PER_STEP:
                self._add_to_cache(listing, cached)
        return _next_page(question, cached, after_seq, start_index or cached.as_of)

    def _add_to_cache(self, listing: _Listing, cached: _CachedListing) -> None:
        self._cache.pop(listing, None)
        if len(self._cache) == CACHED_LISTINGS_MAX:
            del self._cache[next(iter(self._cache))]
        self._cache[listing] = cached
        asyncio.get_running_loop().call_later(CACHE_LIFETIME_S, self._evict, listing, cached)

    def _evict(self, listing: _Listing, cached: _CachedListing) -> None:
        if self._cache.get(listing) is cached:
            del self._cache[listing]


async def _run_in_steps(steps: Generator[None, None, Any]) -> Any:
    """Run a generator with one step per event loop iteration, and return its result."""
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            return stop.value
        await asyncio.sleep(0)


def _parse_cursor(cursor: str) -> tuple[int, int]:
    """Parse a cursor: the insertion number after which the page begins, and the log index when the listing began."""
    after_seq, _, start_index = cursor.partition("-")
    return (int(after_seq), int(start_index or 0)) if after_seq.isdecimal() else (0, 0)


async def _build_listing(machine: Machine, name: str, after: str) -> _CachedListing:
    """Collect the tasks of the queue ``name``, or the followers of the task ``after``, in insertion order."""
    if after:
        followers = list(machine.links.followers.get(after, {}).values())
        return _CachedListing(machine, machine.index, [followers])
    index, queue = machine.index, machine.queues.get(name)
    if queue is None:
        return _CachedListing(machine, index, ())
    if queue.size <= TASKS_PER_STEP:
        return _CachedListing(machine, index, [sorted([*queue.ready, *queue.waiting], key=_seq)])
    # Capture the tasks as they are now, because the queue can change between iterations. For a queue with groups,
    # copying all tasks is cheaper than capturing the list of every group.
    members = (
        chain(queue.ready.marked_view(), queue.waiting.view())
        if queue.groups is None
        else iter(list(machine.tasks.values()))
    )
    runs = []
    while batch := list(islice(members, TASKS_PER_STEP)):
        run = [task for task in batch if task is not None and task.queue.name == name]
        runs.append(sorted(run, key=_seq))
        await asyncio.sleep(0)
    return _CachedListing(machine, index, runs)


def _next_page(
    page: TaskPage, cached: _CachedListing, after_seq: int, start_index: int
) -> TaskRows:
    """Return the next page of tasks that still exist and match. Examine at most ``TASKS_PER_STEP`` tasks."""
    query = page.query
    rows: list[TaskRow] = []
    scanned, last_seq = 0, after_seq
    tasks = merge(*[_tasks_after(run, after_seq) for run in cached.runs], key=_seq)
    for task in islice(tasks, TASKS_PER_STEP):
        scanned += 1
        last_seq = task.seq
        if _matches(task, page):
            rows.append(task.row()._replace(value=b"") if query.omit_values else task.row())
            if len(rows) == query.limit:
                break
    is_last = scanned < TASKS_PER_STEP and len(rows) < query.limit
    return TaskRows(rows, "" if is_last else f"{last_seq}-{start_index}")


def _tasks_after(run: Sequence[Task], after_seq: int) -> Iterator[Task]:
    return map(run.__getitem__, range(bisect_right(run, after_seq, key=_seq), len(run)))


def _matches(task: Task, page: TaskPage) -> bool:
    query = page.query
    return (
        task.pos != DELETED
        and query.queue in {"", task.queue.name}
        and query.state in {"", task.state()}
        and (not query.claimant or (task.is_held() and task.work.claimant == query.claimant))
        and (not page.after or page.after in (task.traits.after or ()))
    )
