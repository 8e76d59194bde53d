"""The relay on a manual clock: when it wakes, and what each subscriber gets when writes are refused or lost."""

from itertools import count

import pytest
import pytest_asyncio
from msgspec import json
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq.wire.durations import HOUR_MS
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics import relay
from raftq_cluster.service.topics.delivery import CLAIMANT
from raftq_cluster.service.topics.stored import NAMESPACE, id_of
from raftq_cluster.service.topics.topic_store import TopicStore

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node():
    async with topic_node() as node:
        yield node


async def test_relay_copies_message_with_its_group_priority_and_headers(node):
    await node.subscribe(MAIL, POINTS)
    await node.publish(7, group="acme", priority=3, headers={"order": "7"}, key="order-7")
    for queue in (MAIL, POINTS):
        (copy,) = await node.tasks(queue)
        assert (bytes(copy.value), copy.group, copy.priority) == (b"7", "acme", 3)
        assert not copy.key
        assert copy.headers == {"order": "7"}
    assert await node.tasks(PAID) == []


async def test_relay_wakes_when_delayed_message_is_due(node):
    await node.publish(7, delay_ms=60_000)
    await node.subscribe(MAIL)
    await node.after(59_999)
    assert await node.values(MAIL) == []
    await node.after(1)
    assert await node.values(MAIL) == [7]


async def test_relay_delays_only_copies_of_full_subscriber(node):
    others = [f"/app/other{number}" for number in range(6)]
    await node.subscribe(MAIL, *others)
    await node.ask("configure", pattern=MAIL, max_tasks=2)
    await node.publish(*range(5))
    assert len(await node.values(MAIL)) == 2
    await node.ask("configure", pattern=MAIL)
    await node.after(1_000)
    for queue in (MAIL, *others):
        assert await node.values(queue) == list(range(5))
    assert await node.tasks(PAID) == []


async def test_relay_does_no_work_while_nothing_is_due(node, monkeypatch):
    await node.subscribe(MAIL)
    await node.publish(1)
    await node.publish(2, delay_ms=60_000)
    reads = []
    monkeypatch.setattr(node.backend, "read", reads.append)
    await node.ask("modify", inserts=[{"queue": MAIL}])
    index = node.backend.status().index
    await node.after(59_000)
    assert (reads, node.backend.status().index) == ([], index)


async def test_relay_leaves_no_timer_after_the_last_message(node):
    await node.publish(1)
    await node.ask("modify", inserts=[{"queue": MAIL, "delay_ms": 1_000}])
    index = node.backend.status().index
    await node.after(HOUR_MS)
    assert node.backend.status().index == index


async def test_relay_wakes_when_topic_is_resumed(node):
    await node.subscribe(MAIL)
    await node.ask("configure", pattern="/shop/*", paused=True)
    await node.publish(7)
    assert await node.values(MAIL) == []
    await node.ask("configure", pattern="/shop/*")
    await node.after(0)
    assert await node.values(MAIL) == [7]


async def test_relay_keeps_retrying_for_the_subscribers_of_the_first_delivery(node):
    await node.subscribe(MAIL)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(1, 2)
    await node.subscribe(POINTS)
    for _ in range(30):
        await node.after(HOUR_MS)
    (message,) = await node.tasks(PAID)
    assert message.at == node.clock.time_ms() + HOUR_MS
    await node.ask("unsubscribe", topic=PAID, queue=MAIL)
    await node.after(HOUR_MS)
    assert await node.tasks(PAID) == await node.tasks(POINTS) == []


async def test_relay_delivers_soon_after_long_outage_of_the_subscriptions(node, monkeypatch):
    async def refuse(*_arguments):
        raise Refusal("unavailable", "their shard is down")

    await node.subscribe(MAIL)
    with monkeypatch.context() as patch:
        patch.setattr(TopicStore, "subscribers", refuse)
        await node.publish(7)
        for _ in range(15):
            await node.after(HOUR_MS)
    await node.after(30_000)
    assert await node.values(MAIL) == [7]


async def test_bottleneck_of_topic_is_its_full_subscriber(node):
    await node.subscribe(MAIL)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(1, 2)
    (found,) = (await node.ask("bottlenecks", exact=[PAID])).bottlenecks
    assert (found.code, found.do) == ("retry", f"to see the cause: raftq topics --path {PAID}")


