"""Updates of a workflow through a follower, which reads the workflow's reply from its own state."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, AsyncExitStack
from typing import Any, Final
from unittest import mock

import pytest
import pytest_asyncio
from tests.support.client.workers import serving
from tests.support.in_process.services import ask
from tests.support.in_process.shard_pair import client_of
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

import raftq
from raftq_cluster.backends.raft.backend import RaftBackend
from raftq_cluster.backends.raft.membership.plans import Plan
from raftq_cluster.backends.raft.messages import AppendEntries
from raftq_cluster.backends.raft.snapshots.compaction import CONSIDER_EVERY
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

ADD: Final = raftq.Signal("add", int, reply=int)
app = raftq.App("/shop")


@app.workflow
async def counter(flow: raftq.AsyncFlow) -> None:
    total = 0
    while True:
        request = await flow.receive(ADD)
        total += request.value
        request.reply(total)


class ServingCluster(RaftCluster):
    """A cluster whose nodes have services, and compact their logs early."""

    def __init__(self) -> None:
        super().__init__(snapshot_bytes=20_000, entries_kept=1)
        self.services: dict[str, Service] = {}

    def make(self, node_id: str, plan: Plan | None = None) -> RaftBackend:
        backend = super().make(node_id, plan)
        self.services[node_id] = Service(backend)
        self.services[node_id].register_callbacks()
        return backend

    def losing_entries(self, node_id: str) -> AbstractContextManager[Any]:
        """Return a context in which a follower gets heartbeats and snapshots, but no log entries."""
        handlers = self.running(node_id).engine._handlers
        append = handlers[AppendEntries]
        return mock.patch.dict(
            handlers, {AppendEntries: lambda peer, it: None if it.rows else append(peer, it)}
        )

    async def force_snapshot_on(self, node_id: str) -> None:
        """Make the leader compact its log, and wait until a lagging follower has installed the leader's snapshot."""
        applier = self.running(node_id).applier
        machine = applier.machine
        for number in range(2 * CONSIDER_EVERY):
            await self.do(self.leader(), put(f"{number}", value=bytes(5_000)))
        await until(lambda: applier.machine is not machine)


@pytest_asyncio.fixture
async def cluster() -> AsyncIterator[ServingCluster]:
    cluster = ServingCluster()
    await cluster.form(3)
    insert = {"queue": counter.queue, "id": "w", "value": {}, "kind": "workflow"}
    await ask(cluster.services[cluster.follower()], "modify", inserts=[insert])
    yield cluster
    await cluster.close()
    assert not any(cluster.fatal.values())


async def add(service: Service, value: int) -> Any:
    """Send an update whose id is its value, and return the workflow's reply."""
    signal = {"name": "add", "value": value, "signal_id": str(value), "wait_ms": 60_000}
    return (await ask(service, "signal_workflow", id="w", **signal)).reply


async def test_update_gets_reply_that_reaches_the_follower_in_a_snapshot(cluster):
    name = cluster.follower()
    leader, follower = cluster.services[cluster.leader()], cluster.services[name]
    update = asyncio.create_task(add(follower, 1))
    await until(lambda: follower.quotas.watches.used == 2)  # the sender and the poll
    await ask(follower, "task", id="w")  # ends after the poll's first read
    async with client_of(leader) as client, AsyncExitStack() as stack:
        with cluster.losing_entries(name):
            await stack.enter_async_context(serving(app.worker(client=client)))
            assert await add(leader, 10) == 11
            assert not update.done()
            await cluster.force_snapshot_on(name)
        assert await update == 1
        assert len(await cluster.digests()) == 1  # waits for any further snapshot
        assert await add(follower, 100) == 111


async def test_update_is_unknown_until_retried_if_its_signal_arrives_in_a_snapshot(cluster):
    name = cluster.follower()
    leader, follower = cluster.services[cluster.leader()], cluster.services[name]
    async with client_of(leader) as client, serving(app.worker(client=client)):
        assert await add(follower, 1) == 1
        position = (await ask(leader, "logs", id="w")).inbox.end
        with cluster.losing_entries(name):
            update = asyncio.create_task(add(follower, 10))
            await ask(leader, "logs", id="w", inbox=position, wait_ms=60_000)
            assert await add(leader, 100) == 111
            await cluster.force_snapshot_on(name)
        with pytest.raises(Refusal, match="reset to a snapshot") as raised:
            await update
        assert raised.value.code == "outcome_unknown"
        assert len(await cluster.digests()) == 1  # waits for any further snapshot
        assert [await add(follower, value) for value in (10, 1_000)] == [11, 1_111]


async def test_update_is_unknown_if_the_follower_is_cut_off_after_its_signal(cluster):
    name = cluster.follower()
    follower = cluster.services[name]
    run = follower.run

    async def run_and_cut_off(operations):
        outcomes = await run(operations)
        cluster.running(name).engine.set_outage("no leader")
        return outcomes

    with (
        mock.patch.object(follower, "run", run_and_cut_off),
        pytest.raises(Refusal, match="no leader") as raised,
    ):
        await add(follower, 1)
    assert raised.value.code == "outcome_unknown"
