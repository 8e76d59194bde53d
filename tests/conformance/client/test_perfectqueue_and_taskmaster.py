"""What users of PerfectQueue and Taskmaster rely on, done with jobs, over a node in this process."""

import gzip
import json
import logging
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.support.client.workers import serving
from tests.support.in_process.deployments import DEPLOYMENTS, Cluster
from tests.support.waiting import until

from raftq import App, AsyncClient, JobNotFound, Reject

pytestmark = [pytest.mark.asyncio, pytest.mark.real_time]

ran: list[object] = []
app = App("/old")


@app.job(keep="10s")
async def count(number: int) -> None:
    if number % 2:
        raise Reject("odd")
    ran.append(number)


@app.job
async def greet(name: str) -> None:
    ran.append(name)


@pytest_asyncio.fixture(autouse=True)
async def cluster() -> AsyncIterator[Cluster]:
    ran.clear()
    async with DEPLOYMENTS["text"]() as cluster:
        app.client = cluster.blocking_client()
        await cluster.client().configure("/old/*", order="fifo")
        yield cluster


@pytest_asyncio.fixture
async def client(cluster: Cluster) -> AsyncClient:
    return cluster.client()


async def enqueue(*keys: str, group: str = "") -> None:
    for number, key in enumerate(keys):
        assert (await count.options(key=key, group=group).aenqueue(number)).is_new


async def claimed(client: AsyncClient, limit: int = 1) -> list[str]:
    tasks = await client.claim(count.queue, lease=10, limit=limit)
    return [task.key for task in tasks]


# --- PerfectQueue ---------------------------------------------------------------------------------


async def test_job_key_is_taken_while_job_is_retained(cluster: Cluster) -> None:
    await enqueue("k")
    job = count.job("k")
    for end in (None, job.afinish):
        if end is not None:
            assert await end()
        await cluster.pass_time(1_000)
        assert not (await count.options(key="k").aenqueue(1)).is_new
    assert (await job.astatus()).state == "finished"
    kept = await cluster.client().task(job.id)  # the cluster deletes it when it is ready
    assert kept.at == cluster.clock.time_ms() - 1_000 + 10_000


async def test_jobs_are_claimed_in_order_and_return_unless_renewed(
    cluster: Cluster, client: AsyncClient
) -> None:
    await enqueue("a", "b", "c")
    assert [job.key async for job in app.ajobs()] == ["a", "b", "c"]
    assert [await claimed(client, 2), await claimed(client, 42), await claimed(client)] == [
        ["a", "b"], ["c"], [],
    ]  # fmt: skip
    await client.release(*await client.tasks(count.queue, key="b"))
    assert await claimed(client) == ["b"]
    await cluster.pass_time(5_000)
    assert await claimed(client) == []
    await client.renew(await client.tasks(count.queue, key="b"), lease=15)
    await cluster.pass_time(5_000)
    assert await claimed(client, 9) == ["a", "c"]
    await client.retry(*await client.tasks(count.queue, key="a"), delay=15)
    await cluster.pass_time(14_000)
    assert await claimed(client, 9) == ["b", "c"]
    await cluster.pass_time(1_000)
    assert await claimed(client, 9) == ["a"]


async def test_finish_from_outside_is_noticed_by_worker(
    client: AsyncClient,
) -> None:
    await enqueue("k")
    job = count.job("k")
    (held,) = await client.claim(count.queue)
    assert (await job.astatus()).state == "running"
    assert await job.afinish()
    assert (await job.astatus()).state == "finished"
    assert [await job.acancel(), await job.afinish()] == [False, False]
    assert [lost.id for lost in (await client.renew([held])).lost] == [job.id]
    assert not await count.job("unknown").afinish()
    with pytest.raises(JobNotFound):
        await count.job("unknown").astatus()


async def test_changed_value_reaches_next_worker_and_bytes_stay_intact(
    client: AsyncClient,
) -> None:
    packed = gzip.compress(json.dumps({"number": 1}).encode())
    await client.put(count.queue, packed)
    (task,) = await client.claim(count.queue)
    assert task.value == packed
    changed = await client.modify(changes=[task.change(value={"number": 2}, lease=30)])
    await client.release(*changed.changed)
    assert [task.value for task in await client.claim(count.queue)] == [{"number": 2}]


async def test_groups_are_served_round_robin_within_limit(client: AsyncClient) -> None:
    await client.configure(count.queue, order="fifo", max_running_per_group=2)
    await enqueue("a1", "a2", "a3", group="u1")
    await enqueue("b1", group="u2")
    assert [await claimed(client) for _ in range(4)] == [["a1"], ["b1"], ["a2"], []]
    await count.job("a1").afinish()
    assert [await claimed(client) for _ in range(2)] == [["a3"], []]


# --- Taskmaster -----------------------------------------------------------------------------------


async def test_rejected_jobs_stay_dead_lettered_until_requeued(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    await enqueue(*"abcdef")
    (waiting,) = await client.queues(exact=count.queue)
    assert waiting.tasks == 6
    for _ in range(2):  # a worker that starts again leaves them alone
        async with serving(app.worker(client=client)):
            assert await client.wait_empty(count.queue, timeout=20)
    assert ran == [0, 2, 4]
    failed = [job async for job in app.ajobs("failed")]
    assert {(await job.astatus()).error.partition("\n")[0] for job in failed} == {"odd"}
    assert len(failed) == sum("odd" in record.message for record in caplog.records) == 3
    await failed[0].arequeue()
    async with serving(app.worker(client=client)):
        assert await client.wait_empty(count.queue, timeout=20)
    assert len([job async for job in app.ajobs("failed")]) == 3


async def test_worker_runs_each_job_once_in_its_function(cluster: Cluster) -> None:
    async with app.batch():
        for number in range(50):
            await count.aenqueue(2 * number)
            await greet.aenqueue(str(number))
    workers = [app.worker(client=cluster.client(), concurrency=4) for _ in range(3)]
    async with serving(workers[0]), serving(workers[1]), serving(workers[2]):
        await until(lambda: len(ran) >= 100)
        assert await cluster.client().wait_empty(count.queue, greet.queue, timeout=20)
    assert sorted(map(repr, ran)) == sorted(map(repr, [*range(0, 100, 2), *map(str, range(50))]))