async def test_bottleneck_of_topic_can_be_its_rate(node):
    await node.ask("configure", pattern=PAID, rate="1/h", burst=1)
    await node.publish(1, 2)
    (found,) = (await node.ask("bottlenecks", exact=[PAID])).bottlenecks
    assert found.code == "rate"


async def test_relay_counts_copies_in_the_quota_of_the_subscriber(node):
    node.service.enable_quotas({"mail": Cap(max_tasks=8)})
    await node.subscribe(MAIL, POINTS)
    await node.publish(*range(30))
    assert len(await node.values(MAIL)) <= 16  # the headroom is at most as large as the quota
    assert await node.values(POINTS) == list(range(30))


async def test_relay_loses_no_message_while_the_publisher_is_over_its_quota(node):
    await node.subscribe(MAIL, POINTS)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(0)
    await node.publish(*range(1, 20), delay_ms=1_000)
    node.service.enable_quotas({"shop": Cap(max_stored_bytes=1_000)})
    for _ in range(15):
        await node.after(HOUR_MS)
    assert len(await node.tasks(PAID)) == 19
    await node.ask("configure", pattern=MAIL)
    await node.after(HOUR_MS)
    assert await node.values(MAIL) == await node.values(POINTS) == list(range(20))


async def test_relay_copies_value_of_the_largest_size(node):
    await node.subscribe(MAIL, POINTS)
    value = "x" * (node.service.limits.max_value_bytes - 2)
    await node.publish(value)
    assert await node.values(MAIL) == await node.values(POINTS) == [value]


async def test_relay_copies_message_with_key_once(node):
    await node.subscribe(MAIL)
    for _ in range(2):
        await node.publish(7, key="order-7", if_key_exists="keep")
        await node.after(HOUR_MS)
    assert await node.values(MAIL) == [7]


@pytest.mark.parametrize(
    ("owed", "expected"), [([MAIL, "/secret/x"], [MAIL]), (7, [MAIL, POINTS]), ([], [])]
)
async def test_relay_lets_forged_header_only_narrow_the_subscribers(node, owed, expected):
    await node.subscribe(MAIL, POINTS)
    await node.publish(7, job_header={"owed": owed, "topic": "/other", "validated": "x"})
    assert [it for it in (MAIL, POINTS, "/secret/x") if await node.tasks(it)] == expected
    for copy in await node.tasks(MAIL):
        assert json.decode(copy.job_header) == {"topic": PAID}


async def test_relay_ignores_docs_that_are_no_subscriptions(node):
    docs = [
        {"namespace": NAMESPACE, "key": PAID, "secondary_key": queue, "id": id_of(PAID, queue)}
        for queue in ("", PAID, "/a b/c", MAIL)
    ]
    await node.ask("modify", doc_inserts=docs)
    await node.publish(7)
    assert [it.name for it in (await node.ask("queues")).queues] == [MAIL]
    assert [it.queue for it in (await node.ask("subscriptions")).subscriptions] == [MAIL]


async def test_relay_copies_nothing_of_cancelled_message(node):
    await node.subscribe(MAIL)
    (message,) = await node.publish(7, delay_ms=1_000)
    await node.ask("cancel", ids=[message.id])
    await node.after(1_000)
    assert await node.tasks(MAIL) == []


@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("lost", range(1, 8))
async def test_relay_copies_once_if_an_outcome_is_lost(node, monkeypatch, lost, is_applied):
    monkeypatch.setattr(relay, "RETRY_S", 0)
    others = ["/a/first", "/z/last"]
    await node.subscribe(MAIL, *others)
    await node.ask("configure", pattern=MAIL, max_tasks=1)
    await node.publish(0)
    submit, numbers = node.backend.submit, count(1)

    def lossy(operations, sink):
        if getattr(operations[0], "claimant", "") != CLAIMANT or next(numbers) != lost:
            return submit(operations, sink)
        if is_applied:
            submit(operations, discard_outcomes)
        return sink(0, [NotDone("outcome_unknown", "lost")] * len(operations))

    monkeypatch.setattr(node.backend, "submit", lossy)
    await node.publish(1, 2)
    await node.ask("configure", pattern=MAIL)
    for _ in range(2):  # the lost outcome may be that of a claim after the first hour
        await node.after(HOUR_MS)
    assert [await node.values(queue) for queue in (MAIL, *others)] == [[0, 1, 2]] * 3
