"""Topics on each backend and across shards: each subscriber gets exactly one copy of each message."""

import asyncio
from contextlib import asynccontextmanager

import psycopg
import pytest
from msgspec import UNSET, json
from tests.support.in_process.backend_subjects import NodeOverPostgres
from tests.support.in_process.services import ask, other_shard, postgres, raft, started, token
from tests.support.in_process.shard_pair import joined_shards, moved
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.server import fresh_schema, shared_server

from raftq.postgres import insert
from raftq.testing import ManualClock
from raftq.wire.membership import MovePrefixRequest
from raftq_cluster.apis.diagnostics.thresholds import UNSERVED_MS
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.shards import server as shard_server

pytestmark = pytest.mark.asyncio
PAID = "/shop/raftq-topics/paid"
MAIL, POINTS = "/mail/receipt", "/loyalty/points"


def apart_from_subscriptions():
    return other_shard("shop, mail, loyalty")


@asynccontextmanager
async def two_postgres_nodes():
    async with (
        fresh_schema(shared_server()) as database,
        started(NodeOverPostgres(shared_server(), database).backend) as service,
        started(NodeOverPostgres(shared_server(), database).backend),
    ):
        yield service


async def publish(service, *values):
    await ask(service, "modify", inserts=[{"queue": PAID, "value": value} for value in values])


async def received(service, queue, count=1):
    """Claim copies until there are ``count``, and return their values."""
    values = []
    while len(values) < count:
        tasks = (await ask(service, "claim", queues=[queue], limit=100, wait_ms=30_000)).tasks
        assert tasks
        values += [json.decode(task.value) for task in tasks]
    return sorted(values)


async def listed_when(service, is_done):
    async with asyncio.timeout(30):
        while not is_done(topic := (await ask(service, "topics")).topics[0]):
            await asyncio.sleep(0)
    return topic


@pytest.mark.parametrize("site", [raft, two_postgres_nodes, apart_from_subscriptions])
async def test_relay_gives_each_subscriber_one_copy(site):
    async with site() as service:
        for queue in (MAIL, POINTS):
            team = token(service, "team", f"all:{queue}", "read:/shop/raftq-topics/*")
            await ask(team, "subscribe", topic=PAID, queue=queue)
        values = sorted([*map(str, range(20)), "large enough to be moved to disk" * 1_000])
        publisher = token(service, "shop", f"insert:{PAID}")
        await asyncio.gather(*[publish(publisher, value) for value in values])
        await listed_when(service, lambda topic: not topic.backlog)
        for queue in (MAIL, POINTS):
            assert await received(service, queue, len(values)) == values


@pytest.mark.parametrize("site", [raft, two_postgres_nodes, apart_from_subscriptions])
async def test_relay_gives_full_subscriber_one_copy_once_it_has_room(site):
    async with site() as service:
        for queue in (MAIL, POINTS):
            await ask(service, "subscribe", topic=PAID, queue=queue)
        await ask(service, "configure", pattern=MAIL, max_tasks=1)
        values = sorted([*map(str, range(20)), "large enough for a step of its own" * 10_000])
        await publish(service, *values)
        assert await received(service, POINTS, len(values)) == values
        topic = await listed_when(service, lambda topic: topic.subscribers[1].error)
        assert "max_tasks" in topic.subscribers[1].error
        assert topic.subscribers[1].health == "blocked"
        for name, health in ((MAIL, "blocked"), (POINTS, "healthy")):
            (seen,) = (await ask(token(service, "team", f"read:{name}*"), "topics")).topics
            assert [(each.health, each.owed) for each in seen.subscribers] == [(health, 0)]
            assert (seen.backlog, seen.missing) == (UNSET, [])
        await ask(service, "configure", pattern=MAIL)
        await listed_when(service, lambda topic: not topic.backlog)
        assert await received(service, MAIL, len(values)) == values


@pytest.mark.parametrize("site", [raft, postgres, apart_from_subscriptions])
async def test_topics_count_messages_without_subscriber(site):
    async with site() as service:
        await publish(service, 1, 2)
        # The counts come from separate reads, between which the relay can run.
        topic = await listed_when(service, lambda it: it.unrouted >= 2 and not it.backlog)
        assert (topic.name, topic.subscribers, topic.unrouted) == (PAID, [], 2)


