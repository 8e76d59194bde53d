"""List and count jobs by function and state.

A listing scans the tasks of one queue after another. It may make several passes over the queues, each for a set of job
states. Its cursor has the form ``TIME:PASS:POSITION:QUEUE``. The last three fields say where the next page begins.

``TIME`` is the first page's time filter, which all later pages reuse. That filter is ``since`` when jobs are listed,
and ``before`` when they are cancelled or requeued.

Every page looks up its queues, from the cursor on, because queues can appear and disappear.
"""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from itertools import chain
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import jobs as api
from raftq.wire.names import is_topic, names_topics, queues_of, role_of, work_queue_of
from raftq.wire.queues import Queue, QueuesRequest
from raftq_cluster.apis.jobs.queue_walk import QueueWalk, at_path
from raftq_cluster.apis.kinds import Call
from raftq_cluster.backends.api import FIRST_PAGE
from raftq_cluster.backends.task_filter import TaskFilter
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.core.tables.task_state import is_dead_lettered
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.names import check_queue
from raftq_cluster.service.protocol.jobs import data_bytes
from raftq_cluster.service.protocol.long_replies import convert_rows
from raftq_cluster.service.refusals import Refusal, refusal_of

States: TypeAlias = Sequence[wire.JobState]

MAX_QUEUES: Final = wire.MAX_LISTED_NAMES  # the most queues that a path may select
MAX_PAGES: Final = 20  # the most pages of tasks that one request reads
# Once the values in a reply reach this size, no further page of tasks is read.
_ENOUGH_BYTES: Final = 2**20
_MAX_EXACT_NAMES: Final = 1_000  # in one request for queues

ACTIVE: Final[States] = ("waiting", "scheduled", "retrying", "blocked", "running", "suspended")
_ALL_STATES: Final[States] = (*ACTIVE, "failed", "finished", "cancelled")
# Maps a job's state to the corresponding state filter of a ``tasks`` request.
_TASK_STATES: Final[dict[str, wire.TaskState]] = {
    "waiting": "ready",
    "scheduled": "scheduled",
    "retrying": "retrying",
    "blocked": "blocked",
    "running": "claimed",
    "suspended": "suspended",
}


class Cursor(NamedTuple):
    """Where a listing continues."""

    time: int = 0
    pass_number: int = 0
    position: str = FIRST_PAGE
    queue: str = ""

    @classmethod
    def parse(cls, text: str) -> "Cursor":
        """Parse a cursor of the form ``TIME:PASS:POSITION:QUEUE``. The text must already have been validated."""
        time, pass_number, position, queue = text.split(":", 3)
        return cls(int(time), int(pass_number), position, queue)

    def __str__(self) -> str:
        return ":".join(map(str, self))


class _Scan(NamedTuple):
    pass_number: int
    queue: str
    states: States  # the requested states that tasks in this queue can have


def filter_of(document: wire.TaskFilter) -> TaskFilter:
    """Convert a request's filter fields to the backend's ``TaskFilter``. Only listings have a text and a header."""
    wanted = TaskFilter(**document.filters())
    if isinstance(document, wire.TasksRequest | api.JobsRequest):
        return wanted._replace(text=document.text or "", header=document.header or "")
    return wanted


