"""Tasks in the hands of another library: held until it says how they ended, and settled once."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

import raftq
from raftq import AsyncClient
from raftq.adapters.deliveries import Deliveries
from raftq.testing import ManualClock, MemoryQueue

LEASE_MS = 6_000

pytestmark = pytest.mark.asyncio


@pytest.fixture
def cluster() -> MemoryQueue[ManualClock]:
    return MemoryQueue(clock=ManualClock())


@pytest_asyncio.fixture
async def client(cluster: MemoryQueue) -> AsyncIterator[AsyncClient]:
    async with cluster.async_client("me") as client:
        yield client


@pytest_asyncio.fixture
async def deliveries(client: AsyncClient) -> AsyncIterator[Deliveries]:
    deliveries = Deliveries(client, LEASE_MS / 1_000)
    yield deliveries
    await deliveries.close()


async def test_deliveries_renew_task_and_finish_at_latest_version(deliveries, client, cluster):
    await client.put("q")
    tag = deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    await cluster.clock.advance(3 * LEASE_MS)
    assert await client.claim("q") == []
    deliveries.finish(tag)
    deliveries.finish(tag)
    await deliveries.wait_settled()
    assert await client.queues() == []


async def test_deliveries_ignore_late_settlement_of_lost_delivery(deliveries, client, cluster):
    await client.put("q")
    (task,) = await client.claim("q", lease=LEASE_MS / 1_000)
    first = deliveries.hold(task)
    cluster.clock.jump(2 * LEASE_MS)  # the process stood still
    second = deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    deliveries.finish(first)
    await deliveries.wait_settled()
    assert len(await client.tasks("q")) == 1
    deliveries.finish(second)
    await deliveries.wait_settled()
    assert await client.tasks("q") == []


async def test_deliveries_retry_finish_until_outcome_is_known(deliveries, client, cluster):
    await client.put("q")
    tag = deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    cluster.fail_next("modify", raftq.Unavailable("no leader"))
    cluster.fail_next("modify", raftq.OutcomeUnknown(idempotency_key="k"), after_applying=True)
    deliveries.finish(tag)
    await cluster.clock.advance(10_000)
    await deliveries.wait_settled()
    assert await client.tasks("q") == []


async def test_deliveries_close_releases_held_tasks(client):
    await client.put("q")
    deliveries = Deliveries(client, LEASE_MS / 1_000)
    deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    await deliveries.close()
    assert len(await client.claim("q")) == 1


async def test_deliveries_retry_counts_last_attempt(deliveries, client):
    await client.put("q")
    deliveries.retry(deliveries.hold((await client.claim("q"))[0]), "broken", max_attempts=1)
    await deliveries.wait_settled()
    assert [task.attempt for task in await client.tasks("q/err")] == [1]
