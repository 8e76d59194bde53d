"""Carry out the verb ``rerun``: enqueue a copy of an ended job, from its task or from its record in the history.

The job is read and its copy is written with the client's own permissions.

A retry with the same idempotency key gets the outcome of the first attempt, even if the original job has since changed
or been deleted. That works because a retry is recognized by a hash of the request, not by a hash of the copied job.

With ``to``, the job is a topic's message, and the copy is the one that the relay would make for that subscriber. A
replay of many messages may be repeated long after its idempotency keys have expired. So the copy gets a task key that
is derived from the idempotency key, and the request does nothing if the subscriber has a task or a record with it. A
derived id would not do: ids are shared by all teams, so any reader of the topic could take it, or probe the job.
"""

from hashlib import blake2b
from typing import Final

from msgspec import UNSET, Raw, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire import jobs as api
from raftq.wire.history import Record, SearchRequest
from raftq.wire.job_header import ARGUMENT_FIELDS, only_fields, raw_header
from raftq.wire.names import is_done_queue, queues_of
from raftq_cluster.apis.jobs import rules
from raftq_cluster.apis.kinds import Call
from raftq_cluster.core.field_types import headers_of, job_header_of
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.permissions import INSERT, READ
from raftq_cluster.core.stored_value import loaded
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks.names import check_id, check_queue
from raftq_cluster.service.protocol import requests, responses
from raftq_cluster.service.protocol.jobs import fields_of
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.service.topics.delivery import fields_of_copy, inherits_cost
from raftq_cluster.service.topics.stored import check_subscription

_KEY_BYTES: Final = 16
_HAS_JOBS: Final = "its arguments include other jobs"


async def rerun(
    call: Call, client: ServiceApi, request: api.RerunRequest
) -> tuple[int, api.RerunReply]:
    """Enqueue a copy of the ended job ``request.id``, or raise ``Refusal``."""
    check_id(request.id)
    if request.to:
        return await _copy_to_subscriber(call, client, request, request.to)
    refusal = source = None
    try:
        source, insert = await _source_and_insert(call, client, request)
        document = wire.ModifyRequest(inserts=[insert])
    except Refusal as error:
        if request.dry_run or not request.idempotency_key or error.problem().retryable:
            raise
        # This may be a retry of a request that has already succeeded. So before raising the error, send a no-op
        # modification (a probe) with the same idempotency key, which returns the stored outcome if there is one.
        refusal = error
        document = rules.probe(request.id)
    document.claimant = request.claimant
    if request.dry_run:
        index, reply = await call(client, "modify", replace(document, dry_run=True))
        return index, api.RerunReply(id="", queue=reply.inserted[0].queue)
    modify = requests.modify_of(client, replace(document, idempotency_key=request.idempotency_key))
    if source is not None and source.scheduled_at:
        modify = requests.as_run(modify, source.schedule or "", source.scheduled_at)
    index, (outcome,) = await client.run([requests.with_fingerprint(modify, request)])
    if refusal is not None and isinstance(outcome, Refused) and outcome.code == "dependency":
        raise refusal
    (task,) = responses.render_modify(index, outcome).inserted
    return index, api.RerunReply(id=task.id, queue=task.queue)


async def _copy_to_subscriber(
    call: Call, client: ServiceApi, request: api.RerunRequest, queue: str
) -> tuple[int, api.RerunReply]:
    check_queue(queue, "to")
    if not await client.allows(INSERT, queue):
        raise refusal_of(forbidden(INSERT, queue))
    task_key = ""
    if key := request.idempotency_key:
        names = f"{queue} {request.id} {request.record or ''} {key}"
        task_key = f"raftq-replay-{blake2b(names.encode(), digest_size=_KEY_BYTES).hexdigest()}"
        index, id_ = await _find_copy(call, client, queue, task_key)
        if id_:
            return index, api.RerunReply(id=id_, queue=queue, duplicate=True)
    source, message = await _source_and_insert(call, client, request)
    check_subscription(message.queue, queue)
    insert = _as_copy(_like(source, queue), message.queue)
    if task_key:
        insert.key, insert.if_key_exists = task_key, "keep"
    document = wire.ModifyRequest(inserts=[insert], claimant=request.claimant)
    if request.dry_run:
        index, _ = await call(client, "modify", replace(document, dry_run=True))
        return index, api.RerunReply(id="", queue=queue)
    modify = requests.modify_of(client, replace(document, idempotency_key=key))
    # Another person may repeat the replay, under another name.
    modify = requests.with_fingerprint(modify, replace(request, claimant=""))
    index, (outcome,) = await client.run([modify])
    (task,) = responses.render_modify(index, outcome).inserted
    return index, api.RerunReply(id=task.id, queue=queue, duplicate=task.duplicate is True)


