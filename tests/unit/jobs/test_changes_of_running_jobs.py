"""What others do to a job while its function runs: it is cancelled, requeued, or enqueued again with its key."""

import asyncio
import threading

import pytest
from tests.support.client.workers import PATIENCE_S, serving, until

import raftq
from raftq import JobFailed, JobNotFound
from raftq.jobs.job_state import unique_id

pytestmark = pytest.mark.usefixtures("waiting_threads")


class Index:
    """A function that runs until the test lets it go on, once for each run."""

    def __init__(self) -> None:
        self.began: list[object] = []
        self.ended: list[object] = []
        self.gates = [threading.Event() for _ in range(9)]

    def run(self, page: object) -> object:
        gate = self.gates[len(self.began)]
        self.began.append(page)
        gate.wait(PATIENCE_S)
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
async def test_a_cancelled_job_keeps_its_place_until_its_function_has_ended(
    app, client, clock, keep
):
    index = Index()

    @app.job(running_max=1, keep=keep)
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
        await until(lambda: first.counts.done + second.counts.done == 1)
        if keep is None:
            with pytest.raises(JobNotFound):
                await job.astatus()
        else:
            with pytest.raises(JobFailed, match="was cancelled"):
                await job.aresult()


@pytest.mark.asyncio
async def test_what_a_cancelled_job_wanted_to_do_at_its_end_is_not_done(app, client):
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
async def test_a_job_whose_worker_died_after_it_was_cancelled_does_not_run(app, client, clock):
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
        await until(lambda: worker.counts.done)
    assert index.began == []


@pytest.mark.asyncio
async def test_a_job_with_rerun_runs_once_more_after_the_run_that_is_going_on(app, client):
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
        await until(lambda: worker.counts.done == 2)
        assert await client.queues(exact="/shop/reindex") == []


@pytest.mark.asyncio
async def test_after_a_crash_a_job_runs_with_the_arguments_of_the_last_call(app, client, clock):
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
        await until(lambda: worker.counts.done)
    assert index.ended == ["new"]
    assert await client.queues(exact="/shop/reindex") == []


@pytest.mark.asyncio
async def test_a_job_that_is_enqueued_or_requeued_while_it_is_being_cancelled_runs_afterwards(
    app, client
):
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
async def test_a_program_that_undoes_a_cancellation_has_the_job_run_again(
    app, client, clock, limit
):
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
        await until(lambda: worker.counts.retried)
        assert "HandlerCancelledError" in (await client.task(job.id)).err
        await clock.advance(2_000)
        await until(lambda: worker.counts.done)
        assert began == [1, 2]


@pytest.mark.asyncio
async def test_a_job_that_waits_after_a_failure_begins_at_once_if_it_is_enqueued_again(
    app, client, clock
):
    tried = []

    @app.job(backoff="1h")
    async def fetch(page: int) -> None:
        tried.append(page)
        if page == 1:
            raise ConnectionError("the other side is down")

    async with serving(worker := app.worker(client=client)):
        await fetch.options(key="a").aenqueue(1)
        await until(lambda: worker.counts.retried)
        assert (await fetch.options(key="a").aenqueue(2)).is_new
        await until(lambda: worker.counts.done)
        assert tried == [1, 2]


@pytest.mark.asyncio
async def test_a_job_that_fails_while_it_is_enqueued_again_begins_anew_at_once(app, client):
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
        await until(lambda: worker.counts.done)
        assert index.ended == [1, 2]


@pytest.mark.asyncio
async def test_a_note_does_not_undo_what_others_have_changed(app, client, clock):
    index = Index()

    @app.job
    def reindex(page: str) -> None:
        raftq.current_job().note = "begun"
        index.run(page)
        raftq.current_job().note = "done"

    async with serving(worker := app.worker(client=client)):
        save = reindex.options(key="7", rerun=True).aenqueue
        await save("old")
        await until(lambda: index.began)
        await clock.advance(2_000)
        await save("new")
        await clock.advance(20_000)
        for gate in index.gates:
            gate.set()
        await until(lambda: worker.counts.done == 2)
        assert index.ended == ["old", "new"]


def test_rerun_needs_a_key_and_a_job_that_can_begin_at_once(app):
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
async def test_a_job_that_would_not_wait_for_others_cannot_replace_a_running_one(app, client):
    @app.job
    def charge(order: int) -> None: ...

    job = await charge.options(key="a").aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    other = await charge.aenqueue(2)
    with pytest.raises(raftq.DependencyError, match="still running"):
        await charge.options(key="a", after=[other]).aenqueue(3)


@pytest.mark.asyncio
async def test_a_cancelled_job_that_still_runs_cannot_be_finished(app, client):
    @app.job(keep="1h")
    def charge(order: int) -> None: ...

    job = await charge.aenqueue(1)
    await client.claim("/shop/charge")
    await job.acancel()
    assert not await job.afinish()
    assert (await client.task(job.id)).queue == "/shop/charge"


@pytest.mark.asyncio
async def test_a_job_that_replaces_a_requeued_running_one_has_a_unique_id_of_its_own(app, client):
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
async def test_a_follow_up_waits_for_the_cancelled_job_with_its_key(app, client, monkeypatch):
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
        await until(lambda: worker.counts.done)
    assert (await parent.astatus()).state == "finished"
    assert (await job.astatus()).state == "blocked"
