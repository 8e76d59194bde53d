"""Turn the outcomes and table rows of the state machine into response documents."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final, TypeVar, cast

from msgspec import UNSET, Raw, UnsetType, convert, json
from msgspec.structs import asdict, replace

from raftq.wire import docs, membership, task_logs
from raftq.wire import documents as wire
from raftq.wire.names import role_of, work_queue_of
from raftq.wire.queue_settings import ConfigureReply, Settings
from raftq.wire.queues import Queue
from raftq.wire.sizes import LARGE_BYTES
from raftq.wire.verification import MemberDigest, VerifyReply
from raftq_cluster.backends.status import Status
from raftq_cluster.backends.verification import Verification
from raftq_cluster.core.field_types import (
    OptionalFields,
    after_needs_of,
    expires_ms_of,
    has_feature_state,
    headers_of,
    job_header_of,
    keep_ms_of,
    key_of,
    result_of,
)
from raftq_cluster.core.log_records import LogRecord, records_of
from raftq_cluster.core.operations import BYTES
from raftq_cluster.core.outcomes import (
    Claimed,
    ClaimReplayed,
    DocRow,
    DocsClaimed,
    Done,
    LogPage,
    LogsRead,
    Modified,
    NotDone,
    Outcome,
    QueueStats,
    Refused,
    Renewed,
    SetRow,
    TaskRow,
)
from raftq_cluster.core.stored_value import Stored, loaded, start_of
from raftq_cluster.core.tables.claim_order.budgets import amounts_of
from raftq_cluster.core.tables.indexes.error_masks import short_form
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol.long_replies import convert_rows
from raftq_cluster.service.refusals import refusal_of

T = TypeVar("T")

_NULL = b"null"
decode_headers = json.Decoder(wire.Headers).decode
# The other fields of ``QueueStats`` are only for the node.
_QUEUE_FIELDS: Final = frozenset(Queue.__struct_fields__)


def task_document(
    row: TaskRow, *, with_value: bool, claimed_at: int = 0, now_ms: int = 0
) -> wire.Task:
    """Convert a task's row to its response document.

    The fields ``state`` and ``function`` are set only if ``now_ms`` is given. Reads pass it. Claims and modifications
    omit it for speed, because their clients do not need these fields.
    """
    # Assigning the fields is faster than passing keywords, which msgspec must look up (``scripts/bench jobs``).
    task = wire.Task(id=row.id, version=row.version, queue=row.queue, at=row.at)
    task.claimant = row.claimant
    task.claims = row.claims
    task.created = row.created
    task.modified = row.modified
    if claimed_at:
        task.claimed_at = claimed_at
    if row.kind:
        task.kind = wire.KINDS[row.kind]
    if row.attempt or row.priority or row.expired_leases or row.origin:
        task.attempt = row.attempt
        task.priority = row.priority
        task.expired_leases = row.expired_leases
        task.origin = row.origin
    if row.err:  # ``error`` is a summary of ``err``, by which similar failures are grouped
        task.err = row.err
        task.error = short_form(row.err)
    if row.after or row.group:
        task.after = row.after.split() or UNSET
        task.group = row.group or UNSET
    if row.optional:
        _add_optional_fields(task, row.optional, with_value=with_value)
    if now_ms:
        task.state = state_of(row, now_ms)
        task.function = work_queue_of(row.queue, row.origin) if row.kind else UNSET
    if with_value:
        _embed_value(task, row.data, row.encoding)
    return task


def _add_optional_fields(task: wire.Task, optional: Sequence[Any], *, with_value: bool) -> None:
    task.expires_ms = expires_ms_of(optional) or UNSET
    task.keep_ms = keep_ms_of(optional) or UNSET
    task.key = key_of(optional) or UNSET
    task.after_needs = after_needs_of(optional) or UNSET
    if with_value:
        if headers := headers_of(optional):
            task.headers = decode_headers(headers)
        if job_header := job_header_of(optional):
            task.job_header = Raw(loaded(job_header))
        if result := result_of(optional):
            task.result = Raw(loaded(result))
    if not has_feature_state(optional):
        return
    fields = OptionalFields(*optional)
    task.cancelled = fields.cancelled or UNSET
    task.replaced = fields.replaced or UNSET
    task.pruned = fields.pruned or UNSET
    task.was_due = fields.was_due or UNSET
    task.duplicate = fields.duplicate or UNSET
    task.reason_code = fields.reason_code or UNSET
    task.parent = fields.parent or UNSET
    task.suspended = fields.suspended or UNSET
    task.batch = fields.batch or UNSET
    task.max_batch = fields.max_batch or UNSET
    task.cost = amounts_of(fields.cost) or UNSET
    if fields.schedule:
        task.schedule = fields.schedule.partition(" ")[2]
        task.scheduled_at = fields.scheduled_at


def add_preview(task: wire.Task, row: TaskRow, max_bytes: int) -> None:
    """Add a preview to a task whose value is omitted: the value's size and beginning, and the headers if they fit."""
    headers = headers_of(row.optional)
    if 0 < len(headers) <= max_bytes:
        task.headers = decode_headers(headers)
    task.value_size = row.value_bytes
    task.value_start = value_start(row) or UNSET


