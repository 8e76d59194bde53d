"""``rerun`` with ``to`` gives one subscriber the copy that the relay would have made, on each backend."""

import asyncio

import pytest
from msgspec import json
from tests.support.in_process.services import ask, other_shard, postgres, raft, token
from tests.support.in_process.topics import MAIL, PAID, POINTS, topic_node

from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio
LARGE = "large enough to be moved to disk" * 1_000


def apart_from_subscriptions():
    return other_shard("shop, mail, loyalty")


async def delivered(service, **fields):
    """Publish the message "m", and return the copy that the subscriber ``POINTS`` gets."""
    await ask(service, "subscribe", topic=PAID, queue=POINTS)
    await ask(service, "modify", inserts=[{"queue": PAID, "id": "m", **fields}])
    return await claimed(service, POINTS)


async def claimed(service, queue):
    (task,) = (await ask(service, "claim", queues=[queue], wait_ms=30_000, claimant="w")).tasks
    return task


def contents(task):
    fields = ("value", "value_b64", "group", "priority", "headers", "kind", "keep_ms")
    return [getattr(task, name) for name in fields], json.decode(task.job_header)


@pytest.mark.parametrize("site", [raft, postgres, apart_from_subscriptions])
@pytest.mark.parametrize(
    "message",
    [{"value": {"order": 7}}, {"value_b64": "AP8="}, {"value": LARGE, "key": "k"}],
    ids=["recorded", "bytes", "large and kept"],
)
async def test_rerun_to_subscriber_makes_the_copy_of_the_relay(site, message):
    headers = {"order": "7", "raftq-shield": "on"}
    fields = {"group": "acme", "priority": 3, "headers": headers, "job_header": {"meta": {}}}
    async with site() as service:
        by_relay = await delivered(service, **message, **fields)
        team = token(service, "mail", f"insert:{MAIL}", f"read:{PAID}*")
        assert (await ask(team, "rerun", id="m", to=MAIL, dry_run=True)).id == ""
        await ask(team, "rerun", id="m", to=MAIL, idempotency_key="once")
        assert contents(await claimed(service, MAIL)) == contents(by_relay)
        counts = [len((await ask(service, "tasks", queue=name)).tasks) for name in (MAIL, POINTS)]
        assert counts == [1, 1]


async def test_rerun_to_subscriber_is_applied_once_even_after_its_key_has_expired():
    async with topic_node() as node:
        await node.ask("configure", pattern=MAIL, history_ms=10**9)
        await delivered(node.service)
        request = {"id": "m", "to": MAIL, "idempotency_key": "once"}
        first = await node.ask("rerun", **request)
        while_waiting = await node.ask("rerun", **request, claimant="other")
        copy = await claimed(node.service, MAIL)
        await node.ask("modify", deletes=[{"id": copy.id, "version": 1}], claimant="w")
        await node.after(86_400_000)
        await asyncio.sleep(1)
        later = await node.ask("rerun", **request)
        assert [reply.duplicate for reply in (first, while_waiting, later)] == [
            False,
            True,
            True,
        ]
        assert not await node.tasks(MAIL)
        assert not (await node.ask("rerun", **request | {"idempotency_key": "again"})).duplicate


async def test_rerun_to_full_subscriber_can_be_repeated():
    async with topic_node() as node:
        await delivered(node.service)
        await node.ask("configure", pattern=POINTS, max_tasks=1)
        with pytest.raises(Refusal, match="max_tasks"):
            await node.ask("rerun", id="m", to=POINTS, idempotency_key="once")
        await node.ask("configure", pattern=POINTS)
        await node.ask("rerun", id="m", to=POINTS, idempotency_key="once")
        assert len(await node.tasks(POINTS)) == 2


@pytest.mark.parametrize(
    ("grants", "to", "error"),
    [
        ([f"all:{MAIL}"], MAIL, "there is no task m"),
        (["read:*"], MAIL, f"permission insert on queue {MAIL}"),
        (["all:*"], PAID, "cannot subscribe"),
        (["all:*"], f"{MAIL}/done/gc=0", "cannot subscribe"),
    ],
)
async def test_rerun_to_subscriber_checks_permissions_and_queue(grants, to, error):
    async with topic_node() as node:
        await delivered(node.service)
        with pytest.raises(Refusal, match=error):
            await ask(token(node.service, "team", *grants), "rerun", id="m", to=to)


async def test_rerun_to_subscriber_refuses_job_that_is_no_message():
    async with topic_node() as node:
        await node.ask("modify", inserts=[{"queue": POINTS, "id": "j", "keep_ms": 1_000}])
        await node.ask("cancel", ids=["j"])
        with pytest.raises(Refusal, match="is no topic"):
            await node.ask("rerun", id="j", to=MAIL)