class Listing:
    """Reads the jobs that a filter selects, with the client's permissions.

    With ``spares_topics``, a path selects messages only if it names topics.
    """

    def __init__(
        self,
        call: Call,
        client: ServiceApi,
        selection: api.JobFilter,
        *,
        spares_topics: bool = False,
    ) -> None:
        self._skips_topics = spares_topics and not names_topics(
            selection.queue or selection.path or ""
        )
        self._filter = filter_of(selection)
        self._call = call
        self._client = client
        self._selection = selection
        self.index = client.status().index
        self.claimed_dead_letters = 0
        """How many of the dead letters read so far are "running" instead of "failed", because a client holds them."""

    async def _ask(self, verb: str, document: wire.Document) -> Any:
        self.index, reply = await self._call(self._client, verb, document)
        return reply

    async def page(
        self, passes: Sequence[States], cursor: Cursor, limit: int, *, with_values: bool = False
    ) -> tuple[list[wire.Task], Cursor | None]:
        """Return up to ``limit`` tasks, and the cursor of the next page if there is one.

        Args:
            passes: the wanted states, one set per pass. Each pass scans all queues before the next pass begins.
            cursor: where to begin.
            limit: the most tasks to return.
            with_values: whether to read their values too.

        Raises:
            Refusal: the filter is invalid, or a read has failed.
        """
        await self._check_selection()
        found: list[wire.Task] = []
        async with aclosing(self._scans(passes, cursor)) as scans:
            scan = await anext(scans, None)
            continues = scan and scan[:2] == (cursor.pass_number, cursor.queue)
            position = cursor.position if continues else FIRST_PAGE
            for _ in range(MAX_PAGES):
                if not scan or len(found) >= limit or sum(map(data_bytes, found)) >= _ENOUGH_BYTES:
                    break
                tasks, position = await self._read(
                    scan, position, limit - len(found), with_values=with_values
                )
                found += tasks
                if not position:
                    scan, position = await anext(scans, None), FIRST_PAGE
                elif any(self._filter) and not tasks:
                    # The search has used up one request's scanning budget without a match. Stop, and let the client
                    # continue from the cursor.
                    break
        return found, Cursor(cursor.time, scan.pass_number, position, scan.queue) if scan else None

    async def _read(
        self, scan: _Scan, position: str, limit: int, *, with_values: bool
    ) -> tuple[list[wire.Task], str]:
        request = wire.TasksRequest(
            queue=scan.queue,
            state=_TASK_STATES.get(scan.states[0], UNSET) if len(scan.states) == 1 else UNSET,
            cursor=position,
            limit=limit,
            omit_values=not with_values,
            **{name: value for name, value in self._filter._asdict().items() if value},
        )
        if isinstance(self._selection, api.JobsRequest):
            request.max_value_bytes = self._selection.max_value_bytes
        while True:
            try:
                page = await self._ask("tasks", request)
            except Refusal as refusal:
                if refusal.code != "too_large" or request.limit == 1:
                    raise
                request.limit //= 2
            else:
                if "failed" in scan.states:
                    self.claimed_dead_letters += sum(map(_is_claimed_dead_letter, page.tasks))
                return [task for task in page.tasks if task.state in scan.states], page.next or ""

    async def _scans(self, passes: Sequence[States], cursor: Cursor) -> AsyncGenerator[_Scan]:
        """Yield the queues to scan in each pass, from the cursor on, each with the job states to look for.

        Skip a queue if its counts show that it has no task in these states.
        """
        name, path = self._selection.queue, self._selection.path
        for number, states in list(enumerate(passes))[cursor.pass_number :]:
            start = cursor.queue if number == cursor.pass_number else ""
            query = at_path(path, start, MAX_PAGES + 1)
            if name:
                query = query._replace(names=tuple(queues_of(name)))
            walk = QueueWalk(self._client, query)
            async for queue in walk:
                if self._skips_topics and is_topic(work_queue_of(queue.name)):
                    continue
                present = _states_in(queue)
                wanted = [state for state in states if state in present]
                if wanted and (name or _is_listed(queue.name, path)):
                    if "waiting" in present:
                        # Before the tasks are read, a job can enter a state that the counts do not show.
                        wanted = [state for state in states if state in present or state in ACTIVE]
                    yield _Scan(number, queue.name, wanted)
            self.index = max(self.index, walk.index)

    async def _check_selection(self) -> None:
        if name := self._selection.queue:
            if self._selection.path:
                raise Refusal("invalid", "at most one of queue and path can be given", field="path")
            check_queue(name, "queue")
            if not await self._client.allows(permissions.READ, name):
                raise refusal_of(forbidden(permissions.READ, name))


def _is_listed(queue: str, path: str | UnsetType) -> bool:
    """Return whether a listing shows a queue. Only with a path, that can be a plain queue."""
    return role_of(queue) != "schedules" and bool(
        path or api.may_be_function(work_queue_of(queue) or queue)
    )


def _is_claimed_dead_letter(task: wire.Task) -> bool:
    return task.state == "running" and is_dead_lettered(role_of(task.queue), task.origin or "")


async def queues_under(
    call: Call, client: ServiceApi, path: str | UnsetType, *, with_plain: bool = False
) -> tuple[int, list[Queue]]:
    """Return the log index and the readable queues at or below a path, sorted by name.

    Without a path, return the queues of all functions, or all queues if ``with_plain`` is set.
    """
    index, reply = await call(client, "queues", _queues_at(path, limit=MAX_QUEUES))
    if reply.more:
        detail = f"there are more than {MAX_QUEUES:,} queues: give a longer path"
        raise Refusal("too_large", detail, field="path")
    if path or with_plain:
        return index, reply.queues
    return index, [
        queue for queue in reply.queues if api.may_be_function(queue.function or queue.name)
    ]