def value_start(row: TaskRow) -> str:
    """Return the beginning of a JSON value, even if it is on disk."""
    start = row.value.start if isinstance(row.value, Stored) else start_of(row.value)
    return start.decode(errors="ignore") if row.encoding != BYTES else ""


async def logs_document(logs: LogsRead) -> task_logs.LogsReply:
    """Return the document for the logs of a task."""

    def embedded(value: bytes) -> Raw | UnsetType:
        return Raw(value) if value else UNSET

    def record_document(record: LogRecord) -> task_logs.LogRecord:
        fields: dict[str, Any] = record._asdict() | {"value": embedded(record.value)}
        return task_logs.LogRecord(**fields)

    async def page_document(page: LogPage) -> task_logs.LogPage:
        records = await convert_rows(records_of(page), record_document)
        if sum([len(chunk.value) for chunk in page.chunks]) > LARGE_BYTES:
            # Reading these large values has blocked the event loop, and encoding the reply will block it again. Let
            # other requests run in between.
            await asyncio.sleep(0)
        return task_logs.LogPage(
            start=page.start, end=page.end, position=page.position, records=records
        )

    return task_logs.LogsReply(
        journal=await page_document(logs.journal),
        inbox=await page_document(logs.inbox),
        stream=await page_document(logs.stream),
        status=embedded(logs.status),
        ended_as=cast("task_logs.EndState", logs.ended_as) if logs.ended_as else UNSET,
    )


def _tasks(rows: Sequence[TaskRow], *, with_value: bool) -> list[wire.Task]:
    if not rows:  # shortcut: empty lists are common, and this avoids the comprehension's overhead
        return []
    return [task_document(row, with_value=with_value) for row in rows]


def _inserted_tasks(rows: Sequence[TaskRow]) -> list[wire.Task]:
    """Convert new tasks. In a batch, most differ only by id and value, and copying a document is much faster."""
    if len(rows) == 1:
        return [task_document(rows[0], with_value=False)]
    tasks: list[wire.Task] = []
    previous = None
    for row in rows:
        if (others := replace(row, id="", value=b"")) == previous:
            tasks.append(replace(tasks[-1], id=row.id))
        else:
            tasks.append(task_document(row, with_value=False))
            previous = others
    return tasks


def checked(outcome: Outcome, index: int, type_: type[T]) -> T:
    """Return the outcome if it has the expected type.

    Raises:
        Refusal: the operation was refused or not done, or its outcome is unknown.
    """
    if isinstance(outcome, type_):
        return outcome
    assert isinstance(outcome, Refused | NotDone), outcome
    raise refusal_of(outcome, index)


def render_claim(index: int, outcome: Outcome) -> wire.ClaimReply:
    """Return the reply to a claim. Raises ``Refusal`` if the outcome is not a success."""
    tasks = checked(outcome, index, Claimed).tasks
    is_gone = not tasks and isinstance(outcome, ClaimReplayed)
    return wire.ClaimReply(tasks=_tasks(tasks, with_value=True), gone=True if is_gone else UNSET)


def render_configure(index: int, outcome: Outcome) -> wire.Reply:
    """Return the reply to a change of settings. Raises ``Refusal`` if the outcome is not a success."""
    checked(outcome, index, Done)
    return ConfigureReply()


def render_forget(index: int, outcome: Outcome) -> wire.Reply:
    """Return the reply to the deletion of idempotency keys. Raises ``Refusal`` if the outcome is not a success."""
    checked(outcome, index, Done)
    return wire.ForgetReply()


def render_modify(index: int, outcome: Outcome) -> wire.ModifyReply:
    """Return the reply to a modification. Raises ``Refusal`` if the outcome is not a success."""
    modified = checked(outcome, index, Modified)
    reply = wire.ModifyReply(
        inserted=_inserted_tasks(modified.inserted),
        changed=_tasks(modified.changed, with_value=False),
    )
    if modified.docs_inserted or modified.docs_changed or modified.sets:
        reply.docs_inserted = _docs(modified.docs_inserted, with_value=False)
        reply.docs_changed = _docs(modified.docs_changed, with_value=False)
        reply.doc_sets = [set_document(row) for row in modified.sets]
    if modified.posted:
        reply.posted = [wire.Posted(id=row.id, accepted=row.accepted) for row in modified.posted]
    return reply


