"""``raftq work --max-idle``: what a worker counts as idle time."""

import pytest
from tests.support.client.workers import Held, serving
from tests.support.waiting import until

from raftq import AsyncClient, ConnectionLost, Worker
from raftq.worker.worker import control_of

pytestmark = pytest.mark.asyncio


def idle_worker(client: AsyncClient, handler: Held) -> Worker:
    worker = Worker(client, "q", handler=handler, concurrency=2)
    control_of(worker).max_idle_s = 10
    return worker


async def test_max_idle_counts_from_the_end_of_the_last_task_in_any_slot(client, clock):
    await client.put("q")
    await client.put("q", delay="1d")
    worker = idle_worker(client, held := Held())
    async with serving(worker) as running:
        await until(lambda: held.started)
        await clock.advance(30_000)
        held.go_on.set()
        await until(lambda: worker.stats.done)
        await clock.advance(10_000)
        assert worker.state == "running"
        await clock.advance(3_000)
        assert running.done()


async def test_max_idle_starts_over_after_an_outage(queue, client, clock):
    worker = idle_worker(client, Held())
    async with serving(worker) as running:
        await clock.advance(8_000)
        for _ in range(10):
            queue.fail_next("claim", ConnectionLost("n1: refused"))
        while worker.state != "running" or not worker.stats.failed_claims:
            assert not running.done()
            await clock.advance(500)
        await clock.advance(8_000)
        assert worker.state == "running"
        await clock.advance(3_000)
        assert running.done()


async def test_max_idle_does_not_count_the_delay_of_a_claim(client, clock):
    worker = idle_worker(client, Held())
    async with serving(worker):
        await clock.advance(1_000)
        clock.jump(60_000)  # as if the client had retried it during an outage
        await clock.advance(1_000)
        assert worker.state == "running"