def _queues_at(path: str | UnsetType, *names: str, **fields: Any) -> QueuesRequest:
    patterns = paths.patterns_of(path)
    exact = [*patterns[:-1], *names]
    return QueuesRequest(
        exact=exact or UNSET, prefix=[pattern[:-1] for pattern in patterns[-1:]], **fields
    )


def _states_in(queue: QueueStats) -> States:
    """Return the states that the tasks of a queue may have, judging by its role and its counts."""
    role = role_of(queue.name)
    if role == "dead_letter":
        return ("failed",)
    if role == "done":
        # A workflow's failed child can be in the done queue too.
        return ("failed", "finished", "cancelled")
    states = [
        state
        for state in ACTIVE
        if state not in ("blocked", "retrying", "suspended") or getattr(queue, state)
    ]
    # A cancelled job stays claimed in this queue until its worker has stopped it.
    states += ["cancelled"] if queue.claimed else []
    # A dead-letter queue can have any name.
    return [*states, "failed"] if queue.may_have_failures else states


async def jobs(
    call: Call, client: ServiceApi, document: api.JobsRequest
) -> tuple[int, api.JobsReply]:
    """Return a page of the jobs that match a filter."""
    states = (document.state,) if document.state else _ALL_STATES
    cursor = Cursor.parse(document.cursor) if document.cursor else Cursor(document.since)
    # Keep the filter the same on all pages, because the backend restarts its search when the filter changes. A client
    # that converts a relative time such as "2 days ago" sends a new ``since`` value with each page. So use the first
    # page's value, which the cursor stores.
    listing = Listing(call, client, replace(document, since=cursor.time))
    tasks, following = await listing.page(
        [states], cursor, document.limit, with_values=not document.omit_values
    )
    return listing.index, api.JobsReply(tasks=tasks, next=str(following) if following else UNSET)


async def job_counts(
    call: Call, client: ServiceApi, document: api.JobCountsRequest
) -> tuple[int, api.JobCountsReply]:
    """Return the job counts of each function, combined from its work, dead-letter and done queues."""
    names = [name for function in document.exact or () for name in queues_of(function)]
    request = _queues_at(
        document.path,
        *names,
        sort=document.sort,
        limit=document.limit,
        consistency=document.consistency,
    )
    request.prefix += document.prefix
    index, reply = await call(client, "queues", request)
    functions: dict[str, api.JobCounts] = {}

    def add(queue: Queue) -> None:
        name = queue.function or queue.name
        counts = functions.setdefault(name, api.JobCounts(name=name))
        if queue.role == "done":
            counts.ended += queue.tasks
        elif queue.role == "dead_letter":
            counts.failed += queue.tasks
        else:
            counts.queue = queue
            counts.waiting = queue.ready
            counts.running = queue.claimed
            counts.retrying = queue.retrying
            counts.blocked = queue.blocked
            counts.suspended = queue.suspended
            counts.scheduled = queue.delayed - queue.retrying - queue.blocked - queue.suspended

    await convert_rows(reply.queues, add)
    if reply.more:
        await convert_rows(await _cut_siblings(call, client, request, reply.queues), add)
    by_name = [functions[name] for name in sorted(functions)]
    return index, api.JobCountsReply(functions=by_name, total=reply.total, more=reply.more)


async def _cut_siblings(
    call: Call, client: ServiceApi, request: QueuesRequest, listed: Sequence[Queue]
) -> list[Queue]:
    """Return the queues that ``request`` selects and its limit has left out, of the functions in ``listed``.

    Without them, a function whose dead-letter queue is beyond the limit would seem to have no failed jobs.
    """
    exact, prefixes = set(request.exact or ()), tuple(request.prefix)
    families = await convert_rows(listed, lambda queue: queues_of(queue.function or queue.name))
    unlisted = set(chain.from_iterable(families)) - {queue.name for queue in listed}
    selects_all = not (exact or prefixes)
    names = [name for name in unlisted if selects_all or name in exact or name.startswith(prefixes)]
    found: list[Queue] = []
    for start in range(0, len(names), _MAX_EXACT_NAMES):
        some = names[start : start + _MAX_EXACT_NAMES]
        by_name = QueuesRequest(exact=some, limit=len(some), consistency=request.consistency)
        found += (await call(client, "queues", by_name))[1].queues
    return found