async def _find_copy(call: Call, client: ServiceApi, queue: str, key: str) -> tuple[int, str]:
    """Return a log index, and the id of a subscriber's job with this key, or "". One that ends meanwhile is found."""
    reader = client.with_permissions(READ, *queues_of(queue))
    request = wire.TasksRequest(queue=queue, key=key, omit_values=True)
    index, listing = await call(reader, "tasks", request)
    if listing.tasks:
        return index, listing.tasks[-1].id
    index, page = await call(reader, "search_history", SearchRequest(queue=queue, key=key, limit=1))
    return index, page.records[0].id if page.records else ""


def _as_copy(insert: wire.Insert, topic: str) -> wire.Insert:
    """Replace the headers and the cost of a message by those of its copy."""
    job_header = fields_of(insert.job_header or b"")
    optional = fields_of_copy(topic, json.encode(insert.headers), job_header)
    headers = json.decode(headers_of(optional) or b"{}")
    copy = replace(insert, headers=headers, job_header=Raw(loaded(job_header_of(optional))))
    return copy if inherits_cost(topic, insert.queue) else replace(copy, cost=UNSET)


async def _source_and_insert(
    call: Call, client: ServiceApi, request: api.RerunRequest
) -> tuple[wire.Task | Record, wire.Insert]:
    id_ = request.id
    selected = await _record_at(call, client, id_, request.record) if request.record else None
    _, listing = await call(client, "tasks", wire.TasksRequest(id=[id_]))
    task: wire.Task | None = next(iter(listing.tasks), None)
    kept = task if task and is_done_queue(task.queue) else None
    if kept and selected and selected.ended != kept.modified:
        kept = None  # the record is of an earlier run
    # A kept task is preferred to its own record, because it has its whole arguments.
    if kept and not kept.pruned:
        insert = await compute(client, len(kept.job_header or b""), lambda: _like_task(kept))
        return kept, _with_key_of(kept, insert)
    if record := selected or await _latest_record(call, client, id_):
        return record, _with_key_of(kept, _like_record(record))
    if task is not None:
        why = api.PRUNED if task.pruned else f"it is {task.state}"
        raise _cannot_run(id_, f"{why}, and the history has no record of it")
    raise Refusal("task_not_found", f"there is no task {id_}, and no record of it in the history")


async def _latest_record(call: Call, client: ServiceApi, id_: str) -> Record | None:
    _, page = await call(client, "search_history", SearchRequest(id=id_, limit=1))
    return next(iter(page.records), None)


async def _record_at(call: Call, client: ServiceApi, id_: str, cursor: str) -> Record:
    ended = int(cursor.partition("-")[0])
    search = SearchRequest(id=id_, since=ended, until=ended + 1)
    records: list[Record] = (await call(client, "search_history", search))[1].records
    for record in records:
        if record.cursor == cursor:
            return record
    raise Refusal("task_not_found", f"the history has no record {cursor} of {id_}")


def _cannot_run(id_: str, why: str) -> Refusal:
    return Refusal("invalid", f"{id_} cannot be rerun: {why}")


def _like(source: wire.Task | Record, queue: str) -> wire.Insert:
    return wire.Insert(
        queue=queue,
        value=source.value,
        value_b64=source.value_b64,
        job_header=Raw(only_fields(source.job_header or b"", ARGUMENT_FIELDS)) or UNSET,
        group=source.group or "",
        priority=source.priority,
        headers=source.headers or {},
        cost=source.cost or UNSET,
    )


def _like_task(task: wire.Task) -> wire.Insert:
    insert = _like(task, rules.function_of(task))
    if is_done_queue(insert.queue):
        raise _cannot_run(task.id, f"{task.queue} belongs to no function")
    if raw_header(task.job_header or b"").jobs:
        raise _cannot_run(task.id, _HAS_JOBS)
    return insert


def _with_key_of(kept: wire.Task | None, insert: wire.Insert) -> wire.Insert:
    if kept and kept.key and not kept.replaced:
        return replace(insert, key=kept.key, if_key_exists="replace")
    return insert


def _like_record(record: Record) -> wire.Insert:
    if {"value", "headers", "job_header"}.intersection(record.truncated):
        raise _cannot_run(record.id, "its arguments or headers were not recorded in full")
    if record.parents:
        raise _cannot_run(record.id, _HAS_JOBS)
    return _like(record, record.queue)
