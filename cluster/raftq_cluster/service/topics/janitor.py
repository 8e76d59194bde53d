"""Delete the docs that topics leave behind: expired holds, and the records of topics that are no longer used."""

import asyncio
from contextlib import suppress
from typing import Final

from raftq_cluster.backends.api import BackendError
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import DocRow
from raftq_cluster.core.queries import QueueSettings, TopicNames
from raftq_cluster.service.topics import records, stored
from raftq_cluster.service.topics.topic_store import TopicStore

INTERVAL_S: Final = 600  # there is no hurry, because readers already ignore an expired hold


async def run_janitor(store: TopicStore) -> None:
    """Run until cancelled. Each shard's leader deletes the docs of that shard."""
    while True:
        await asyncio.sleep(INTERVAL_S)
        if store.is_relaying():
            with suppress(BackendError):
                await _delete_expired_holds(store)
                await _delete_outdated_records(store)


async def _delete_expired_holds(store: TopicStore) -> None:
    by_topic: dict[str, list[DocRow]] = {}  # the docs of a topic share a version
    for doc in await store.read(stored.docs_query(None)):
        if stored.subscription_of(doc).has_expired(store.now_ms()):
            by_topic.setdefault(doc.key, []).append(doc)
    for docs in by_topic.values():
        await _delete(store, docs)


async def _delete_outdated_records(store: TopicStore) -> None:
    for topic in await store.read(TopicNames()):
        (settings,) = await store.read(QueueSettings(topic))
        for record in await store.read(records.record_query(topic)):
            if records.is_outdated(record, settings.history_ms, store.now_ms()):
                await _delete(store, [record])
        await asyncio.sleep(0)


async def _delete(store: TopicStore, docs: list[DocRow]) -> None:
    targets = [op.DocTarget(doc.namespace, doc.id, doc.version) for doc in docs]
    await store.write_docs(op.DocParts(deletes=targets))