@pytest.mark.parametrize("site", [raft, postgres, apart_from_subscriptions])
async def test_topics_report_health_and_counts_of_readable_subscribers(site):
    async def subscribers(client):
        (topic,) = (await ask(client, "topics")).topics
        return [
            (each.health, each.waiting, each.retrying, each.failed) for each in topic.subscribers
        ]

    async with site() as service:
        for queue in (MAIL, POINTS):
            await ask(service, "subscribe", topic=PAID, queue=queue)
        await publish(service, *range(4))
        await listed_when(service, lambda topic: not topic.backlog)
        assert await subscribers(service) == [("healthy", 4, 0, 0)] * 2
        fates = [{"delay_ms": 3_600_000}] * 2 + [{"queue": f"{MAIL}/err"}]
        tasks = (await ask(service, "tasks", queue=MAIL, limit=3)).tasks
        changes = [
            {"id": task.id, "version": task.version, "err": "OSError", **fate}
            for task, fate in zip(tasks, fates, strict=True)
        ]
        await ask(service, "modify", changes=changes)
        await ask(service, "configure", pattern=POINTS, paused=True)
        assert await subscribers(service) == [("paused", 4, 0, 0), ("failing", 1, 2, 1)]
        team = token(service, "team", f"read:{PAID}", f"read:{MAIL}*")
        unknown = ("unknown", UNSET, UNSET, UNSET)
        assert await subscribers(team) == [unknown, ("failing", 1, 2, 1)]


async def test_topics_call_no_subscriber_healthy_whose_jobs_wait_without_a_worker():
    async with apart_from_subscriptions() as service:
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        await publish(service, 1)
        await asyncio.sleep(UNSERVED_MS / 1_000 + 2)
        (topic,) = (await ask(service, "topics")).topics
        assert topic.subscribers[0].health == "late"
        await publish(service, 2)
        await received(service, MAIL)
        (topic,) = (await ask(service, "topics")).topics
        assert topic.subscribers[0].health == "healthy"


async def test_topics_call_subscriber_paused_whose_jobs_wait_in_a_paused_group():
    async with apart_from_subscriptions() as service:
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        await ask(service, "pause_group", queue=MAIL, group="acme")
        await ask(service, "modify", inserts=[{"queue": PAID, "group": "acme"}])
        await asyncio.sleep(UNSERVED_MS / 1_000 + 2)
        (topic,) = (await ask(service, "topics")).topics
        assert topic.subscribers[0].health == "paused"


async def test_topics_call_no_subscriber_healthy_if_its_shard_cannot_say_what_is_owed(monkeypatch):
    async with apart_from_subscriptions() as service:
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        await ask(service, "configure", pattern=MAIL, max_tasks=1)
        await publish(service, 1, 2)
        await listed_when(service, lambda topic: topic.subscribers[0].owed)
        # As in a shard of 0.2.0.
        monkeypatch.setattr(shard_server, "is_forwarded", lambda verb: verb.name != "topics")
        (topic,) = (await ask(service, "topics")).topics
        assert topic.backlog
        assert topic.subscribers[0].health == "unknown"


async def test_reason_of_a_parked_message_names_no_failure():
    async with raft() as service:
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        await ask(service, "configure", pattern=MAIL, max_tasks=1)
        await publish(service, 1, 2)
        await listed_when(service, lambda topic: topic.subscribers[0].owed)
        (message,) = (await ask(service, "tasks", queue=PAID)).tasks
        reason = await ask(service, "reason", id=message.id)
        assert reason.text == "it waits until each subscriber can take its copy"
        assert reason.do == f"to see which cannot: raftq topics --path {PAID}"


async def test_relay_on_postgres_copies_only_committed_sql_inserts():
    async with (
        fresh_schema(shared_server()) as database,
        started(postgres_backend(database)) as service,
        await psycopg.AsyncConnection.connect(database.dsn) as connection,
    ):
        options = {"job_header": {"expected": [MAIL]}, "wake": True, "schema": database.schema}
        for value, end in ((1, connection.rollback), (2, connection.commit)):
            await insert(connection, PAID, value, **options)
            await end()
        while not any(topic.missing for topic in (await ask(service, "topics")).topics):
            await asyncio.sleep(0.01)
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        assert await received(service, MAIL) == [2]


