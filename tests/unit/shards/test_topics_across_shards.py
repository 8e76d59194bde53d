"""Neither a restore nor a move of a prefix keeps messages from their subscribers."""

import asyncio

import pytest
from tests.support.in_process.services import ask
from tests.support.in_process.shard_pair import ids_in, joined_shards, moved
from tests.support.in_process.topics import MAIL, PAID

from raftq.testing import ManualClock
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio


async def exported(clock, prefixes, *, subscribes=True, moves=()):
    """Return a function that yields the export of two shards, in which a message waits."""
    async with joined_shards(clock.time_ms, other=prefixes) as shards:
        if subscribes:
            await ask(shards["main"], "subscribe", topic=PAID, queue=MAIL)
        for prefix in moves:
            await moved(shards, prefix, "other")
        await ask(shards["main"], "modify", inserts=[{"queue": PAID, "delay_ms": 1_000}])
        file = [chunk async for chunk in shards["main"].export()]
    clock.jump(1_000)

    async def chunks():
        for chunk in file:
            yield chunk

    return chunks


@pytest.mark.parametrize("replaces", [False, True])
@pytest.mark.parametrize(
    ("prefixes", "moves", "of_topic", "of_subscriptions"),
    [
        ("shop, mail", (), "other", "main"),
        ("raftq-subscriptions", (), "main", "other"),
        ("other", ("raftq-subscriptions",), "main", "other"),
    ],
)
async def test_import_of_messages_waits_for_their_subscriptions(
    prefixes, moves, of_topic, of_subscriptions, replaces
):
    clock = ManualClock()
    chunks = await exported(clock, prefixes, moves=moves)
    async with joined_shards(clock.time_ms, other=prefixes) as shards:
        with pytest.raises(Refusal, match=f"import the shard {of_subscriptions} first") as refused:
            await shards[of_topic].import_state(chunks(), replaces=replaces)
        assert refused.value.code == "import_refused"
        for shard in (of_subscriptions, of_topic):
            await shards[shard].import_state(chunks(), replaces=replaces)
            await asyncio.sleep(5)
        assert len(await ids_in(shards["main"], MAIL)) == 1


@pytest.mark.parametrize(("prefixes", "shard"), [("other", "main"), ("shop", "other")])
async def test_import_of_messages_without_subscriber_is_possible(prefixes, shard):
    clock = ManualClock()
    chunks = await exported(clock, prefixes, subscribes=False)
    async with joined_shards(clock.time_ms, other=prefixes) as shards:
        await shards[shard].import_state(chunks(), is_paused=shard == "other")


@pytest.mark.parametrize(("first", "second"), [("shop", "mail"), ("mail", "shop")])
async def test_move_prefix_separates_topic_from_subscriber_only_if_forced(first, second):
    async with joined_shards(other="other") as shards:
        service = shards["other"]
        await ask(service, "subscribe", topic=PAID, queue=MAIL)
        with pytest.raises(Refusal, match=f"separate {PAID} from its subscriber {MAIL}"):
            await ask(service, "move_prefix", prefix=first, shard="other")
        assert (await moved(shards, first, "other", force=True)).owner == "other"
        assert (await moved(shards, second, "other")).owner == "other"


async def test_move_prefix_takes_topic_and_subscriber_along():
    async with joined_shards(other="other") as shards:
        await ask(shards["main"], "subscribe", topic=PAID, queue="/shop/ship")
        assert (await moved(shards, "shop", "other")).owner == "other"
