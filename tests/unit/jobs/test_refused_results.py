"""A job that has run is not released as if it had not, when the cluster has no room for its commit."""

import pytest
from tests.support.client.workers import serving

import raftq
from raftq.worker.outcomes import commits
from raftq.worker.outcomes.retry_policy import MAX_ATTEMPTS
from raftq.workflows import journal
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


@pytest.mark.parametrize("is_step", [False, True])
async def test_lack_of_room_never_uses_up_the_default_attempts(
    app, queue, client, clock, monkeypatch, is_step
):
    runs = []

    async def render() -> str:
        runs.append(1)
        return "x" * 200_000

    async def report(flow) -> str:
        return await flow.options(backoff=0).step(render)

    function = app.workflow(report) if is_step else app.job(keep="1h", backoff=0)(render)
    service = queue._node._service
    monkeypatch.setattr(service, "limits", Limits(max_stored_bytes=50_000))
    monkeypatch.setattr(commits, "FULL_QUEUE_LEASE_FRACTION", 0.001)
    monkeypatch.setattr(journal, "FULL_STORE_WAIT_S", 0)
    monkeypatch.setattr(journal, "FULL_STORE_PAUSE", "1s")
    handle = await function.aenqueue()
    async with serving(app.worker(client=client)):
        while len(runs) <= MAX_ATTEMPTS and (await handle.astatus()).state != "failed":
            await clock.advance(1_000)
        service.limits = Limits()
        await clock.advance(5_000)
    assert (await handle.astatus()).state == "finished"


async def test_commit_that_waits_for_room_lends_its_slot_to_the_queue_that_makes_room(
    app, client, clock
):
    runs = []

    @app.job
    async def ship() -> None: ...

    @app.job
    async def charge(order: int) -> None:
        runs.append(order)
        raftq.current_job().then(ship)

    await client.configure(ship.queue, max_tasks=1)
    await ship.options(delay="2s").aenqueue()
    for order in range(5):
        await charge.aenqueue(order)
    async with serving(worker := app.worker(client=client, concurrency=1)):
        await clock.advance(30_000)
        worker.stop_now()
        await clock.advance(30_000)  # for a commit that still waits
    assert (runs, await client.queues()) == ([0, 1, 2, 3, 4], [])


async def test_commit_that_waits_for_room_keeps_its_slot_for_on_dependency(client, clock):
    runs = []

    async def handle(task) -> raftq.Modification:
        runs.append(task.queue)
        return raftq.Modification(inserts=[raftq.Insert("/full", 1)])

    await client.configure("/full", max_tasks=1)
    await client.put_many(
        [raftq.Insert("/full", 0), raftq.Insert("/a", 0), raftq.Insert("/b", 0, delay="1s")]
    )
    worker = raftq.Worker(
        client, "/a", "/b", handler=handle, on_dependency=lambda _task, _error: None
    )
    async with serving(worker):
        await clock.advance(5_000)
        before_timeout = list(runs)
        worker.stop_now()
        await clock.advance(30_000)  # for a commit that still waits
    assert before_timeout == ["/a"]
