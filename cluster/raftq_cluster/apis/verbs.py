"""Define how each verb in ``raftq.wire.verbs`` is handled, and in which shards, for HTTP and the text protocol.

A verb is a kind of request, such as ``claim``. There are three types of verb:

- An ``OperationVerb`` has two functions. ``build`` turns the request into one operation, and ``render`` turns the
  operation's outcome into a reply. Both are synchronous, so that a server can submit many requests in one batch. The
  queues and ids in the operation determine its shard.
- A ``CompoundVerb`` is similar, but turns the request into several independent operations.
- An ``AsyncVerb`` has a coroutine function, ``run``, and a rule that selects the shards to run in (``shard_rules``).

The ``run`` functions in this module are named after their verbs. Most ``build`` functions are in ``requests``, and most
``render`` functions are in ``responses``. The packages ``jobs``, ``schedules`` and ``workflows`` have further handlers.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, TypeAlias

from msgspec import UNSET, UnsetType, convert

from raftq.wire import (
    diagnosis,
    docs,
    events,
    groups,
    history,
    membership,
    queue_settings,
    queues,
    task_logs,
    verification,
)
from raftq.wire import documents as wire
from raftq.wire.verbs import SPECS
from raftq.wire.workflows import WorkflowsRequest
from raftq_cluster.apis import schedules
from raftq_cluster.apis import shard_rules as rules
from raftq_cluster.apis.diagnostics.failure_causes import explain, failure_documents
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.apis.diagnostics.waiting_reasons import group_documents, reason_of
from raftq_cluster.apis.diagnostics.workflow_reports import (
    explain_cancellations,
    explain_children,
)
from raftq_cluster.apis.jobs import actions, bulk, listing, streams
from raftq_cluster.apis.jobs.rerun import rerun
from raftq_cluster.apis.shard_rules import LOCAL, Forward, Local
from raftq_cluster.apis.workflows import actions as workflow_actions
from raftq_cluster.apis.workflows import listing as workflow_listing
from raftq_cluster.apis.workflows import signals
from raftq_cluster.backends.api import (
    FIRST_PAGE,
    AddMember,
    BanMember,
    MemberChange,
    PromoteMember,
    RaiseFormat,
    ReadResult,
    RemoveMember,
    ReplaceMember,
    TaskPage,
    TransferLeadership,
)
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import content_bytes, headers_of
from raftq_cluster.core.operations import Claim, Operation
from raftq_cluster.core.outcomes import DocRow, LogsRead, Outcome, TaskRow
from raftq_cluster.core.queries import T
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.checks.names import check_group, check_id, check_namespace, check_queue
from raftq_cluster.service.checks.times import check_times, with_checked_times
from raftq_cluster.service.events.feed import Watch
from raftq_cluster.service.events.view import EventView, parse_cursor
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol import jobs, requests, responses
from raftq_cluster.service.protocol.large_values import build, has_large_values, render
from raftq_cluster.service.protocol.long_replies import (
    QUICK_BYTES,
    compute,
    convert_rows,
)
from raftq_cluster.service.protocol.requests import none_if_unset
from raftq_cluster.service.refusals import Refusal, over_limit

Result: TypeAlias = tuple[int, wire.Reply]

# The size of a page of a task's logs. It is small because decoding the records blocks the event loop.
MAX_LOG_PAGE_BYTES: Final = 256 * 1024


@dataclass(frozen=True, slots=True)
class _Verb:
    name: str
    request: type[wire.Document] = field(init=False)
    reply: type[wire.Reply] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "request", SPECS[self.name].request)
        object.__setattr__(self, "reply", SPECS[self.name].reply)

    def wait_ms(self, document: Any) -> int:
        """Return how long the request may wait for a task or an event; 0 if it does not wait."""
        return getattr(document, "wait_ms", 0)


@dataclass(frozen=True, slots=True)
class OperationVerb(_Verb):
    """A verb that becomes an operation in the log."""

    build: Callable[[ServiceApi, Any], Operation]
    """Turns the request into an operation. Raises ``Refusal`` with ``invalid`` or ``too_large``."""
    render: Callable[[int, Outcome], wire.Reply]
    """Turns the log index and the outcome into a reply. Raises ``Refusal`` if the outcome is not a success."""
    run_and_wait: Callable[[ServiceApi, Any], Awaitable[Result]] | None = None
    """Runs a request that applies its operation and then waits up to ``wait_ms``, such as a signal.

    It runs on the node that has received the request.
    """

    def is_operation(self, document: Any) -> bool:
        """Return whether a request can be handled with just ``build`` and ``render``.

        If not, as for a dry run, the request must be passed to :func:`call`.
        """
        return not (getattr(document, "dry_run", False) or (self.run_and_wait and document.wait_ms))


@dataclass(frozen=True, slots=True)
class CompoundVerb(_Verb):
    """A verb that becomes several operations, which are submitted together and succeed or fail independently."""

    build: Callable[[ServiceApi, Any], list[Operation]]
    render: Callable[[int, Sequence[Outcome]], wire.Reply]


@dataclass(frozen=True, slots=True)
class AsyncVerb(_Verb):
    """A kind of request that a coroutine handles, such as a read, a membership change or a series of other verbs."""

    run: Callable[[ServiceApi, Any], Awaitable[Result]]
    """Returns the log index and the reply, or raises ``Refusal``."""
    shards: Forward | Local


Verb: TypeAlias = OperationVerb | CompoundVerb | AsyncVerb


def is_forwarded(verb: Verb) -> bool:
    """Return whether requests of this verb can be forwarded to another shard.

    An ``AsyncVerb`` needs a ``Forward`` rule. Any other verb qualifies if it supports dry runs, because a dry run is
    forwarded like a read.
    """
    if isinstance(verb, AsyncVerb):
        return isinstance(verb.shards, Forward)
    return "dry_run" in verb.request.__struct_fields__


async def call(service: ServiceApi, verb: Verb, document: Any, *, is_large: bool = False) -> Result:
    """Execute a verb of any kind, and return the log index and the reply. Pass ``is_large`` for a large request.

    Raises:
        Refusal: the request was refused or has failed, or its outcome is unknown.
    """
    if isinstance(verb, CompoundVerb):
        index, outcomes = await service.run(
            await build(service, verb.build, document, is_large=is_large)
        )
        return index, await render(service, outcomes, partial(verb.render, index, outcomes))
    if isinstance(verb, OperationVerb) and verb.run_and_wait and verb.wait_ms(document):
        return await verb.run_and_wait(service, document)
    if isinstance(verb, AsyncVerb) or not verb.is_operation(document):
        if not verb.wait_ms(document):
            return await _query(service, verb, document)
        async with service.while_authorized():
            return await _query(service, verb, document)
    operation = await build(service, verb.build, document, is_large=is_large)
    wait_ms = verb.wait_ms(document)
    if wait_ms and isinstance(operation, Claim):
        index, outcome = await service.wait_claim(operation, wait_ms)
    else:
        index, (outcome,) = await service.run([operation])
    return index, await render(service, [outcome], partial(verb.render, index, outcome))


async def _query(service: ServiceApi, verb: Verb, document: Any) -> Result:
    # This call checks the client's token, and also refreshes the client's permissions. The permissions must be current,
    # because they are sent along if the request goes to another shard.
    service.check_token()
    check_group(getattr(document, "group", "") or "")
    check_times(service, document)
    if service.shards is not None:
        return await service.shards.ask(service, verb, document)
    run = verb.run if isinstance(verb, AsyncVerb) else _dry_run
    return await run(service, document)


async def _call_by_name(service: ServiceApi, name: str, document: wire.Document) -> Result:
    return await call(service, VERBS[name], document)


async def _dry_run(service: ServiceApi, document: wire.ModifyRequest) -> Result:
    # Take turns with other slow requests, because building a large modification blocks the event loop.
    await service.wait_for_slot()
    is_large = has_large_values(document)
    modify = await build(service, requests.modify_of, document, is_large=is_large)
    answer = await service.read(queries.DryRun(modify))
    return answer.index, responses.render_modify(answer.index, answer.value)


# --- queues and tasks -----------------------------------------------------------------------------


def _cut(rows: list[T], limit: int) -> tuple[list[T], bool | UnsetType]:
    """Cut the result of a query for ``limit + 1`` rows. Return the rows, and the field ``more`` of the reply."""
    return rows[:limit], len(rows) > limit or UNSET


async def _queues(service: ServiceApi, document: queues.QueuesRequest) -> Result:
    selection = tuple(document.prefix), tuple(document.exact or ()), document.limit + 1
    is_stale = document.consistency == "stale"
    total: queues.QueuesTotal | UnsetType = UNSET
    if document.sort == "tasks":
        largest = await service.read(queries.LargestQueues(*selection), stale=is_stale)
        totals, rows = largest.value
        answer, total = ReadResult(largest.index, rows), queues.QueuesTotal(**totals._asdict())
    else:
        answer = await service.read(queries.Queues(*selection), stale=is_stale)
    rows, more = _cut(answer.value, document.limit)
    items = await convert_rows(rows, responses.queue_document)
    return answer.index, queues.QueuesReply(queues=items, total=total, more=more)


async def _groups(service: ServiceApi, document: groups.GroupsRequest) -> Result:
    check_queue(document.queue)
    query = queries.Groups(
        document.queue, document.limit + 1, None if document.group is UNSET else document.group
    )
    answer = await service.read(query, stale=document.consistency == "stale")
    retrying = await service.read(query._replace(by_retrying=True), stale=True)
    found = {group.name: group for group in [*retrying.value, *answer.value]}.values()
    rows = [
        group
        for group in found
        if group.ready or group.running or group.retrying or group.pause or group.plan
    ]
    documents = await group_documents(service, document.queue, rows)
    shown = groups.top_groups(documents, document.limit)
    return answer.index, groups.GroupsReply(groups=shown, more=len(rows) > len(shown) or UNSET)


async def _tasks(service: ServiceApi, document: wire.TasksRequest) -> Result:
    if not (document.queue or document.id or document.after):
        raise Refusal("invalid", "queue, id or after must be given", field="queue")
    if document.after:
        check_id(document.after, "after")
        if document.id:
            raise Refusal("invalid", "at most one of id and after can be given", field="after")
    if document.key and (document.id or document.after or document.cursor):
        raise Refusal("invalid", "key cannot be combined with id, after or cursor", field="key")
    index, rows, cursor, more = await _read_listing(service, document)

    max_bytes = None if document.omit_values else document.max_value_bytes
    check_listing([row for row in rows if _shows_value(row, max_bytes)], service.limits)
    now_ms = await _now_ms(service)
    convert_row = partial(_listed_task, service.events(), now_ms=now_ms, max_bytes=max_bytes)
    tasks = await convert_rows(rows, convert_row)
    return index, wire.TasksReply(tasks=tasks, next=cursor or UNSET, more=more)


async def _read_listing(
    service: ServiceApi, document: wire.TasksRequest
) -> tuple[int, Sequence[TaskRow], str, bool | UnsetType]:
    """Return the log index, the tasks, the cursor of the next page ("" if there is none), and ``more``."""
    query = queries.Tasks(
        document.queue or "",
        document.claimant or "",
        tuple(document.id or ()),
        document.limit,
        document.omit_values,
        document.state or "",
        document.key or "",
        document.max_value_bytes,
    )
    is_stale = document.consistency == "stale"
    wanted = listing.filter_of(document, document.text)
    if any(wanted) and (document.id or document.key):
        raise Refusal("invalid", "a filter cannot be combined with id or key", field="id")
    if wanted.text:
        # A text search needs the complete values, so rebuild the query without ``omit_values`` and ``max_value_bytes``.
        # Memory stays bounded, because the backend limits the size of a page.
        query = queries.Tasks(query.queue, query.claimant, (), query.limit, False, query.state)
    # Use a paged query if the request has a cursor, a filter or ``after``. Despite its name, ``after`` is not a cursor:
    # it is a task id, and selects the tasks that depend on that task.
    if (document.cursor or document.after or any(wanted)) and not document.id:
        page = TaskPage(query, document.cursor or FIRST_PAGE, document.after or "", wanted)
        paged = await service.read(page, stale=is_stale)
        rows, cursor = paged.value
        if wanted.text:
            # Apply the text filter again here. The backend does not search large values, so it returns their tasks
            # whether they match or not.
            size_bytes = sum(
                [len(row.value) + len(row.err) + len(headers_of(row.optional)) for row in rows]
            )
            rows = await compute(service, size_bytes, partial(list, filter(wanted.has_text, rows)))
        return paged.index, rows, cursor, UNSET
    limit = len(query.ids) or query.limit
    answer = await service.read(query._replace(limit=limit + 1), stale=is_stale)
    rows, more = _cut(answer.value, limit)
    return answer.index, rows, "", more


async def _now_ms(service: ServiceApi) -> int:
    return (await service.read(queries.Time(), stale=True)).value


def _shows_value(row: TaskRow, max_bytes: int | None) -> bool:
    return max_bytes is not None and len(row.value) + content_bytes(row.optional) <= max_bytes


def _listed_task(
    events: EventView, row: TaskRow, now_ms: int, *, max_bytes: int | None
) -> wire.Task:
    """Return a task with its value, or with a preview if the value exceeds ``max_bytes``.

    If ``max_bytes`` is None, the task has no value and no preview.
    """
    claimed_at = events.claimed_at(row.id) if row.claimant else 0
    with_value = _shows_value(row, max_bytes)
    task = responses.task_document(row, with_value=with_value, claimed_at=claimed_at, now_ms=now_ms)
    if max_bytes is not None and not with_value:
        responses.add_preview(task, row, max_bytes)
    return task


def check_listing(rows: Iterable[TaskRow | DocRow], limits: Limits) -> int:
    """Refuse a listing that is too large. Return the size of its values in bytes.

    Raises:
        Refusal: ``too_large`` if that size exceeds ``limits.max_listing_bytes``. The error names that limit.
    """
    size_bytes = 0
    for row in rows:
        size_bytes += len(row.value)
        if isinstance(row, TaskRow) and row.optional:
            size_bytes += content_bytes(row.optional)
    if size_bytes > limits.max_listing_bytes:
        what = f"the listed values have {size_bytes} bytes; ask for fewer, or omit_values"
        raise over_limit("too_large", what, "max_listing_bytes", limits.max_listing_bytes)
    return size_bytes


async def _task(service: ServiceApi, document: wire.TaskRequest) -> Result:
    check_id(document.id)
    query = _one_task(document.id, omit_values=False)._replace(
        max_value_bytes=document.max_value_bytes
    )
    # If ``while_in`` names a queue, the client waits for the task to leave that queue. It is then enough to wake up
    # when the task is claimed, retried, moved or deleted, which is what "state" selects.
    watch: Watch = "state" if document.while_in else "any_change"
    answer = await _long_poll(service, query, document, watch, partial(_is_newer, document))
    row = _only_row(answer, document.id)
    now_ms = await _now_ms(service)
    task = _listed_task(service.events(), row, now_ms, max_bytes=document.max_value_bytes)
    return answer.index, task


def _one_task(id_: str, *, omit_values: bool) -> queries.Tasks:
    return queries.Tasks(queue="", claimant="", ids=(id_,), limit=1, omit_values=omit_values)


def _only_row(answer: ReadResult[list[TaskRow]], id_: str) -> TaskRow:
    if not answer.value:
        raise Refusal("task_not_found", f"there is no task {id_}", index=answer.index)
    return answer.value[0]


async def _long_poll(
    service: ServiceApi,
    query: queries.Query[T],
    document: wire.TaskRequest | task_logs.LogsRequest | docs.DocsRequest,
    watch: Watch,
    is_wanted: Callable[[T], bool],
) -> ReadResult[T]:
    """Answer a query as soon as ``is_wanted`` accepts the result, or ``wait_ms`` is over."""
    wants_stale = is_stale = getattr(document, "consistency", "") == "stale"
    if not document.wait_ms:
        return await service.read(query, stale=is_stale)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + document.wait_ms / 1_000
    is_over = False
    if isinstance(document, docs.DocsRequest):
        ids = {f"{document.namespace} {id_}" for id_ in document.id or ()}
    else:
        ids = {document.id}
    while True:
        # Subscribe before the read, so that no change is missed between the read and the wait.
        change = service.next_change(ids, watch=watch)
        try:
            answer = await service.read(query, stale=is_stale)
            left_s = deadline - loop.time()
            if is_wanted(answer.value) or left_s <= 0 or is_over:
                return answer
            await wait_any({change}, left_s)
            # Record that the wait has timed out, instead of relying on ``left_s`` in the next iteration. With a
            # simulated clock in tests, the timer can fire just before the deadline.
            is_over = not change.done()
            # Choose the consistency of the next read. If an event ended the wait (``change.result()`` is True), this
            # node's state is newer than the last answer, so a local read is enough. Otherwise this node may have missed
            # events, so ask the leader.
            is_stale = wants_stale or (change.done() and change.result())
        finally:
            change.cancel()


def _is_newer(document: wire.TaskRequest, rows: Sequence[TaskRow]) -> bool:
    """Return True if the task is gone, or if it is both newer than ``newer_than`` and outside ``while_in``."""
    return not rows or (
        rows[0].version > document.newer_than and rows[0].queue != document.while_in
    )


def _has_news(query: queries.Logs, logs: LogsRead | None) -> bool:
    """Return whether a long poll for a task's logs should stop waiting.

    It stops if the task is gone or has ended. It also stops if the end of a requested log differs from the position
    that the client has sent, as when the log has new records.
    """
    if logs is None:
        return True
    pages = ((query.journal, logs.journal), (query.inbox, logs.inbox), (query.stream, logs.stream))
    return bool(logs.ended_as) or any(position not in (None, page.end) for position, page in pages)


async def _logs(service: ServiceApi, document: task_logs.LogsRequest) -> Result:
    check_id(document.id)
    journal = none_if_unset(document.journal)
    inbox = none_if_unset(document.inbox)
    query = queries.Logs(
        document.id, journal, inbox, MAX_LOG_PAGE_BYTES, none_if_unset(document.stream)
    )
    is_local = document.version is not UNSET and not document.wait_ms
    answer = await service.read(query, stale=True) if is_local else None
    if answer is None or answer.value is None or answer.value.version != document.version:
        answer = await _long_poll(service, query, document, "logs", partial(_has_news, query))
    if answer.value is None:
        raise Refusal("task_not_found", f"there is no task {document.id}", index=answer.index)
    chunks = [*answer.value.journal.chunks, *answer.value.inbox.chunks, *answer.value.stream.chunks]
    if sum(len(chunk.value) for chunk in chunks) > QUICK_BYTES:
        await service.wait_for_slot()
    return answer.index, await responses.logs_document(answer.value)


async def _job(service: ServiceApi, document: wire.JobRequest) -> Result:
    """Read a job through the verb ``task``, which finds its shard and checks the permission."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + document.wait_ms / 1_000
    request = wire.TaskRequest(id=document.id)
    while True:
        index, task = await call(service, VERBS["task"], request)
        assert isinstance(task, wire.Task)
        job = await compute(service, jobs.data_bytes(task), partial(jobs.job_document, task))
        left_ms = int((deadline - loop.time()) * 1_000)
        if job.state in jobs.ENDED_STATES or left_ms <= 0:
            return index, job
        request = wire.TaskRequest(id=document.id, newer_than=task.version, wait_ms=left_ms)


