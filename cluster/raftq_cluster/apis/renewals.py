"""The verb ``renew``: one operation, and then a change of the ``job_header`` of each task that reports progress.

The state machine cannot merge headers, because a header may be on disk on one node and in memory on another. So the
node reads each header, and replaces it. The renewal comes first, so that a retried request builds the same operations,
and gets their stored outcomes.

The caller needs each task's latest version to keep its lease. So a refused change only drops the progress, and the
request fails only if that version is unknown.
"""

import asyncio
from functools import partial
from hashlib import blake2b
from typing import Final

from msgspec import UNSET, Raw, json

from raftq.wire import documents as wire
from raftq.wire.codes import CODES
from raftq_cluster.apis.kinds import Call, Result, StagedVerb
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.outcomes import STORE_FULL
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol import jobs, requests, responses
from raftq_cluster.service.protocol.long_replies import compute
from raftq_cluster.service.refusals import Refusal, refusal_of

# How many tasks of a request are read and changed at the same time. A read also loads the task's value.
MAX_CONCURRENT_TASKS: Final = 16


def renew_verb(call: Call) -> StagedVerb:
    """Return the row of the table of verbs."""
    return StagedVerb(
        "renew",
        requests.renew_of,
        responses.render_renew,
        has_steps=_has_progress,
        run_steps=partial(_renew_with_progress, call),
    )


def _has_progress(request: wire.RenewRequest) -> bool:
    return any(task.progress is not UNSET for task in request.tasks)


async def _renew_with_progress(
    call: Call, client: ServiceApi, request: wire.RenewRequest
) -> Result:
    index, (outcome,) = await client.run([requests.renew_of(client, request)])
    reply = responses.render_renew(index, outcome)
    progress = jobs.progress_of(request)
    tasks = [task for task in reply.renewed if task.id in progress]
    dropped = []
    for start in range(0, len(tasks), MAX_CONCURRENT_TASKS):
        some = tasks[start : start + MAX_CONCURRENT_TASKS]
        stores = [_store(call, client, request, task, progress[task.id]) for task in some]
        results = await asyncio.gather(*stores, return_exceptions=True)
        for task, result in zip(some, results, strict=True):
            if isinstance(result, BaseException):
                dropped.append(_as_dropped(request, task, result))
            else:
                index = max(index, result)
    reply.dropped_progress = dropped or UNSET
    return index, reply


async def _store(
    call: Call, client: ServiceApi, request: wire.RenewRequest, task: wire.Task, progress: bytes
) -> int:
    """Store the progress of a renewed task, and give ``task`` its new version. Return the log index."""
    # A worker's token may lack the permission ``read``. The header is only written back, and never shown.
    reader = client.with_permissions(permissions.READ, permissions.EVERYWHERE)
    _, found = await call(reader, "tasks", wire.TasksRequest(queue=task.queue, id=[task.id]))
    header = (found.tasks and found.tasks[0].job_header) or b""
    fields = await compute(client, len(header), partial(jobs.fields_of, header))
    change = wire.Change(
        id=task.id,
        version=task.version,
        job_header=Raw(json.encode(fields | {"progress": Raw(progress)})),
        expired_leases=task.expired_leases,  # or the change would reset the count that finds poison tasks
    )
    key = request.idempotency_key and _key_of_change(request.idempotency_key, task)
    modify = wire.ModifyRequest(claimant=request.claimant, changes=[change], idempotency_key=key)
    try:
        index, stored = await call(client, "modify", modify)
    except Refusal as refusal:
        # A token that may neither change nor read the task is told that it is missing. Name the real cause.
        if refusal.code == "dependency" and not await client.allows(permissions.CHANGE, task.queue):
            raise refusal_of(forbidden(permissions.CHANGE, task.queue)) from None
        raise
    task.version = stored.changed[0].version
    return index


def _key_of_change(key: str, task: wire.Task) -> str:
    return blake2b(json.encode([key, task.id, task.version]), digest_size=16).hexdigest()


def _as_dropped(
    request: wire.RenewRequest, task: wire.Task, error: BaseException
) -> wire.DroppedProgress:
    """Report why a task's progress was not stored. Raise instead if it may have been, with a new version."""
    if not isinstance(error, Refusal):
        raise error
    # With a key, an earlier copy of the request may have made the change that this copy could not replay.
    is_unanswered = CODES[error.code].retryable and error.code != STORE_FULL
    if error.code in ("outcome_unknown", "internal") or (is_unanswered and request.idempotency_key):
        detail = f"the leases were renewed, and the progress may have been stored: {error.detail}"
        raise Refusal("outcome_unknown", detail)
    # A retry finds another header only if the task has changed since the first copy of the request.
    if error.code in ("dependency", "idempotency_key_reused"):
        detail = "the task has changed since its renewal"
        return wire.DroppedProgress(id=task.id, code="dependency", detail=detail)
    return wire.DroppedProgress(id=task.id, code=error.code, detail=error.detail)
