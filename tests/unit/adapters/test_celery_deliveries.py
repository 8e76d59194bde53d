"""Tasks in the hands of Celery: held until it says how they ended, and settled once."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

import raftq
from raftq import AsyncClient
from raftq.adapters.celery.deliveries import Deliveries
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
async def deliveries(cluster: MemoryQueue, client: AsyncClient) -> AsyncIterator[Deliveries]:
    deliveries = Deliveries(client, LEASE_MS / 1_000, cluster.async_client)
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


async def test_deliveries_close_releases_held_tasks(client, cluster):
    await client.put("q")
    deliveries = Deliveries(client, LEASE_MS / 1_000, cluster.async_client)
    deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    await deliveries.close()
    assert len(await client.claim("q")) == 1


@pytest.mark.parametrize("is_acknowledged", [False, True])
@pytest.mark.real_time
async def test_deliveries_renew_task_while_loop_is_blocked(
    client, cluster, caplog, is_acknowledged
):
    deliveries = Deliveries(client, 0.4, cluster.async_client)
    await client.put("q")
    (task,) = await client.claim("q", lease=0.4)
    tag = deliveries.hold(task)
    if is_acknowledged:
        deliveries.finish(tag)
        await asyncio.sleep(0)  # the deletion has its version, but is not sent
    with cluster.client() as other:
        cluster.clock.jump(300)
        while other.task(task.id).version == task.version:
            pass  # the loop stands still
    await deliveries.finish_and_wait(tag)
    await deliveries.close()
    assert await client.tasks("q") == []
    assert "may run again" not in caplog.text


async def test_hold_claimed_drops_task_that_was_lost_before_response_was_read(
    deliveries, client, cluster
):
    await client.put_many([raftq.Insert("q"), raftq.Insert("q")])
    sent_s = cluster.clock.monotonic()
    tasks = await client.claim("q", lease=LEASE_MS / 1_000, limit=2)
    cluster.clock.jump(2 * LEASE_MS)  # the loop was blocked
    async with cluster.async_client() as other:
        (lost,) = await other.claim("q")
    held = await deliveries.hold_claimed(tasks, sent_s)
    assert [*held.values()] == [task for task in tasks if task.id != lost.id]
    assert await client.claim("q") == []


async def test_deliveries_log_error_that_ends_renewals(client, cluster, monkeypatch, caplog):
    async def fail(*_tasks: object, **_options: object) -> None:
        raise MemoryError

    deliveries = Deliveries(client, LEASE_MS / 1_000, cluster.async_client)
    await client.put("q")
    monkeypatch.setattr(client, "renew", fail)
    deliveries.hold((await client.claim("q", lease=LEASE_MS / 1_000))[0])
    await cluster.clock.advance(LEASE_MS)
    logged = caplog.text
    with pytest.raises(MemoryError):
        await deliveries.close()
    assert "leases are no longer renewed" in logged