async def test_subscribe_refuses_queue_in_another_shard():
    async with other_shard("mail") as service:
        with pytest.raises(Refusal, match="in different shards"):
            await ask(service, "subscribe", topic=PAID, queue=MAIL)


async def test_relay_holds_copy_while_a_move_separates_the_subscriber():
    clock = ManualClock()
    async with joined_shards(clock.time_ms, other="other") as shards:
        service = shards["main"]
        for queue in (MAIL, POINTS):
            await ask(service, "subscribe", topic=PAID, queue=queue)
        await moved(shards, "mail", "other", force=True)
        await publish(service, 7)
        assert await received(service, POINTS) == [7]
        topic = await listed_when(service, lambda topic: topic.subscribers[1].owed)
        assert "shard" in topic.subscribers[1].error
        await moved(shards, "shop", "other", force=True)
        clock.jump(1_000)
        assert await received(service, MAIL) == [7]


async def test_relay_serves_the_others_while_the_move_of_a_subscriber_stalls():
    async with joined_shards(other="other") as shards:
        service = shards["main"]
        for queue in (MAIL, POINTS):
            await ask(service, "subscribe", topic=PAID, queue=queue)
        await service.move_prefix(MovePrefixRequest(prefix="mail", shard="other", force=True))
        shards.lose("other")
        await publish(service, 7)
        for wait_s in (1, 120):
            await asyncio.sleep(wait_s)
            for queue in (POINTS, PAID):
                assert len((await ask(service, "tasks", queue=queue)).tasks) == 1


async def test_relay_finds_subscriptions_that_have_moved():
    async with joined_shards(other="other") as shards:
        await ask(shards["main"], "subscribe", topic=PAID, queue=MAIL)
        moving = asyncio.create_task(moved(shards, "raftq-subscriptions", "other"))
        count = 0
        while not moving.done():
            await publish(shards["main"], count := count + 1)
            await asyncio.sleep(0)
        await moving
        assert await received(shards["main"], MAIL, count) == list(range(1, count + 1))


async def test_relay_postpones_messages_while_the_subscriptions_are_out_of_reach():
    clock = ManualClock()
    async with joined_shards(clock.time_ms, other="shop, mail") as shards:
        service = shards["other"]
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        shards.lose("main")
        await publish(service, 7)
        async with asyncio.timeout(30):
            while not (await ask(service, "tasks", queue=PAID)).tasks[0].err:
                await asyncio.sleep(0)
        shards.away.clear()
        await shards.until_joined()
        clock.jump(1_000)
        assert await received(service, MAIL) == [7]


async def test_problems_report_unused_subscription_in_another_shard():
    clock = ManualClock()
    async with joined_shards(clock.time_ms, other="shop, mail") as shards:
        service = shards["main"]
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        await publish(service, 7)
        await listed_when(service, lambda topic: not topic.backlog)
        clock.jump(3_600_000)
        problems = (await ask(service, "problems")).problems
        assert [it.queue for it in problems if it.kind == "subscription_unused"] == [MAIL]


async def test_undo_of_parked_message_sends_only_the_copy_that_it_owes():
    async with raft() as service:
        await ask(service, "configure", pattern="/shop/*", undo_ms=60_000)
        await ask(service, "configure", pattern=POINTS, max_tasks=1)
        for queue in (MAIL, POINTS):
            await ask(service, "subscribe", topic=PAID, queue=queue)
        await publish(service, "first", "parked")
        assert await received(service, MAIL, 2) == ["first", "parked"]
        deletion = await ask(service, "delete_tasks", queue=PAID)
        assert deletion.undoable == 1
        await ask(service, "configure", pattern=POINTS)
        await ask(service, "requeue", path="/shop", state="cancelled", since=deletion.before)
        assert await received(service, POINTS, 2) == ["first", "parked"]
        assert (await ask(service, "claim", queues=[MAIL])).tasks == []
