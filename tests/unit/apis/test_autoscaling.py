"""The number that the manual gives to an autoscaler."""

from math import ceil
from random import Random

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.in_process.services import ask
from tests.support.state_machine.task_table import claim, configure, modify

from raftq.wire.queues import QueuesRequest
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.core import operations as op
from raftq_cluster.service.service import Service

POD_SLOTS = 10


@pytest.mark.asyncio
async def test_demand_follows_time_without_any_worker() -> None:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()

    async def total_after(ms: int) -> tuple[int, int]:
        backend.clock_ms += ms
        request = QueuesRequest(prefix=["/shop/"], sort="tasks", limit=1)
        _, reply = await call(service, VERBS["queues"], request)
        return reply.total.claimable, reply.total.demand

    inserts = [
        op.Insert("/shop/report", "delayed", op.DELAY, 10_000),
        op.Insert("/shop/order", "timer", op.DELAY, 20_000),
        op.Insert("/shop/mail", "crashed"),
        op.Insert("/shop/mail/err", "failed"),
        op.Insert("/shop/mail/done/gc=0", "finished"),
    ]
    await service.run([modify(inserts=inserts), claim("/shop/mail", lease_ms=30_000)])
    assert await total_after(0) == (0, 1)
    assert [await total_after(10_000) for _ in range(3)] == [(1, 2), (2, 3), (3, 3)]
    await service.run([configure("/shop/*", paused=True)])
    assert await total_after(0) == (0, 0)
    await service.stop()


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("limit", "job_s", "spread"), [("rate", 60, 0), ("rate", 45, 0.3), ("rate_per_group", 60, 0.3)]
)
@pytest.mark.slow
async def test_demand_lets_kubernetes_reach_a_rate(limit: str, job_s: int, spread: float) -> None:
    """One start a second needs ``job_s`` slots. The autoscaler has its default period, tolerance and stabilization."""
    backend, random = HeldBackend(), Random(1)
    service = Service(backend)
    await service.start()
    await ask(service, "configure", pattern="/a", **{limit: "60/m"})
    await ask(service, "modify", inserts=[{"queue": "/a", "group": "acme"}] * 1_000)
    ends: dict[str, float] = {}
    recommended, slots = [POD_SLOTS], [POD_SLOTS]
    for second in range(900):
        for id_ in [it for it in ends if ends[it] <= second]:
            await service.run([modify(deletes=[op.Target(id_, 1)])])
            del ends[id_]
        if len(ends) < slots[-1]:
            _, (claimed,) = await service.run([claim("/a", lease_ms=600_000)])
            ends[claimed.tasks[0].id] = second + job_s * random.uniform(1 - spread, 1 + spread)
        backend.clock_ms += 500
        if second % 15 == 14:
            demand = (await ask(service, "queues", sort="tasks")).total.demand
            is_tolerated = 10 * abs(demand - slots[-1]) <= slots[-1]
            recommended.append(slots[-1] if is_tolerated else POD_SLOTS * ceil(demand / POD_SLOTS))
            slots.append(max(recommended[-20:]))
        backend.clock_ms += 500
    await service.stop()
    assert job_s <= min(slots[20:]) <= max(slots) <= 2 * job_s
