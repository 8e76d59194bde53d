"""What a worker's claim asks for, and when the retry of a claim of unknown outcome continues or ends."""

import asyncio
from unittest.mock import AsyncMock

import pytest
import pytest_asyncio
from tests.support.client.workers import lose_claim_in_outage

import raftq
from raftq.worker.leases.claims import Claims

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def claims(client, other, queue) -> Claims:
    """Claims from ``a`` and ``b``, which hold a task of ``a`` without knowing it. A task of ``b`` is ready."""
    await other.put("a")
    lose_claim_in_outage(queue, client)
    claims = Claims(client, lease_s=30, wait_s=0)
    for error in (raftq.OutcomeUnknown, raftq.ConnectionLost):
        with pytest.raises(error):
            await claims.claim(["a", "b"], 1)
    await other.put("b")
    return claims


async def test_claim_repeats_lost_claim_with_its_own_limit(claims):
    assert [task.queue for task in await claims.claim(["a", "b"], 5)] == ["a"]
    assert [task.queue for task in await claims.claim(["a", "b"], 5)] == ["b"]


async def test_claim_abandons_lost_claim_of_queue_that_caller_has_dropped(claims):
    assert [task.queue for task in await claims.claim(["b"], 1)] == ["b"]


async def test_claim_abandons_lost_claim_after_definitive_refusal(claims, queue):
    queue.fail_next("claim", raftq.InvalidRequest("no"))
    with pytest.raises(raftq.InvalidRequest):
        await claims.claim(["a", "b"], 1)
    assert [task.queue for task in await claims.claim(["a", "b"], 1)] == ["b"]


@pytest.mark.parametrize("has_several_nodes", [False, True])
async def test_claim_reports_refused_token_and_keeps_key(claims, queue, has_several_nodes):
    refusal, unknown = raftq.PermissionDenied("no"), raftq.OutcomeUnknown(idempotency_key="lost")
    unknown.__cause__ = refusal
    queue.fail_next("claim", unknown if has_several_nodes else refusal)
    with pytest.raises(raftq.PermissionDenied):
        await claims.claim(["a", "b"], 1)
    assert [task.queue for task in await claims.claim(["a", "b"], 1)] == ["a"]


async def test_claim_takes_a_whole_batch_only_from_a_batch_queue_that_it_asks_for(client):
    client.claim = AsyncMock(return_value=[])
    claims = Claims(client, lease_s=7, wait_s=20, batch_queues=["a", "c"])
    await claims.claim(["a", "b"], 3)
    client.claim.assert_awaited_once_with(
        "a", "b", lease=7, wait=20, limit=3, batch_queues=["a"], idempotency_key=""
    )


async def test_retry_and_claim_of_ready_queues_wait_briefly_so_that_they_can_be_withdrawn(client):
    client.claim = AsyncMock(side_effect=[raftq.OutcomeUnknown(idempotency_key="lost"), []])
    claims = Claims(client, lease_s=30, wait_s=20)
    with pytest.raises(raftq.OutcomeUnknown):
        await claims.claim(["a", "b"], 1, ready=["b"])
    await claims.claim(["a", "b"], 1)
    for call in client.claim.await_args_list:
        assert call.args == ("b",)
        assert 0 < call.kwargs["wait"] < 1


async def test_claim_without_queues_only_waits(client, clock):
    claiming = asyncio.create_task(Claims(client, lease_s=30, wait_s=2).claim([], 1))
    await clock.advance(1_000)
    assert not claiming.done()
    await clock.advance(1_000)
    assert claiming.result() == []
