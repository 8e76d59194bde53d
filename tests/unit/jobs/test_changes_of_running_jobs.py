"""Cancelling, requeuing and re-enqueuing a running job."""

import asyncio
import threading

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving, until

import raftq
from raftq import JobFailed, JobNotFound
from raftq.jobs.job_state import unique_id

pytestmark = pytest.mark.usefixtures("waiting_threads")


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
        if keep is None:
            with pytest.raises(JobNotFound):
                await job.astatus()
        else:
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
    index = Index()

    @app.job
    def charge(order: int) -> None:
        index.run(order)

    job = await charge.aenqueue(1)
    async with app.nodes.open_async() as dead:
        await dead.claim("/shop/charge")
        await job.acancel()
        await clock.advance(60_000)
    async with serving(worker := app.worker(client=client)):
        await until(lambda: worker.stats.done)
    assert index.began == []


@pytest.mark.asyncio
async def test_rerun_runs_once_more_after_current_run(app, client):
    index = Index()

    @app.job
    def reindex(page: str) -> None:
        index.run(page)

    async with serving(worker := app.worker(client=client, concurrency=4)):
        save = reindex.options(key="7", rerun=True).aenqueue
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
async def test_rerun_uses_latest_arguments_after_crash(app, client, clock):
    index = Index()
    index.gates[0].set()

    @app.job
    def reindex(page: str) -> None:
        index.run(page)

    save = reindex.options(key="7", rerun=True).aenqueue
    await save("old")
    async with app.nodes.open_async() as dead:
        await dead.claim("/shop/reindex")
        await save("new")
        await clock.advance(60_000)
    async with serving(worker := app.worker(client=client)):
        await until(lambda: worker.stats.done)
    assert index.ended == ["new"]
    assert await client.queues(exact="/shop/reindex") == []


@pytest.mark.asyncio
async def test_enqueue_or_requeue_during_cancellation_runs_job_afterwards(app, client):
    index = Index()

    @app.job(keep="1h")
    def charge(order: int) -> object:
        return index.run(order)

    async with serving(app.worker(client=client, concurrency=4)):
        job = await charge.options(key="a").aenqueue(1)
        await until(lambda: index.began)
        await job.acancel()
        await job.arequeue()
        assert (await job.astatus()).state == "running"
        await job.acancel()
        assert (await charge.options(key="a").aenqueue(2)).is_new
        index.gates[0].set()
        await until(lambda: index.began == [1, 2])
        index.gates[1].set()
        assert await job.aresult() == 2


@pytest.mark.asyncio
@pytest.mark.parametrize("limit", [None, "1h"])
async def test_reverted_cancellation_runs_job_again(app, client, clock, limit):
    began, may_end = list[int](), asyncio.Event()

    @app.job(timeout=limit)
    async def charge(order: int) -> None:
        began.append(order)
        try:
            if len(began) == 1:
                await asyncio.Event().wait()
        finally:
            await may_end.wait()

    async with serving(worker := app.worker(client=client)):
        job = await charge.aenqueue(1)
        await until(lambda: began)
        await job.acancel()
        await clock.advance(20_000)
        task = await client.task(job.id)
        await client.modify(changes=[task.change(value={"order": 2})], claimant=task.claimant)
        await clock.advance(20_000)
        may_end.set()
        await until(lambda: worker.stats.retried)
        assert "HandlerCancelledError" in (await client.task(job.id)).err
        await clock.advance(2_000)
        await until(lambda: worker.stats.done)
        assert began == [1, 2]


@pytest.mark.asyncio
async def test_enqueue_during_backoff_runs_job_immediately(app, client, clock):
    tried = []

    @app.job(backoff="1h")
    async def fetch(page: int) -> None:
        tried.append(page)
        if page == 1:
            raise ConnectionError("the other side is down")

    async with serving(worker := app.worker(client=client)):
        await fetch.options(key="a").aenqueue(1)
        await until(lambda: worker.stats.retried)
        assert (await fetch.options(key="a").aenqueue(2)).is_new
        await until(lambda: worker.stats.done)
        assert tried == [1, 2]


@pytest.mark.asyncio
async def test_rerun_starts_immediately_when_current_run_fails(app, client):
    index = Index()

    @app.job(attempts=1)
    def reindex(page: int) -> None:
        index.run(page)
        if page == 1:
            raise ValueError("no such page")

    async with serving(worker := app.worker(client=client)):
        save = reindex.options(key="7", rerun=True).aenqueue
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
        save = reindex.options(key="7", rerun=True).aenqueue
        await save("old")
        await until(lambda: index.began)
        await clock.advance(2_000)
        await save("new")
        await clock.advance(20_000)
        for gate in index.gates:
            gate.set()
        await until(lambda: worker.stats.done == 2)
        assert index.ended == ["old", "new"]


def test_rerun_requires_key_and_immediately_runnable_job(app):
    @app.job
    def reindex(page: str) -> None: ...

    @app.job(external=True)
    def approve(page: str) -> None: ...

    with pytest.raises(ValueError, match="key="):
        reindex.options(rerun=True).enqueue("a")
    with pytest.raises(ValueError, match="workers of raftq"):
        approve.options(key="a", rerun=True).enqueue("a")
    first = reindex.enqueue("b")
    with pytest.raises(ValueError, match="cannot wait for others"):
        reindex.options(key="a", rerun=True, after=[first]).enqueue("a")


@pytest.mark.asyncio
async def test_enqueue_with_after_cannot_replace_running_job(app, client):
    @app.job
    def charge(order: int) -> None: ...

    job = await charge.options(key="a").aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    other = await charge.aenqueue(2)
    with pytest.raises(raftq.DependencyError, match="still running"):
        await charge.options(key="a", after=[other]).aenqueue(3)


@pytest.mark.asyncio
async def test_finish_returns_false_for_cancelled_running_job(app, client):
    @app.job(keep="1h")
    def charge(order: int) -> None: ...

    job = await charge.aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    assert not await job.afinish()
    assert (await client.task(job.id)).queue == "/shop/charge"


@pytest.mark.asyncio
async def test_rerun_of_requeued_running_job_gets_new_unique_id(app, client):
    @app.job
    def charge(order: int) -> None: ...

    enqueue = charge.options(key="a", rerun=True).aenqueue
    job = await enqueue(1)
    await client.claim("/shop/charge")
    first = await client.task(job.id)
    await job.arequeue(step=1)
    await enqueue(2)
    second = await client.task(job.id)
    assert unique_id(second) != unique_id(first)
    await enqueue(2)
    assert await client.task(job.id) == second


@pytest.mark.asyncio
async def test_follow_up_job_waits_for_cancelled_job_with_same_key(app, client, monkeypatch):
    @app.job
    def charge(order: int) -> None: ...

    @app.job(keep="1h", attempts=1)
    async def order() -> None:
        raftq.current_job().then(charge.options(key="a", after=[other]), 3)

    job = await charge.options(key="a").aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    other = await charge.options(delay="1h").aenqueue(2)
    read_task = raftq.AsyncClient.task

    async def read_and_end(self, id_):
        task = await read_task(self, id_)
        if id_ == job.id and not task.after:
            await self.modify(deletes=[task], claimant=task.claimant)
        return task

    monkeypatch.setattr(raftq.AsyncClient, "task", read_and_end)
    monkeypatch.setattr("raftq.jobs.enqueue.POLL_S", 0, raising=False)
    parent = await order.aenqueue()
    async with serving(worker := app.worker()):
        await until(lambda: worker.stats.done)
    assert (await parent.astatus()).state == "finished"
    assert (await job.astatus()).state == "blocked"