async def _workflows(service: ServiceApi, document: WorkflowsRequest) -> Result:
    index, reply = await workflow_actions.read(_call_by_name, service, document)
    await explain_cancellations(_call_by_name, service, reply)
    await explain_children(_call_by_name, service, reply)
    return index, reply


async def _reason(service: ServiceApi, document: diagnosis.ReasonRequest) -> Result:
    check_id(document.id)
    query = _one_task(document.id, omit_values=True)
    answer = await service.read(query, stale=document.consistency == "stale")
    now_ms = (await service.read(queries.Time(), stale=True)).value
    return answer.index, await reason_of(service, _only_row(answer, document.id), now_ms)


# --- docs -----------------------------------------------------------------------------------------


async def _docs(service: ServiceApi, document: docs.DocsRequest) -> Result:
    check_namespace(document.namespace)
    ids = document.id or ()
    if document.wait_ms and not 0 < len(ids) <= docs.MAX_AWAITED_DOCS:
        detail = f"to wait, give 1 to {docs.MAX_AWAITED_DOCS} ids"
        raise Refusal("invalid", detail, field="wait_ms")
    if len(document.known_version) not in (0, len(ids)):
        raise Refusal("invalid", "give one version for each id", field="known_version")
    known = dict(zip(ids, document.known_version, strict=False))

    def unknown(rows: list[DocRow]) -> list[DocRow]:
        return [row for row in rows if row.version != known.get(row.id)] if known else rows

    limit = len(ids) or document.limit
    query = queries.Docs(
        document.namespace,
        tuple(ids),
        none_if_unset(document.key),
        document.key_start,
        document.key_end,
        limit + 1,
        document.omit_values,
    )
    answer = await _long_poll(service, query, document, "logs", lambda rows: bool(unknown(rows)))
    rows, more = _cut(unknown(answer.value), limit)
    check_listing(rows, service.limits)
    with_value = not document.omit_values
    convert_row = partial(responses.doc_document, with_value=with_value)
    return answer.index, docs.DocsReply(docs=await convert_rows(rows, convert_row), more=more)


