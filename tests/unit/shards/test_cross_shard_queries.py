"""Queries across shards: the client never mistakes a partial result for a complete one."""

import asyncio

import pytest
from tests.support.in_process.shard_pair import client_of, joined_shards, put

from raftq import Unavailable
from raftq.wire.diagnosis import ProblemsRequest
from raftq.wire.events import TaskEventsRequest
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.core import queries
from raftq_cluster.service.access.authentication import Unauthenticated
from raftq_cluster.service.refusals import Refusal

pytestmark = pytest.mark.asyncio


def by_id(*ids):
    return queries.Tasks("", "", ids, len(ids), omit_values=True)


async def test_cross_shard_query_requires_token():
    async with joined_shards(mail="mail") as shards:
        with pytest.raises(Refusal, match="requires a token"):
            await call(Unauthenticated(shards["main"]), VERBS["problems"], ProblemsRequest())


async def test_history_is_unavailable_not_empty_during_shard_outage():
    async with joined_shards(mail="mail") as shards:
        await put(shards["mail"], ("/mail", "x"))
        shards.lose("mail")
        with pytest.raises(Refusal) as refused:
            await call(shards["main"], VERBS["task_events"], TaskEventsRequest(id="x"))
        assert refused.value.code == "unavailable"


@pytest.mark.parametrize("trouble", ["away", "silent"])
async def test_tasks_by_id_succeeds_without_unrelated_shards(trouble):
    async with joined_shards(mail="mail", sms="sms") as shards, client_of(shards["main"]) as client:
        await put(shards["mail"], ("/mail", "a"))
        await put(shards["mail"], ("/shop", "b"))
        if trouble == "away":
            shards.lose("sms")
        else:  # as without a leader
            shards.own("sms").read = lambda *_, **__: asyncio.Future()
        async with asyncio.timeout(60):
            assert [task.id for task in await client.tasks(id=["a", "b"])] == ["a", "b"]
            assert [row.id for row in (await shards["main"].read(by_id("a"))).value] == ["a"]


async def test_tasks_by_id_fails_rather_than_omit_task_of_unavailable_shard():
    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        await put(shards["mail"], ("/mail", "a"))
        await put(shards["mail"], ("/shop", "b"))
        shards.lose("mail")
        with pytest.raises(Unavailable):
            await client.tasks(id=["a", "b"])
        with pytest.raises(Refusal, match="mail"):
            await shards["main"].read(by_id("a", "b"))


async def test_query_too_large_to_forward_is_not_retryable(monkeypatch):
    async with joined_shards(mail="mail") as shards:
        monkeypatch.setattr("raftq_cluster.shards.connection.MAX_FRAME_BYTES", 1_000)
        with pytest.raises(Refusal) as refused:
            await shards["main"].read(by_id(*[f"task-{number}" for number in range(200)]))
        assert refused.value.code == "too_large"


async def test_bottlenecks_come_from_the_shard_that_owns_each_name():
    async with joined_shards(mail="mail") as shards, client_of(shards["main"]) as client:
        for name in ("/mail/smtp", "/shop/bank"):
            await client.configure(name, shared=True, paused=True)
        await put(shards["mail"], ("/mail/out", "a"))
        limits = await client.diagnostics.bottlenecks()
        assert [it.name for it in limits] == ["/mail/smtp", "/shop/bank"]
        found = await client.diagnostics.bottlenecks("/mail/out", "/shop/bank")
        assert [(it.name, it.code) for it in found] == [
            ("/mail/out", "no_worker"),
            ("/shop/bank", "paused"),
        ]
