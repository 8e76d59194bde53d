"""A ``Forget`` ends a waiting claim, whichever node a load balancer has sent it to."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio
from tests.support.in_process.node import ANSWER_S
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.nodes import node_over
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.state_machine.task_table import claim, header, modify
from tests.support.virtual.raft_cluster import RaftCluster

from raftq_cluster.backends.api import Backend
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed
from raftq_cluster.service.service import Service

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


@asynccontextmanager
async def raft() -> AsyncIterator[tuple[Backend, Backend]]:
    cluster = RaftCluster()
    try:
        yield await cluster.form_around("n1", 3), cluster.backends["n2"]
    finally:
        await cluster.close()


@asynccontextmanager
async def postgres() -> AsyncIterator[tuple[Backend, Backend]]:
    async with fresh_schema(shared_server()) as database, node_over(database) as other:
        yield postgres_backend(database), other.backend


@pytest_asyncio.fixture(params=[raft, postgres])
async def nodes(request):
    """The service of one node, and the backend of another."""
    async with request.param() as (backend, other):
        service = Service(backend)
        await service.start()
        yield service, other
        await service.stop()


async def test_forget_at_another_node_ends_only_the_wait_with_its_key_and_token(nodes):
    service, other = nodes
    await service.run([modify(inserts=[op.Insert("/ready", "r")])])
    claims = [claim("/a", key=f"k {token}", fingerprint=bytes(8)) for token in ("gone", "staying")]
    gone, staying = [asyncio.create_task(service.wait_claim(one, 600_000)) for one in claims]
    await asyncio.sleep(0)
    await service.run([claim("/ready")])  # after this entry, both claims are idle
    async with asyncio.timeout(ANSWER_S):
        await submitted(other.submit, [op.Forget(header(" gone"), ("k",))])
        assert (await gone)[1] == Claimed(())
        await submitted(other.submit, [modify(inserts=[op.Insert("/a", "x")])])
        assert [(row.id, row.claims) for row in (await staying)[1].tasks] == [("x", 1)]