async def _namespaces(service: ServiceApi, document: docs.NamespacesRequest) -> Result:
    names = tuple(document.exact or ())
    query = queries.Namespaces(tuple(document.prefix), names, document.limit + 1)
    answer = await service.read(query, stale=document.consistency == "stale")
    rows, more = _cut(answer.value, document.limit)
    items = await convert_rows(rows, lambda row: docs.NamespaceCounts(**row._asdict()))
    return answer.index, docs.NamespacesReply(namespaces=items, more=more)


# --- events, statistics and problems --------------------------------------------------------------


async def _events(service: ServiceApi, document: events.EventsRequest) -> Result:
    reply = await service.events().read(document)
    index, _number = parse_cursor(reply.cursor)
    return index, reply


async def _task_events(service: ServiceApi, document: events.TaskEventsRequest) -> Result:
    check_id(document.id)
    view = service.events()
    return view.index, await view.task_events(document.id)


async def _series(service: ServiceApi, document: events.SeriesRequest) -> Result:
    view = service.events()
    return view.index, view.statistics().series(document.queue or "")


async def _durations(service: ServiceApi, document: events.DurationsRequest) -> Result:
    view = service.events()
    return view.index, view.statistics().durations(document)


async def _failures(service: ServiceApi, document: diagnosis.FailuresRequest) -> Result:
    patterns = tuple(paths.patterns_of(document.path))
    group = document.group or ""
    query = queries.Failures(patterns, document.limit + 1, retried=document.retried, group=group)
    answer = await service.read(query, stale=document.consistency == "stale")
    rows, more = _cut(answer.value, document.limit)
    items = failure_documents(service, rows, retried=document.retried)
    return answer.index, diagnosis.FailuresReply(failures=items, more=more)


