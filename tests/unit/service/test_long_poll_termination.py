"""How a long poll ends: timed out, abandoned, refused, stopped, or cancelled, and what becomes of its tasks."""

import asyncio

import pytest
from tests.support.in_process.waiting_node import LONG_MS, UNAVAILABLE, WaitingNode
from tests.support.state_machine.task_table import claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import NotDone, Refused
from raftq_cluster.service.limits import Limits

pytestmark = pytest.mark.asyncio


# --- ends of a wait ------------------------------------------------------------------------------------


async def test_long_poll_timeout_returns_empty(node):
    waiter = node.wait("/a", wait_ms=1)
    await asyncio.wait_for(waiter.ended.wait(), 30)
    assert (waiter.ids, node.service.waiting()) == ([], 0)


async def test_long_poll_timeout_returns_result_of_in_flight_claim(node):
    waiter, later = node.wait("/a", wait_ms=1), node.wait("/b", wait_ms=2)
    node.backend.hold_outcomes = True
    node.insert("x")
    await asyncio.wait_for(later.ended.wait(), 30)
    assert waiter.ids is None
    node.backend.tell()
    assert waiter.ids == ["x"]


async def test_cancelled_long_poll_gets_no_response_and_claims_nothing(node):
    waiter, other = node.wait("/a"), node.wait("/a")
    waiter.give_up()
    assert node.service.waiting() == 1
    node.insert("x")
    assert (waiter.told, other.ids) == ([], ["x"])


async def test_cancelled_long_poll_releases_tasks_to_next_waiter(node):
    waiter = node.wait("/a", claimant="gone")
    other = node.wait("/a", claimant="w2")
    node.backend.hold_outcomes = True
    node.insert("x")
    waiter.give_up()
    assert await node.held_by("gone") == ["x"]
    node.backend.hold_outcomes = False
    node.backend.tell()
    assert (waiter.told, other.ids) == ([], ["x"])
    assert node.service.waiting() == 0


async def test_retry_of_released_claim_claims_again(node):
    """Its first response would name tasks that its caller no longer holds."""
    node.backend.hold_outcomes = True
    gone = node.wait("/a", key="k")
    node.backend.tell()
    node.insert("x")
    gone.give_up()
    node.backend.hold_outcomes = False
    node.backend.tell()
    again = node.wait("/a", key="k")
    (outcome,) = again.told
    assert [(row.id, row.version) for row in outcome.tasks] == [("x", 3)]


async def test_cancelled_long_poll_without_tasks_releases_nothing(node):
    node.backend.hold_outcomes = True
    waiter = node.wait("/a")
    waiter.give_up()
    node.backend.tell()
    assert op.MODIFY not in node.backend.kinds()
    assert node.service.waiting() == 0


async def test_cancelled_long_poll_ignores_failed_claim(node):
    node.backend.hold_claims = True
    waiter = node.wait("/a")
    waiter.give_up()
    node.backend.fail(UNAVAILABLE)
    assert (waiter.told, node.service.waiting()) == ([], 0)


async def test_long_poll_cancel_is_no_op_when_repeated_or_late(node):
    node.insert("x")
    served = node.wait("/a", claimant="w2")
    served.give_up()
    served.give_up()
    waiting = node.wait("/a")
    assert node.service.waiting() == 1
    waiting.give_up()
    waiting.give_up()
    assert node.service.waiting() == 0
    assert await node.held_by("w2") == ["x"]


async def test_long_poll_ends_with_claim_rejection(node):
    node.submit(modify(inserts=[op.Insert("/b", "y")], key="k"))
    waiter = node.wait("/a", key="k", fingerprint=b"other")
    (refused,) = waiter.told
    assert isinstance(refused, Refused)
    assert refused.code == "idempotency_key_reused"
    assert node.service.waiting() == 0


async def test_drain_responds_to_every_long_poll(node):
    waiters = [node.wait("/a"), node.wait("/a", "/b")]
    node.backend.hold_outcomes = True
    under_way = node.wait("/c")
    node.service.drain()
    assert [waiter.ids for waiter in waiters] == [[], []]
    assert under_way.told == []
    node.backend.tell()
    assert under_way.ids == []
    assert node.service.waiting() == 0


async def test_drain_rejects_new_long_polls(node):
    node.service.drain()
    (outcome,) = node.wait("/a").told
    assert isinstance(outcome, NotDone)
    assert outcome.code == "unavailable"


async def test_long_poll_is_rejected_above_max_waiters():
    node = WaitingNode(Limits(max_waiters=2))
    waiters = [node.wait("/a") for _ in range(3)]
    (refused,) = waiters[2].told
    assert isinstance(refused, Refused)
    assert (refused.code, refused.limit_name, refused.limit) == ("too_busy", "max_waiters", 2)
    waiters[0].give_up()
    assert node.wait("/a").told == []
    await node.service.stop()


# --- coroutine callers ----------------------------------------------------------------------------------


async def test_wait_claim_returns_tasks(node):
    task = asyncio.ensure_future(node.service.wait_claim(claim("/a"), LONG_MS))
    await asyncio.sleep(0)
    node.insert("x")
    index, outcome = await task
    assert index > 0
    assert [row.id for row in outcome.tasks] == ["x"]


async def test_wait_claim_cancellation_removes_waiter(node):
    task = asyncio.ensure_future(node.service.wait_claim(claim("/a", claimant="gone"), LONG_MS))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert node.service.waiting() == 0
    node.insert("x")
    assert await node.held_by("gone") == []


@pytest.mark.parametrize("answer_first", [True, False])
async def test_wait_claim_cancellation_racing_response_releases_tasks(node, answer_first):
    task = asyncio.ensure_future(node.service.wait_claim(claim("/a", claimant="gone"), LONG_MS))
    await asyncio.sleep(0)
    if answer_first:
        node.insert("x")
    task.cancel()
    if not answer_first:
        node.insert("x")
    with pytest.raises(asyncio.CancelledError):
        await task
    assert await node.held_by("gone") == []
    assert node.wait("/a").ids == ["x"]
    assert node.service.waiting() == 0
