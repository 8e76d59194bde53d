"""A job that has run is not released as if it had not, when the cluster has no room for its commit."""

import pytest
from tests.support.client.workers import serving

import raftq
from raftq_cluster.service.limits import Limits

pytestmark = [pytest.mark.asyncio, pytest.mark.slow, pytest.mark.real_time]


@pytest.mark.parametrize(("attempts", "is_batch"), [(1, False), (2, False), (2, True)])
async def test_result_that_full_store_refuses_counts_as_attempt(
    app, queue, client, clock, monkeypatch, attempts, is_batch
):
    runs = []

    async def render(pages: list[int]) -> list[str]:
        runs.append(pages)
        return ["x" * 200_000]

    options = {"attempts": attempts, "keep": "1h", "retry_on": KeyError}
    job = (app.batch_job(size=1, **options) if is_batch else app.job(**options))(render)
    monkeypatch.setattr(queue._node._service, "limits", Limits(max_stored_bytes=50_000))
    handle = await job.aenqueue(1 if is_batch else [1])
    async with serving(worker := app.worker(client=client)):
        await clock.advance(90_000)
        worker.stop_now()
        await clock.advance(30_000)  # for a commit that still waits
    status = await handle.astatus()
    assert (len(runs), status.state) == (attempts, "failed")
    assert "max_stored_bytes" in status.error


async def test_follow_up_that_full_queue_refuses_counts_as_attempt(app, client, clock):
    @app.job
    async def ship() -> None: ...

    @app.job(attempts=1)
    async def charge() -> None:
        raftq.current_job().then(ship)

    await client.configure(ship.queue, max_tasks=1)
    await ship.options(delay="1h").aenqueue()
    handle = await charge.aenqueue()
    async with serving(worker := app.worker(client=client)):
        await clock.advance(60_000)
        worker.stop_now()
        await clock.advance(30_000)  # for a commit that still waits
    status = await handle.astatus()
    assert (status.state, status.attempt) == ("failed", 1)


async def test_full_store_drains_although_refused_results_fill_all_slots(
    app, queue, client, clock, monkeypatch
):
    """If a job kept its lease and its slot until its result had room, the jobs that free the space would never run."""

    @app.job(keep="1h")
    async def render(page: str) -> str:
        return "" if page else "x" * 200_000

    monkeypatch.setattr(queue._node._service, "limits", Limits(max_stored_bytes=10_000_000))
    refused = [await render.aenqueue("") for _ in range(2)]
    for _ in range(20):
        await render.options(keep=0, delay="1s").aenqueue("x" * 100_000)
    monkeypatch.setattr(queue._node._service, "limits", Limits(max_stored_bytes=800_000))
    async with serving(app.worker(client=client, concurrency=2)):
        await clock.advance(120_000)
    assert [(await job.astatus()).state for job in refused] == ["finished"] * 2