async def _failure(service: ServiceApi, document: diagnosis.FailureRequest) -> Result:
    return await explain(service, document)


async def _problems(service: ServiceApi, document: diagnosis.ProblemsRequest) -> Result:
    index, problems = await find_problems(service, document.queue or ())
    return index, diagnosis.ProblemsReply(problems=problems)


async def _workers(service: ServiceApi, _document: diagnosis.WorkersRequest) -> Result:
    items = [
        convert({"node": node, **worker._asdict()}, diagnosis.Worker)
        for node, worker in service.workers()
    ]
    return service.cluster().index, diagnosis.WorkersReply(workers=items)


# --- the job history ------------------------------------------------------------------------------


async def _search_history(service: ServiceApi, document: history.SearchRequest) -> Result:
    reply = await service.history().search(document)
    return service.status().index, reply


async def _history_stats(service: ServiceApi, document: history.StatsRequest) -> Result:
    reply = await service.history().statistics(document)
    return service.status().index, reply


async def _delete_history(service: ServiceApi, document: history.DeleteRequest) -> Result:
    reply = await service.history().delete(document, service.new_id())
    return service.status().index, reply


# --- settings and the cluster ---------------------------------------------------------------------


async def _settings(service: ServiceApi, document: queue_settings.SettingsRequest) -> Result:
    answer = await service.read(queries.AllSettings(), stale=document.consistency == "stale")
    rows = list(map(responses.settings_document, answer.value))
    return answer.index, queue_settings.SettingsReply(settings=rows)


