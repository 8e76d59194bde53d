"""The verbs of the queue itself."""

from collections.abc import Sequence
from functools import partial
from itertools import chain
from typing import Any, Final

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import queue_settings, queues, task_logs
from raftq.wire.documents import TasksReply, TasksRequest
from raftq.wire.queue_settings import SettingsReply
from raftq.wire.queues import QueuesReply, QueuesRequest, QueuesTotal
from raftq_cluster.apis import shard_rules as rules
from raftq_cluster.apis.jobs import listing
from raftq_cluster.apis.jobs.text_matches import with_text
from raftq_cluster.apis.kinds import AsyncVerb, CompoundVerb, OperationVerb, Result, Verb
from raftq_cluster.apis.reading import cut, long_poll, one_task, only_row
from raftq_cluster.apis.shard_rules import LOCAL, Forward
from raftq_cluster.backends.api import FIRST_PAGE, ReadResult, TaskPage
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import content_bytes
from raftq_cluster.core.outcomes import LogsRead, TaskRow
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.listings import check_listing
from raftq_cluster.service.checks.names import check_id
from raftq_cluster.service.checks.times import with_checked_times
from raftq_cluster.service.events.feed import Watch
from raftq_cluster.service.events.view import EventView
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.long_replies import QUICK_BYTES, convert_rows
from raftq_cluster.service.protocol.requests import none_if_unset
from raftq_cluster.service.refusals import Refusal

# The size of a page of a task's logs. It is small because decoding the records blocks the event loop.
MAX_LOG_PAGE_BYTES: Final = 256 * 1024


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
    rows, more = cut(answer.value, document.limit)
    items = await convert_rows(rows, responses.queue_document)
    return answer.index, queues.QueuesReply(queues=items, total=total, more=more)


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
    wanted = listing.filter_of(document)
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
            rows = await with_text(service, rows, wanted)
        return paged.index, rows, cursor, UNSET
    limit = len(query.ids) or query.limit
    answer = await service.read(query._replace(limit=limit + 1), stale=is_stale)
    rows, more = cut(answer.value, limit)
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


async def _task(service: ServiceApi, document: wire.TaskRequest) -> Result:
    check_id(document.id)
    query = one_task(document.id, omit_values=False)._replace(
        max_value_bytes=document.max_value_bytes
    )
    # If ``while_in`` names a queue, the client waits for the task to leave that queue. It is then enough to wake up
    # when the task is claimed, retried, moved or deleted, which is what "state" selects.
    watch: Watch = "state" if document.while_in else "any_change"
    answer = await long_poll(service, query, document, watch, partial(_is_newer, document))
    row = only_row(answer, document.id)
    now_ms = await _now_ms(service)
    task = _listed_task(service.events(), row, now_ms, max_bytes=document.max_value_bytes)
    return answer.index, task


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
        answer = await long_poll(service, query, document, "logs", partial(_has_news, query))
    if answer.value is None:
        raise Refusal("task_not_found", f"there is no task {document.id}", index=answer.index)
    chunks = [*answer.value.journal.chunks, *answer.value.inbox.chunks, *answer.value.stream.chunks]
    if sum(len(chunk.value) for chunk in chunks) > QUICK_BYTES:
        await service.wait_for_slot()
    return answer.index, await responses.logs_document(answer.value)


async def _settings(service: ServiceApi, document: queue_settings.SettingsRequest) -> Result:
    answer = await service.read(queries.AllSettings(), stale=document.consistency == "stale")
    rows = list(map(responses.settings_document, answer.value))
    return answer.index, queue_settings.SettingsReply(settings=rows)


async def _time(service: ServiceApi, _document: wire.TimeRequest) -> Result:
    answer = await service.read(queries.Time())
    return answer.index, wire.TimeReply(now=answer.value)


async def _transaction(service: ServiceApi, document: wire.TransactionRequest) -> Result:
    state = await service.transaction_state(document.xid)
    return service.cluster().index, wire.TransactionReply(state=state)


# How fields are merged: those in ``_EARLIEST`` take the minimum, and those in ``_TOTALS`` are added up.
_EARLIEST: Final = ("oldest_ready_at", "claimable_since")


_TOTALS: Final = [
    name for name in QueuesTotal.__struct_fields__ if name not in (*_EARLIEST, "index")
]


def _merge_tasks(request: TasksRequest, replies: Sequence[TasksReply]) -> TasksReply:
    """Merge lists of tasks."""
    found = rules.in_order_of(request.id or (), [reply.tasks for reply in replies])
    is_paged = bool(request.cursor)  # even the first page has a cursor, namely "0"
    # Do not truncate a paged result to the limit. The shard's cursor points past all its tasks, so the next page would
    # skip the dropped tasks.
    limit = None if is_paged or request.id else request.limit
    # Use the first cursor found, because at most one shard returns a cursor. For a lookup by ids, no shard does. For a
    # listing of a task's dependents, only that task's shard does, because all dependents are stored there.
    cursor = next((reply.next for reply in replies if reply.next), UNSET)
    merged: TasksReply = rules.cut(replies, "tasks", found, limit)
    return replace(merged, next=cursor)


def _merge_queues(request: QueuesRequest, replies: Sequence[QueuesReply]) -> QueuesReply:
    """Merge lists of queues, and add up their totals."""
    found = sorted(chain(*[reply.queues for reply in replies]), key=rules.by_name)
    total = replies[0].total
    if request.sort == "tasks":  # the largest queues come first, and the reply has a total
        found.sort(key=lambda queue: -queue.tasks)
        totals: list[Any] = [reply.total for reply in replies]
        sums = {name: sum(getattr(total, name) for total in totals) for name in _TOTALS}
        times = {
            name: min(filter(None, [getattr(total, name) for total in totals]), default=None)
            for name in _EARLIEST
        }
        total = replace(totals[0], **sums, **times)
    merged: QueuesReply = rules.cut(replies, "queues", found, request.limit)
    return replace(merged, total=total)


def _merge_settings(_request: Any, replies: Sequence[SettingsReply]) -> SettingsReply:
    """Merge lists of settings. A pattern such as ``*`` is set in each shard, and is listed once."""
    by_pattern = {item.pattern: item for reply in replies for item in reply.settings}
    return replace(replies[0], settings=[by_pattern[key] for key in sorted(by_pattern)])


VERBS: Final[tuple[Verb, ...]] = (
    OperationVerb("claim", requests.claim_of, responses.render_claim),
    OperationVerb("modify", with_checked_times(requests.modify_of), responses.render_modify),
    CompoundVerb(
        "modify_and_claim",
        with_checked_times(requests.modify_and_claim_of),
        responses.render_modify_and_claim,
    ),
    OperationVerb("configure", requests.configure_of, responses.render_configure),
    OperationVerb("forget", requests.forget_of, responses.render_forget),
    AsyncVerb("queues", _queues, Forward(merge=_merge_queues, lists_data=True)),
    AsyncVerb(
        "tasks",
        _tasks,
        Forward(by_queue="queue", by_id="after", merge=_merge_tasks, lists_data=True),
    ),
    AsyncVerb("task", _task, Forward(by_id="id")),
    AsyncVerb("logs", _logs, Forward(by_id="id")),
    AsyncVerb("settings", _settings, Forward(merge=_merge_settings, lists_data=True)),
    AsyncVerb("time", _time, LOCAL),
    AsyncVerb("transaction", _transaction, Forward(by_queue="queue")),
)
