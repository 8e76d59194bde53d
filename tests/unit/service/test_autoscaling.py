"""The number that the manual gives to an autoscaler."""

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.state_machine.task_table import claim, configure, modify

from raftq.wire.queues import QueuesRequest
from raftq_cluster.core import operations as op
from raftq_cluster.service.service import Service
from raftq_cluster.service.verbs import VERBS, call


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
