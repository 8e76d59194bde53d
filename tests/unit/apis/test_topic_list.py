"""The verbs for subscriptions and topics: their limits, and what each team sees."""

import pytest
import pytest_asyncio
from msgspec import UNSET
from tests.support.in_process.services import ask, token
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq.wire import subscriptions
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        yield node


@pytest.mark.parametrize(
    ("topic", "queue"),
    [
        ("/shop/order", MAIL),
        (f"{PAID}/err", MAIL),
        (PAID, "/shop/raftq-topics/other"),
        (PAID, f"{MAIL}/err"),
        (PAID, "/mail/raftq-schedules"),
        (PAID, "/mail/*"),
        ("/shop/raftq-topics/*", MAIL),
        ("/shop/raftq-topics/", MAIL),
    ],
)
async def test_subscribe_refuses_other_kinds_of_queues(node, topic, queue):
    with pytest.raises(Refusal) as refused:
        await node.ask("subscribe", topic=topic, queue=queue)
    assert refused.value.code == "invalid"


@pytest.mark.parametrize("limit", ["max_subscribers", "max_subscriptions"])
async def test_subscribe_refuses_more_than_the_limit(node, monkeypatch, limit):
    monkeypatch.setattr(subscriptions, limit.upper(), 1)
    await node.subscribe(MAIL, MAIL)
    with pytest.raises(Refusal, match=limit):
        await node.subscribe(POINTS)


async def test_subscribe_without_code_takes_over_permanently(node):
    for in_code in (True, False, True):
        await node.subscribe(MAIL, in_code=in_code)
    assert [it.in_code for it in (await node.ask("subscriptions")).subscriptions] == [False]


async def test_topics_count_backlog_owed_and_unrouted_messages(node):
    await node.publish(1, 2)
    await node.subscribe(MAIL, POINTS)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(3, 4, 5, "large" * 10_000)
    await node.publish(6, delay_ms=60_000)
    (topic,) = (await node.ask("topics")).topics
    assert (topic.name, topic.backlog, topic.delayed, topic.unrouted) == (PAID, 3, 1, 2)
    assert [(it.queue, it.owed) for it in topic.subscribers] == [(POINTS, 0), (MAIL, 3)]
    assert "max_tasks" in topic.subscribers[1].error


async def test_topics_show_only_what_the_token_may_read(node):
    await node.subscribe(MAIL, POINTS)
    await node.publish(1)
    (topic,) = (await ask(token(node.service, "mail", "all:/mail/*"), "topics")).topics
    assert ([it.queue for it in topic.subscribers], topic.backlog) == ([MAIL], UNSET)
    assert (await ask(token(node.service, "other", "all:/other/*"), "topics")).topics == []


async def test_topics_select_by_path_of_topic_or_subscriber(node):
    await node.subscribe(MAIL)
    await node.publish(1, queue="/zoo/raftq-topics/fed")
    for path, names in (("/mail", [PAID]), ("/zoo", ["/zoo/raftq-topics/fed"]), ("/sh", [])):
        assert [it.name for it in (await node.ask("topics", path=path)).topics] == names
    assert (await node.ask("topics", limit=1)).more


async def test_rerun_publishes_unrouted_message_to_everybody(node):
    (message,) = await node.publish(7)
    await node.subscribe(MAIL, POINTS)
    await node.ask("rerun", id=message.id)
    await node.after(0)
    assert await node.values(MAIL) == await node.values(POINTS) == [7]


async def test_topics_do_not_count_delivered_message_by_its_text(node):
    await node.subscribe(MAIL)
    await node.publish({"note": subscriptions.NO_SUBSCRIBER})
    assert (await node.ask("topics")).topics[0].unrouted == 0