def render_modify_and_claim(index: int, outcomes: Sequence[Outcome]) -> wire.ModifyAndClaimReply:
    """Return the reply to a modification and a claim. Raises ``Refusal`` if both have failed with the same code."""
    modified, claimed = outcomes
    if isinstance(modified, Modified) and isinstance(claimed, Claimed):  # the usual case
        return wire.ModifyAndClaimReply(
            modify=render_modify(index, modified), claim=render_claim(index, claimed)
        )
    reply = wire.ModifyAndClaimReply()
    if isinstance(claimed, (Refused, NotDone)):
        # If the modification and the claim have the same error, such as a missing leader, fail the whole request.
        # Proxies and metrics can then see the error in the HTTP status.
        if isinstance(modified, (Refused, NotDone)) and modified.code == claimed.code:
            raise refusal_of(modified, index)
        reply.claim_error = refusal_of(claimed, index).problem()
    else:
        reply.claim = render_claim(index, claimed)
    if isinstance(modified, (Refused, NotDone)):
        reply.modify_error = refusal_of(modified, index).problem()
    else:
        reply.modify = render_modify(index, modified)
    return reply


def render_renew(index: int, outcome: Outcome) -> wire.RenewReply:
    """Return the reply to a renewal. Raises ``Refusal`` if the outcome is not a success."""
    renewed = checked(outcome, index, Renewed)
    return wire.RenewReply(
        renewed=_tasks(renewed.renewed, with_value=False),
        lost=[
            wire.Lost(id=lost.id, reason=lost.reason)  # type: ignore[arg-type] # the core's literals
            for lost in renewed.lost
        ],
    )


def render_claim_docs(index: int, outcome: Outcome) -> docs.ClaimDocsReply:
    """Return the reply to a claim of sets of docs. Raises ``Refusal`` if the outcome is not a success."""
    claimed = checked(outcome, index, DocsClaimed)
    return docs.ClaimDocsReply(
        sets=[set_document(row) for row in claimed.sets],
        docs=_docs(claimed.docs, with_value=True),
    )


def doc_document(row: DocRow, *, with_value: bool) -> wire.Doc:
    """Convert the row of a stored doc to its form in API responses."""
    doc = wire.Doc(
        namespace=row.namespace,
        id=row.id,
        version=row.version,
        key=row.key,
        secondary_key=row.secondary_key,
        claimant=row.claimant,
        at=row.at,
        created=row.created,
        modified=row.modified,
    )
    if with_value:
        _embed_value(doc, row.value, row.encoding)
    return doc


def set_document(row: SetRow) -> wire.DocSet:
    """Return the document for the lock on a set of docs."""
    return wire.DocSet(**asdict(row))


def _docs(rows: Iterable[DocRow], *, with_value: bool) -> list[wire.Doc]:
    return [doc_document(row, with_value=with_value) for row in rows]


def _embed_value(document: wire.Task | wire.Doc, value: bytes, encoding: int) -> None:
    if encoding == BYTES:
        document.value_b64 = value
    else:
        text = value or _NULL
        document.value = Raw(text)


def queue_document(stats: QueueStats) -> Queue:
    """Return the document for a queue's statistics."""
    # Fields that are None are omitted from the response, except ``oldest_ready_at``, which is sent as null.
    present = {"oldest_ready_at": None, **_present_fields(stats)}
    document: dict[str, Any] = {name: present[name] for name in present.keys() & _QUEUE_FIELDS}
    document["kind"] = wire.KINDS[stats.kind] if stats.kind else UNSET
    return Queue(**document, role=role_of(stats.name), function=work_queue_of(stats.name))


def settings_document(row: SettingsRow) -> Settings:
    """Return the document for the settings of a queue pattern."""
    document = Settings(**_present_fields(row))
    document.budgets = row.budget_names or UNSET
    return document


def _present_fields(row: QueueStats | SettingsRow) -> dict[str, Any]:
    """Return the fields that are not None."""
    return {name: value for name, value in row._asdict().items() if value is not None}


def verification_document(verification: Verification, shard: str) -> VerifyReply:
    """Return the document with the state digest of each node."""
    members = [MemberDigest(**member._asdict()) for member in verification.members]
    return VerifyReply(entry=verification.entry, members=members, shard=shard or UNSET)


def cluster_document(status: Status, limits: Limits) -> membership.ClusterReply:
    """Return the document for the cluster. It omits workers, because not every token may see their queue names."""
    return membership.ClusterReply(
        cluster_id=status.cluster_id,
        node=status.node,
        backend=status.backend,
        durability=status.durability,
        term=status.term,
        leader=status.leader,
        index=status.index,
        members=[convert(member._asdict(), membership.Member) for member in status.members],
        banned=list(status.banned),
        shard=status.shard or UNSET,
        shards=status.shards or UNSET,
        log_format=status.log_format,
        warnings=list(status.warnings),
        notes=list(status.notes),
        is_crowded=status.is_crowded,
        max_value_bytes=limits.max_value_bytes,
        max_body_bytes=limits.max_body_bytes,
    )
