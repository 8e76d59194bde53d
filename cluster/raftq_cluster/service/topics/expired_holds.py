"""Delete the docs of held subscriptions that have expired. Their readers already ignore them, so there is no hurry."""

import asyncio
from contextlib import suppress
from typing import Final

from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.core import operations as op
from raftq_cluster.service.consumer import BATCH_SIZE, Writer
from raftq_cluster.service.topics import stored
from raftq_cluster.service.topics.delivery import CLAIMANT

INTERVAL_S: Final = 600


async def delete_expired_holds(backend: Backend, service: Writer) -> None:
    """Run until cancelled. Only the leader of the shard that has the subscriptions writes."""
    while True:
        await asyncio.sleep(INTERVAL_S)
        status = backend.status()
        if status.ready and status.leader == status.node:
            with suppress(BackendError):
                await _delete(backend, service)


async def _delete(backend: Backend, service: Writer) -> None:
    docs = (await backend.read(stored.docs_query(None), stale=True)).value
    now_ms = backend.now_ms()
    by_topic: dict[str, list[op.DocTarget]] = {}  # the docs of a topic share a version
    for doc in docs:
        if stored.subscription_of(doc).has_expired(now_ms):
            target = op.DocTarget(stored.NAMESPACE, doc.id, doc.version)
            by_topic.setdefault(doc.key, []).append(target)
    modifies = [
        op.Modify(None, CLAIMANT, more=op.More(docs=op.DocParts(deletes=targets)))
        for targets in by_topic.values()
    ]
    for start in range(0, len(modifies), BATCH_SIZE):
        await service.run(modifies[start : start + BATCH_SIZE])
