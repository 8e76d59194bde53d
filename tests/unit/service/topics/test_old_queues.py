"""Queues that had the name of a topic before log format 2: no upgrade or import lets the relay drop tasks."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.in_process.topics import MAIL, PAID, topic_node

from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics import relay

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def old(monkeypatch):
    monkeypatch.setattr(relay, "RETRY_S", 0)
    async with topic_node(FIRST) as node:
        yield node


async def problem_of(node):
    (problem,) = [it for it in (await node.ask("problems")).problems if it.queue == PAID]
    return problem


async def test_relay_lets_messages_wait_for_the_upgrade(old):
    await old.subscribe(MAIL)
    await old.publish(7)
    problem = await problem_of(old)
    assert (problem.queue, problem.do) == (PAID, "raftq cluster upgrade")
    assert await old.values(MAIL) == []
    await old.ask("upgrade_cluster")
    old.backend._machine.rules = NEWEST
    await old.after(0)
    assert await old.values(MAIL) == [7]


async def test_problems_name_queue_with_the_name_of_a_topic(old):
    await old.publish(7)
    problem = await problem_of(old)
    assert problem.what == f"{PAID} has the name of a topic, but no subscriber"


@pytest.mark.parametrize("use", ["task", "dead letter", "worker"])
async def test_upgrade_is_refused_while_queue_with_the_name_of_a_topic_is_in_use(old, use):
    waiting = asyncio.ensure_future(old.ask("claim", queues=[PAID], wait_ms=60_000, limit=1))
    if use != "worker":
        waiting.cancel()
        (task,) = await old.publish(7)
    if use == "dead letter":
        change = {"id": task.id, "version": 0, "queue": f"{PAID}/err", "err": "boom"}
        await old.ask("modify", changes=[change])
    await old.after(0)
    with pytest.raises(Refusal, match=f"nodes would take {PAID} for a topic") as refused:
        await old.ask("upgrade_cluster")
    waiting.cancel()
    assert refused.value.code == "change_refused"


@pytest.mark.parametrize("replaces", [False, True])
async def test_import_of_old_export_needs_pause_if_it_has_the_name_of_a_topic(old, replaces):
    await old.publish(7)
    file = [chunk async for chunk in old.service.export()]

    async def chunks():
        for chunk in file:
            yield chunk

    async with topic_node() as new:
        with pytest.raises(Refusal, match=f"take {PAID} for one.*--paused"):
            await new.service.import_state(chunks(), replaces=replaces)
        await new.service.import_state(chunks(), replaces=replaces, is_paused=True)
        await new.after(0)
        assert await new.values(PAID) == [7]


async def test_import_keeps_subscriptions_and_owed_copies():
    async with topic_node() as source, topic_node() as target:
        await source.subscribe(MAIL, "/other/job")
        await source.ask("configure", pattern=MAIL, max_tasks=1)
        await source.publish(1, 2)
        await source.ask("configure", pattern=MAIL)
        await target.service.import_state(source.service.export())
        await target.after(1_000)
        assert await target.values(MAIL) == await target.values("/other/job") == [1, 2]