async def _time(service: ServiceApi, _document: wire.TimeRequest) -> Result:
    answer = await service.read(queries.Time())
    return answer.index, wire.TimeReply(now=answer.value)


async def _cluster(service: ServiceApi, _document: membership.ClusterRequest) -> Result:
    status = service.cluster()
    return status.index, responses.cluster_document(status, service.limits)


async def _verify(service: ServiceApi, document: verification.VerifyRequest) -> Result:
    result = await service.verify(document.entry)
    status = service.cluster()
    return status.index, responses.verification_document(result, status.shard)


async def _move_prefix(service: ServiceApi, document: membership.MovePrefixRequest) -> Result:
    return await service.move_prefix(document)


def _member_change_runner(
    change_of: Callable[[Any], MemberChange],
) -> Callable[..., Awaitable[Result]]:
    """Return a verb's ``run`` function that changes the members and replies with the new status of the cluster."""

    async def run(service: ServiceApi, document: Any) -> Result:
        await service.change_members(change_of(document))
        status = service.cluster()
        return status.index, responses.cluster_document(status, service.limits)

    return run


# --- the table ------------------------------------------------------------------------------------


_CHANGES_OF_MEMBERS: Final[dict[str, Callable[[Any], MemberChange]]] = {
    "add_member": lambda request: AddMember(request.peer, request.voter),
    "remove_member": lambda request: RemoveMember(request.id),
    "ban_member": lambda request: BanMember(request.id, request.undo),
    "promote_member": lambda request: PromoteMember(request.id),
    "replace_member": lambda request: ReplaceMember(request.id, request.by),
    "transfer": lambda request: TransferLeadership(request.to),
    "upgrade_cluster": lambda _: RaiseFormat(),
}

