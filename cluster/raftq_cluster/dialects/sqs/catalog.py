"""Read and write the definitions of queues. Each is one doc in the namespace ``/sqs``, with the queue's name as key.

Only an operator may use these docs directly (``service/checks/node_docs``). So no other token can forge a redrive
policy, or read tags that it may not see. The functions here use permissions of their own: their callers must have
checked the token's.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import msgspec

from raftq.wire import documents as wire
from raftq.wire.names import SQS_NAMESPACE
from raftq_cluster.core.outcomes import DocRow, Modified, Refused
from raftq_cluster.core.permissions import EVERYWHERE
from raftq_cluster.core.queries import Docs
from raftq_cluster.dialects.sqs import calls
from raftq_cluster.dialects.sqs.calls import Call, digest
from raftq_cluster.dialects.sqs.definitions import (
    PREFIX,
    Definition,
    Queue,
    no_such_queue,
    path_of_url,
    queue_of,
)
from raftq_cluster.dialects.sqs.errors import SqsError, invalid
from raftq_cluster.service.checks.node_docs import NODE_DOCS
from raftq_cluster.service.protocol.requests import modify_of
from raftq_cluster.service.protocol.responses import checked
from raftq_cluster.service.refusals import Refusal

NAMESPACE: Final = SQS_NAMESPACE
MAX_CONFLICTS: Final = 20  # attempts of one change while other clients change the same thing
PAGE_DOCS: Final = 200


async def queue_at(call: Call, url: str, permission: int) -> Queue:
    """Return the queue with this URL for an action on messages. Its attributes can be up to two seconds old.

    Raises:
        Refusal: ``forbidden``: the token lacks the permission.
        SqsError: ``QueueDoesNotExist``.
    """
    path = path_of_url(url)
    await call.require(permission, path)
    queue = await cached(call, path)
    if queue is None:
        raise no_such_queue()
    return queue


async def cached(call: Call, path: str) -> Queue | None:
    """Like :func:`find`, but use the cache. A missing queue is never cached, because it may be created any time."""
    now_s = asyncio.get_running_loop().time()
    return call.shared.definitions.get(path, now_s) or await find(call, path)


async def find(call: Call, path: str) -> Queue | None:
    """Return a queue with its current definition; None if it is an SQS queue that does not exist."""
    cache = call.shared.definitions
    generation = cache.generation
    if path.startswith(PREFIX):
        query = Docs(NAMESPACE, (digest(path),), None, "", "", 1, omit_values=False)
        rows = await calls.read(call.service.with_permissions(NODE_DOCS, EVERYWHERE), query)
        queue = _queue_of_doc(path, rows[0]) if rows else None
    else:
        queue = queue_of(path, Definition())
    cache.put(path, queue, generation, asyncio.get_running_loop().time())
    return queue


async def get(call: Call, path: str) -> Queue:
    """Like :func:`find`, but raise ``QueueDoesNotExist``."""
    queue = await find(call, path)
    if queue is None:
        raise no_such_queue()
    return queue


async def scan(call: Call, prefix: str, after: str, permissions: int) -> AsyncIterator[Queue]:
    """Yield the SQS queues whose names begin with ``prefix`` and sort after ``after``, in order.

    The token has one of the permissions on each. A queue whose definition is invalid gets the default one.
    """
    reader = call.service.with_permissions(NODE_DOCS, EVERYWHERE)
    while True:
        # A space and a tilde sort before and after all characters of a name.
        start = max(prefix, f"{after} ")
        query = Docs(NAMESPACE, (), None, start, f"{prefix}~", PAGE_DOCS, omit_values=False)
        rows = await calls.read(reader, query)
        for row in rows:
            if await call.service.allows(permissions, path := PREFIX + row.key):
                try:
                    queue = _queue_of_doc(path, row)
                except SqsError:
                    queue = queue_of(path, Definition())
                yield queue
        if len(rows) < PAGE_DOCS:
            return
        after = rows[-1].key


def _queue_of_doc(path: str, row: DocRow) -> Queue:
    try:
        return queue_of(path, msgspec.json.decode(row.value, type=Definition), row.version)
    except (msgspec.DecodeError, SqsError) as error:
        raise invalid(
            f"The doc {row.id} in the namespace {NAMESPACE} is invalid: {error}"
        ) from None


async def create(call: Call, path: str, definition: Definition) -> None:
    """Store a definition, unless the queue has one."""
    name, value = path.removeprefix(PREFIX), msgspec.Raw(msgspec.json.encode(definition))
    insert = wire.DocInsert(namespace=NAMESPACE, key=name, id=digest(path), value=value)
    await _write(call, path, doc_inserts=[insert])


async def update(call: Call, path: str, change: Callable[[Definition], Definition]) -> None:
    """Apply ``change``, which must be idempotent, to a queue's definition. Raises as :func:`get`."""
    for _ in range(MAX_CONFLICTS):
        queue = await get(call, path)
        value = msgspec.Raw(msgspec.json.encode(change(queue.definition)))
        doc = wire.DocChange(
            namespace=NAMESPACE, id=digest(path), version=queue.version, value=value
        )
        if await _write(call, path, doc_changes=[doc]):
            return
    raise too_many_conflicts()


async def delete(call: Call, path: str) -> None:
    """Delete a queue's definition, if it has one."""
    for _ in range(MAX_CONFLICTS):
        queue = await find(call, path)
        if queue is None:
            return
        doc = wire.DocTarget(namespace=NAMESPACE, id=digest(path), version=queue.version)
        if await _write(call, path, doc_deletes=[doc]):
            return
    raise too_many_conflicts()


def too_many_conflicts() -> Refusal:
    """Return the retryable error after ``MAX_CONFLICTS`` attempts."""
    return Refusal("too_busy", "other clients keep changing this queue or message")


async def _write(call: Call, path: str, **parts: Any) -> bool:
    """Run a modification of a definition. Return False if the doc's version or existence conflicts with it."""
    writer = call.service.with_permissions(NODE_DOCS, EVERYWHERE)
    operation = modify_of(writer, wire.ModifyRequest(claimant=call.claimant, **parts))
    try:
        index, (outcome,) = await call.run([operation], writer)
    finally:
        call.shared.definitions.invalidate(path)
    if is_conflict(outcome):
        return False
    checked(outcome, index, Modified)
    return True


def is_conflict(outcome: object) -> bool:
    """Return whether a modification was refused because a task or doc exists, is missing or has changed."""
    return isinstance(outcome, Refused) and outcome.code == "dependency"
