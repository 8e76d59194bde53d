"""A subscription that a deploy removes is held first, so that a rollback loses no message."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq.wire.durations import HOUR_MS
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics.backlog import SCAN_S
from raftq_cluster.service.topics.janitor import INTERVAL_S
from raftq_cluster.service.topics.stored import HOLD_MS, NAMESPACE

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        await node.subscribe(MAIL, POINTS, in_code=True)
        yield node


async def unsubscribe(node, **fields):
    return (await node.ask("unsubscribe", topic=PAID, queue=MAIL, **fields)).changed


async def holds(node):
    (topic,) = (await node.ask("topics")).topics
    return {it.queue: it.held_until for it in topic.subscribers}


async def test_subscribe_delivers_the_messages_of_an_hour_of_hold(node):
    await unsubscribe(node)
    await node.publish(*range(250))
    await node.after(HOUR_MS)
    assert (await node.values(MAIL), await node.values(POINTS)) == ([], list(range(250)))
    await node.subscribe(MAIL, in_code=True)
    await node.after(2_000)
    assert await node.values(MAIL) == await node.values(POINTS) == list(range(250))


async def test_topics_list_held_subscription_which_workers_do_not_find(node):
    await unsubscribe(node)
    assert await holds(node) == {MAIL: node.clock.time_ms() + HOLD_MS, POINTS: 0}
    assert [it.queue for it in (await node.ask("subscriptions")).subscriptions] == [POINTS]


async def test_hold_expires_with_its_messages_however_often_it_is_repeated(node):
    await unsubscribe(node)
    await node.publish(7)
    await node.after(HOLD_MS - 1)
    assert not await unsubscribe(node)
    await node.subscribe(MAIL, in_code=True, held=True)
    await node.after(3_000)
    assert await holds(node) == {POINTS: 0}
    assert await node.tasks(PAID) == await node.tasks(MAIL) == []


async def test_expired_hold_is_deleted(node):
    await unsubscribe(node)
    await node.after(HOLD_MS)
    await asyncio.sleep(INTERVAL_S + 1)
    assert [it.secondary_key for it in (await node.ask("docs", namespace=NAMESPACE)).docs] == [
        POINTS
    ]


@pytest.mark.parametrize("expected", [[], [MAIL, POINTS]])
async def test_unsubscribe_with_drop_messages_ends_hold(node, expected):
    await unsubscribe(node)
    await node.publish(7, job_header={"expected": expected})
    assert await unsubscribe(node, drop_messages=True)
    await node.after(2_000)
    assert await node.tasks(PAID) == await node.tasks(MAIL) == []


async def test_unsubscribe_drops_messages_that_expect_a_full_subscriber(node):
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(1, 2, job_header={"expected": [MAIL]})
    await unsubscribe(node, drop_messages=True)
    await node.after(3_000)
    assert (await node.tasks(PAID), len(await node.tasks(MAIL))) == ([], 1)


async def test_message_waits_for_expected_subscriber_after_its_hold_has_expired(node):
    await unsubscribe(node)
    await node.after(HOLD_MS - 1_000)
    await node.publish(7, job_header={"expected": [MAIL]})
    await node.after(HOUR_MS // 2)
    await node.subscribe(MAIL, in_code=True)
    await asyncio.sleep(SCAN_S + 3)
    assert await node.values(MAIL) == [7]


async def test_unsubscribe_ends_explicit_subscription_at_once(node):
    await node.subscribe(MAIL)
    await unsubscribe(node)
    assert await holds(node) == {POINTS: 0}


async def test_subscribe_with_held_holds_only_new_subscription(node):
    await node.subscribe(MAIL, "/new/one", in_code=True, held=True)
    assert [queue for queue, until in (await holds(node)).items() if until] == ["/new/one"]


async def test_nothing_is_held_before_the_upgrade():
    async with topic_node(log_format=2) as node:
        await node.subscribe(MAIL, POINTS, in_code=True)
        await unsubscribe(node)
        with pytest.raises(Refusal, match="raftq cluster upgrade"):
            await node.subscribe(MAIL, in_code=True, held=True)
        assert await holds(node) == {POINTS: 0}
