"""Concurrent calls of ``aenqueue`` share requests, and each gets its own outcome from every store."""

import asyncio

import pytest
from tests.support.in_process.deployments import Cluster

import raftq
from raftq.errors import InvalidRequest

pytestmark = [pytest.mark.asyncio, pytest.mark.real_time]


async def test_aenqueue_gives_each_concurrent_call_its_own_outcome(cluster: Cluster) -> None:
    app, client = raftq.App("/shop"), cluster.client()
    app.client = cluster.blocking_client()

    @app.job(name="ship")
    def ship(number: int) -> None: ...

    await client.configure(ship.queue, order="fifo")
    keyed = ship.options(key="k", group="a")
    first = await keyed.aenqueue(0)
    # A shared request has a duplicate. The next is refused for a key of another group.
    jobs = await asyncio.gather(ship.aenqueue(1), keyed.aenqueue(2), ship.aenqueue(3))
    functions = [ship, ship, ship.options(key="k", group="b"), ship]
    calls = [function.aenqueue(number) for number, function in enumerate(functions, 4)]
    jobs += await asyncio.gather(*calls, return_exceptions=True)

    assert isinstance(jobs.pop(5), InvalidRequest)
    duplicate = jobs.pop(1)
    assert (duplicate.id, duplicate.is_new) == (first.id, False)
    tasks = await client.claim(ship.queue, limit=10, wait=0)
    stored = [(task.id, task.value["number"]) for task in tasks if task.id != first.id]
    assert stored == [(job.id, number) for job, number in zip(jobs, [1, 3, 4, 5, 7], strict=True)]