_ALL: Final[tuple[Verb, ...]] = (
    OperationVerb("claim", requests.claim_of, responses.render_claim),
    OperationVerb("modify", with_checked_times(requests.modify_of), responses.render_modify),
    CompoundVerb(
        "modify_and_claim",
        with_checked_times(requests.modify_and_claim_of),
        responses.render_modify_and_claim,
    ),
    OperationVerb("renew", requests.renew_of, responses.render_renew),
    OperationVerb("configure", requests.configure_of, responses.render_configure),
    OperationVerb("configure_group", requests.configure_group_of, responses.render_configure),
    OperationVerb("pause_group", requests.pause_group_of, responses.render_configure),
    OperationVerb("resume_group", requests.pause_group_of, responses.render_configure),
    OperationVerb("forget", requests.forget_of, responses.render_forget),
    OperationVerb("claim_docs", requests.claim_docs_of, responses.render_claim_docs),
    OperationVerb(
        "start_workflow",
        with_checked_times(workflow_actions.start_of),
        workflow_actions.render_start,
    ),
    OperationVerb(
        "signal_workflow",
        workflow_actions.signal_of,
        workflow_actions.render_signal,
        partial(signals.send_and_wait, _call_by_name),
    ),
    # These verbs run locally and call other verbs, each of which is routed to the right shard.
    AsyncVerb("fork_workflow", partial(workflow_actions.fork, _call_by_name), LOCAL),
    AsyncVerb("job", _job, LOCAL),
    AsyncVerb("stream", partial(streams.read, _call_by_name), LOCAL),
    AsyncVerb("jobs", partial(listing.jobs, _call_by_name), LOCAL),
    AsyncVerb("job_counts", partial(listing.job_counts, _call_by_name), LOCAL),
    AsyncVerb("cancel", partial(actions.cancel, _call_by_name), LOCAL),
    AsyncVerb("rerun", partial(rerun, _call_by_name), LOCAL),
    AsyncVerb("set_schedule", partial(schedules.set_schedule, _call_by_name), LOCAL),
    AsyncVerb("delete_schedule", partial(schedules.delete_schedule, _call_by_name), LOCAL),
    AsyncVerb("pause_schedule", partial(schedules.pause_or_resume, _call_by_name), LOCAL),
    AsyncVerb("resume_schedule", partial(schedules.pause_or_resume, _call_by_name), LOCAL),
    AsyncVerb("trigger_schedule", partial(schedules.trigger_schedule, _call_by_name), LOCAL),
    AsyncVerb("schedule", partial(schedules.get_schedule, _call_by_name), LOCAL),
    AsyncVerb("schedules", partial(schedules.list_schedules, _call_by_name), LOCAL),
    AsyncVerb("requeue", partial(actions.requeue, _call_by_name), LOCAL),
    # Verbs that read or change stored data, and are forwarded to the shards that have it.
    AsyncVerb(
        "delete_tasks",
        partial(bulk.delete_tasks, _call_by_name),
        Forward(local_with=("path",), by_queue="queue", writes=True),
    ),
    AsyncVerb(
        "move_tasks", bulk.move_tasks, Forward(by_queue="queue", with_queue="to", writes=True)
    ),
    AsyncVerb("docs", _docs, Forward(by_queue="namespace")),
    AsyncVerb("namespaces", _namespaces, Forward(merge=rules.namespaces, lists_data=True)),
    AsyncVerb("queues", _queues, Forward(merge=rules.queues, lists_data=True)),
    AsyncVerb(
        "tasks",
        _tasks,
        Forward(by_queue="queue", by_id="after", merge=rules.tasks, lists_data=True),
    ),
    AsyncVerb("groups", _groups, Forward(by_queue="queue")),
    AsyncVerb("task", _task, Forward(by_id="id")),
    AsyncVerb("logs", _logs, Forward(by_id="id")),
    AsyncVerb(
        "workflows",
        _workflows,
        Forward(
            local_with=("id", "key"),
            by_queue="workflow",
            by_path="path",
            merge=workflow_listing.merge,
            lists_data=True,
            reads_history=True,
        ),
    ),
    AsyncVerb("settings", _settings, Forward(merge=rules.settings, lists_data=True)),
    # Events, statistics and problems.
    AsyncVerb("events", _events, Forward(follows_log=True)),
    AsyncVerb("task_events", _task_events, Forward(by_id="id")),
    AsyncVerb("reason", _reason, Forward(by_id="id")),
    AsyncVerb(
        "failures", _failures, Forward(by_path="path", merge=rules.failures, lists_data=True)
    ),
    AsyncVerb("failure", _failure, Forward(by_queue="queue")),
    AsyncVerb("problems", _problems, Forward(merge=rules.problems, may_be_partial=True)),
    AsyncVerb("workers", _workers, Forward(merge=rules.workers)),
    AsyncVerb("series", _series, Forward(by_queue="queue", merge=rules.series)),
    AsyncVerb("durations", _durations, Forward(merge=rules.durations)),
    # The history verbs always go to all shards. When a queue moves to another shard, its earlier history records stay
    # in the old shard.
    AsyncVerb("search_history", _search_history, Forward(merge=rules.search_history)),
    AsyncVerb("history_stats", _history_stats, Forward(merge=rules.history_stats)),
    AsyncVerb("delete_history", _delete_history, Forward(merge=rules.delete_history, writes=True)),
    # About the cluster that this node belongs to.
    AsyncVerb("time", _time, LOCAL),
    AsyncVerb("cluster", _cluster, LOCAL),
    *[
        AsyncVerb(name, _member_change_runner(change_of), LOCAL)
        for name, change_of in _CHANGES_OF_MEMBERS.items()
    ],
    AsyncVerb("move_prefix", _move_prefix, LOCAL),
    AsyncVerb("verify", _verify, LOCAL),
)

VERBS: Final[dict[str, Verb]] = {verb.name: verb for verb in _ALL}
