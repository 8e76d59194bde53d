"""Bindings of queues that live as long as their consumer."""

import pytest

from raftq.adapters.celery.bindings import LEASE_S, Binding, Bindings
from raftq.adapters.celery.layout import parse_location
from raftq.testing import ManualClock, MemoryQueue

BINDING = Binding("", "", "news.one", is_transient=True)


@pytest.mark.asyncio
async def test_binding_is_held_restored_after_gc_and_released_with_consumer():
    cluster = MemoryQueue(clock=ManualClock())
    bindings = Bindings(parse_location("raftq://"))
    async with cluster.async_client() as consumer, cluster.async_client() as other:
        held = await bindings.hold(consumer, "news", BINDING)
        await cluster.clock.advance(3 * LEASE_S * 1_000)
        assert await bindings.table(other, "news") == [BINDING]

        (doc,) = await other.docs.list("/celery/raftq-bindings/gc=0")
        await other.modify(doc_deletes=[doc], claimant=consumer.claimant)  # as the cluster does
        await cluster.clock.advance(LEASE_S * 1_000)
        assert await bindings.table(other, "news") == [BINDING]

        await held.release()
        assert await bindings.table(other, "news") == []


@pytest.mark.asyncio
async def test_unbind_succeeds_despite_concurrent_bind(monkeypatch):
    cluster = MemoryQueue(clock=ManualClock())
    bindings = Bindings(parse_location("raftq://"))
    old, new = (Binding("", "", queue, is_transient=False) for queue in ("old", "new"))
    async with cluster.async_client() as client, cluster.async_client() as other:
        await bindings.bind(client, "news", old)
        modify = client.modify

        async def too_late(**given):
            await bindings.bind(other, "news", new)
            return await modify(**given)

        monkeypatch.setattr(client, "modify", too_late)
        await bindings.unbind(client, "news", old)
        assert await bindings.table(client, "news") == [new]


@pytest.mark.asyncio
async def test_bind_restores_binding_deleted_by_other_process():
    mine, theirs = (Bindings(parse_location("raftq://")) for _ in range(2))
    binding = Binding("", "", "q", is_transient=False)
    async with MemoryQueue(clock=ManualClock()).async_client() as client:
        await theirs.bind(client, "news", binding)
        assert await mine.table(client, "news") == [binding]
        await theirs.unbind(client, "news", binding)
        await mine.bind(client, "news", binding)
        assert await theirs.table(client, "news") == [binding]
