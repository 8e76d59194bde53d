"""Cancelling, requeuing and re-enqueuing a running job."""

import asyncio
import threading

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.waiting import until

import raftq
from raftq import InvalidRequest, JobFailed
from raftq.client.sync_client import bridge_of
from raftq.jobs.definition import app_state

pytestmark = [pytest.mark.usefixtures("waiting_threads"), pytest.mark.real_time]


class Index:
    """A function that runs until the test releases it, once for each run."""

    def __init__(self) -> None:
        self.began: list[object] = []
        self.ended: list[object] = []
        self.gates = [threading.Event() for _ in range(9)]

    def run(self, page: object) -> object:
        gate = self.gates[len(self.began)]
        self.began.append(page)
        gate.wait(WAIT_TIMEOUT_S)
        self.ended.append(page)
        return page

    def __del__(self) -> None:
        for gate in self.gates:
            gate.set()


async def settle() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


@pytest.mark.asyncio
@pytest.mark.parametrize("keep", [None, "1h"])
async def test_cancel_keeps_concurrency_slot_until_function_returns(app, client, clock, keep):
    index = Index()

    @app.job(max_running=1, keep=keep)
    def book(order: int) -> None:
        index.run(order)

    first, second = (app.worker(client=client, concurrency=4) for _ in range(2))
    async with serving(first), serving(second):
        job = await book.aenqueue(1)
        await until(lambda: index.began)
        await book.aenqueue(2)
        assert await job.acancel()
        assert not await job.acancel()
        assert (await job.astatus()).state == "cancelled"
        await clock.advance(120_000)
        assert index.began == [1]
        index.gates[0].set()
        await until(lambda: index.began == [1, 2])
        index.gates[1].set()
        await until(lambda: first.stats.done + second.stats.done == 1)
        with pytest.raises(JobFailed, match="was cancelled"):
            await job.aresult()


@pytest.mark.asyncio
async def test_cancel_discards_completion_writes_of_running_job(app, client):
    index = Index()

    @app.job(keep="1h")
    def charge(order: int) -> object:
        raftq.current_job().then(charge, order + 1)
        return index.run(order)

    async with serving(app.worker(client=client)):
        job = await charge.aenqueue(1)
        await until(lambda: index.began)
        await job.acancel()
        index.gates[0].set()
        await until(lambda: index.ended)
        with pytest.raises(JobFailed, match="was cancelled"):
            await job.aresult()
        await settle()
        assert await client.queues(exact="/shop/charge") == []


@pytest.mark.asyncio
async def test_cancelled_job_does_not_run_after_worker_crash(app, client, clock):
    @app.job
    def charge(order: int) -> None: ...

    job = await charge.aenqueue(1)
    async with bridge_of(app_state(app).nodes).open_async() as dead:
        await dead.claim("/shop/charge")
        await job.acancel()
        await clock.advance(60_000)
    assert await client.claim("/shop/charge") == []
    assert (await client.task(job.id)).queue == "/shop/charge/done/gc=0"


@pytest.mark.asyncio
async def test_replacement_runs_once_more_after_current_run(app, client):
    index = Index()

    @app.job
    def reindex(page: str) -> None:
        index.run(page)

    async with serving(worker := app.worker(client=client, concurrency=4)):
        save = reindex.options(key="7", replace=True).aenqueue
        await save("old")
        await until(lambda: index.began)
        assert not (await reindex.options(key="7").aenqueue("dropped")).is_new
        for text in ("newer", "newest", "newest"):
            assert (await save(text)).is_new
        await settle()
        assert index.began == ["old"]
        index.gates[0].set()
        await until(lambda: index.began == ["old", "newest"])
        index.gates[1].set()
        await until(lambda: worker.stats.done == 2)
        assert await client.queues(exact="/shop/reindex") == []


@pytest.mark.asyncio
async def test_replacement_uses_latest_arguments_after_crash(app, client, clock):
    index = Index()
    index.gates[0].set()

    @app.job
    def reindex(page: str) -> None:
        index.run(page)

    save = reindex.options(key="7", replace=True).aenqueue
    await save("old")
    async with bridge_of(app_state(app).nodes).open_async() as dead:
        await dead.claim("/shop/reindex")
        await save("new")
        await clock.advance(60_000)
    async with serving(worker := app.worker(client=client)):
        await until(lambda: worker.stats.done)
    assert index.ended == ["new"]
    assert await client.queues(exact="/shop/reindex") == []


@pytest.mark.asyncio
async def test_enqueue_during_cancellation_runs_job_afterwards(app, client):
    index = Index()

    @app.job(keep="1h")
    def charge(order: int) -> object:
        return index.run(order)

    async with serving(app.worker(client=client, concurrency=4)):
        job = await charge.options(key="a").aenqueue(1)
        await until(lambda: index.began)
        await job.acancel()
        with pytest.raises(InvalidRequest, match="has not ended yet"):
            await job.arequeue()
        again = await charge.options(key="a").aenqueue(2)
        assert (again.is_new, (await again.astatus()).state) == (True, "blocked")
        index.gates[0].set()
        await until(lambda: index.began == [1, 2])
        index.gates[1].set()
        assert await again.aresult() == 2


@pytest.mark.asyncio
async def test_replacement_starts_immediately_when_current_run_fails(app, client):
    index = Index()

    @app.job(attempts=1)
    def reindex(page: int) -> None:
        index.run(page)
        if page == 1:
            raise ValueError("no such page")

    async with serving(worker := app.worker(client=client)):
        save = reindex.options(key="7", replace=True).aenqueue
        await save(1)
        await until(lambda: index.began)
        await save(2)
        index.gates[0].set()
        index.gates[1].set()
        await until(lambda: worker.stats.done)
        assert index.ended == [1, 2]


@pytest.mark.asyncio
async def test_progress_does_not_overwrite_concurrent_change(app, client, clock):
    index = Index()

    @app.job
    def reindex(page: str) -> None:
        raftq.current_job().progress = "begun"
        index.run(page)
        raftq.current_job().progress = "done"

    async with serving(worker := app.worker(client=client)):
        save = reindex.options(key="7", replace=True).aenqueue
        await save("old")
        await until(lambda: index.began)
        await clock.advance(2_000)
        await save("new")
        await clock.advance(20_000)
        for gate in index.gates:
            gate.set()
        await until(lambda: worker.stats.done == 2)
        assert index.ended == ["old", "new"]


def test_replacement_requires_key_and_own_request(app):
    @app.job
    def reindex(page: str) -> None: ...

    with pytest.raises(ValueError, match="key="):
        reindex.options(replace=True).enqueue("a")
    with pytest.raises(ValueError, match="connection="):
        reindex.options(key="a", replace=True, connection=object()).enqueue("a")


@pytest.mark.asyncio
@pytest.mark.parametrize("external", [False, True])
async def test_enqueue_with_after_also_waits_for_cancelled_running_job(app, client, external):
    @app.job(external=external)
    def charge(order: int) -> None: ...

    job = await charge.options(key="a").aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    other = await charge.aenqueue(2)
    again = await charge.options(key="a", after=[other]).aenqueue(3)
    assert (await client.task(again.id)).after == (other.id, job.id)


@pytest.mark.asyncio
async def test_finish_returns_false_for_cancelled_running_job(app, client):
    @app.job(keep="1h")
    def charge(order: int) -> None: ...

    job = await charge.aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    assert not await job.afinish()
    assert (await client.task(job.id)).queue == "/shop/charge"
