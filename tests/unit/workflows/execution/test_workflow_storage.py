"""A workflow's journal lives and dies with its task: deletions, restores from a backup, and a full store."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

import raftq
from raftq.testing.clock import settle
from raftq.transport.backoff import Backoff
from raftq.wire import documents
from raftq.wire.names import done_queue
from raftq.worker.outcomes import commits
from raftq.workflows import journal
from raftq.workflows.execution import runner
from raftq_cluster.core.restore import restore

ADDRESS = "ada@example.org"
BACKLOG = 20  # workflows


@pytest.fixture
def backend(jobs):
    return jobs.queue._node._backend


def limit_store(jobs, backend, more_bytes):
    service = jobs.queue._node._service
    max_bytes = backend.load().memory_bytes + more_bytes
    service.limits = replace(service.limits, max_stored_bytes=max_bytes)


def delete_all(client, queue):
    tasks = client.tasks(queue, limit=1_000)
    client.modify(deletes=[task.delete(force=True) for task in tasks])


async def text(size: int) -> str:
    return "x" * size


async def mail(to: str) -> None: ...


@pytest.mark.parametrize("is_finished", [True, False])
def test_deleting_workflow_deletes_its_journal_and_its_inbox(app, jobs, backend, is_finished):
    @app.workflow(keep="30d")
    async def order(flow) -> None:
        await flow.step(mail, ADDRESS)
        await flow.receive("paid")

    handle = order.enqueue()
    jobs.advance()
    handle.send("paid", ADDRESS)
    if is_finished:
        jobs.advance()
    assert ADDRESS in repr(list(backend._machine.snapshot()))
    delete_all(app.client, done_queue(order.queue) if is_finished else order.queue)
    assert ADDRESS not in repr(list(backend._machine.snapshot()))


def test_journal_ends_with_keep_although_no_worker_has_its_function(app, jobs, backend):
    @app.workflow(keep="1h")
    async def order(flow) -> None:
        await flow.step(mail, ADDRESS)

    order.enqueue()
    jobs.advance()
    jobs.queue.clock.jump(2 * 3_600_000)
    assert app.client.diagnostics.problems() == []
    assert backend.load().tasks == 0
    assert ADDRESS not in repr(list(backend._machine.snapshot()))


def test_finished_workflow_is_one_task_and_no_docs(app, jobs, backend):
    @app.workflow
    async def order(flow) -> None:
        for _ in range(10):
            await flow.step(text, 1)

    order.enqueue()
    jobs.advance()
    before = backend.load()
    for _ in range(10):
        order.enqueue()
    jobs.advance("10m")  # the idempotency keys expire
    assert backend.load().tasks == before.tasks + 10
    assert backend.load().memory_bytes - before.memory_bytes < 10 * 4_000


def test_deleting_finished_workflows_frees_a_full_store(app, jobs, backend):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(text, 20_000)

    for _ in range(10):
        order.enqueue()
    jobs.advance()
    limit_store(jobs, backend, -100_000)
    with pytest.raises(raftq.Overloaded):
        asyncio.run(jobs.queue._call("modify", insert_request()))
    delete_all(app.client, done_queue(order.queue))
    asyncio.run(jobs.queue._call("modify", insert_request()))


def insert_request():
    return documents.ModifyRequest(inserts=[documents.Insert(queue="/other")])


@pytest.mark.parametrize("restored_in", [3, 4], ids=["next append", "final commit"])
def test_worker_replays_a_journal_that_was_restored_under_it(app, jobs, backend, log, restored_in):
    backups = []

    async def work(number: int) -> int:
        log.append((number, raftq.current_step().key))
        if len(log) == 2:
            backups.append(restore(backend._machine.snapshot()))
        if len(log) == restored_in:
            backend._replace_state(backups[0])
        return number

    @app.workflow
    async def order(flow) -> list[int]:
        return [await flow.step(work, number) for number in range(4)]

    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == [0, 1, 2, 3]
    assert [number for number, _ in log] == [*range(restored_in), 1, 2, 3]
    assert len(set(log)) == 4  # each step has kept its idempotency key
    assert [step.retries for step in handle.read().steps] == [[]] * 4


def test_worker_commits_a_job_whose_task_was_restored_at_an_older_version(app, jobs, backend, log):
    @app.job(keep="1h")
    async def report() -> None:
        log.append("ran")
        backup = restore(backend._machine.snapshot())
        raftq.current_job().progress = 1
        while backend._machine.index == backup.index:
            await settle()
        backend._replace_state(backup)

    job = report.enqueue()
    jobs.advance()
    assert (log, job.status().state) == (["ran"], "finished")


@pytest.mark.parametrize("ending", ["fails", "is cancelled"])
def test_replacement_starts_however_the_running_workflow_ends(app, jobs, ending):
    @app.workflow
    async def order(flow, count: int) -> float:
        await flow.sleep("1h")
        return 1 / count

    first = order.options(key="a").enqueue(0)
    jobs.advance("1m")
    second = order.options(key="a", replace=True).enqueue(2)
    if ending == "is cancelled":
        first.cancel()
    jobs.advance("3h")
    assert second.result() == 0.5


@pytest.mark.parametrize("is_noticed_by_poll", [True, False])
def test_worker_stops_a_workflow_that_is_deleted_under_it(
    app, jobs, log, caplog, monkeypatch, is_noticed_by_poll
):
    monkeypatch.setattr(runner, "POLL_S", 0 if is_noticed_by_poll else 3_600)

    async def work(number: int) -> None:
        log.append(number)
        async with jobs.queue.async_client() as client:
            (task,) = await client.tasks(order.queue)
            await client.modify(deletes=[task.delete(force=True)], claimant=task.claimant)
        if is_noticed_by_poll:
            await asyncio.Event().wait()

    @app.workflow
    async def order(flow) -> None:
        for number in range(2):
            await flow.step(work, number)

    order.enqueue()
    jobs.advance("1h")
    assert (log, app.client.queues()) == ([0], [])
    assert [it.message for it in caplog.records if it.levelname == "ERROR"] == []


@pytest.fixture
def no_wait(monkeypatch):
    monkeypatch.setattr(journal, "FULL_STORE_WAIT_S", 0)
    monkeypatch.setattr(commits, "RETRY", Backoff(0.001, 0.001))


@pytest.mark.usefixtures("no_wait")
def test_workflow_leaves_its_worker_while_the_store_refuses_its_entry(app, jobs, backend, log):
    async def render() -> str:
        log.append(raftq.current_step().key)
        if len(log) == 1:
            limit_store(jobs, backend, -200_000)
        return "x" * 200_000

    @app.workflow
    async def order(flow) -> int:
        page = await flow.step(render)
        await flow.sleep("1s")
        return len(page)

    app.client.put("/other", "x" * 300_000)
    handle = order.enqueue()
    jobs.advance("150s")
    assert (len(log), handle.status().state, handle.status().attempt) == (1, "retrying", 0)
    limit_store(jobs, backend, 1_000_000)
    jobs.advance("1m")
    assert (handle.result(), log) == (200_000, [log[0]] * 2)


@pytest.mark.usefixtures("no_wait")
@pytest.mark.parametrize(("attempts", "size"), [(1, 200_000), (2, 200_000), (2, 300_000)])
def test_step_whose_result_has_no_room_uses_its_attempts(app, jobs, backend, log, attempts, size):
    async def render() -> str:
        log.append("ran")
        return "x" * size

    @app.workflow(retry_on=KeyError)
    async def order(flow) -> None:
        await flow.options(attempts=attempts).step(render)
        await flow.sleep("1s")

    handle = order.enqueue()
    limit_store(jobs, backend, 50_000)
    jobs.advance("10m")
    assert (len(log), handle.status().state) == (attempts, "failed")
    assert "no room" in handle.status().error


@pytest.mark.usefixtures("no_wait")
def test_step_with_undo_runs_until_its_result_has_room(app, jobs, backend):
    @app.workflow
    async def order(flow) -> int:
        return len(await flow.options(attempts=1, undo=mail).step(text, 200_000))

    handle = order.enqueue()
    limit_store(jobs, backend, 50_000)
    jobs.advance("3m")
    limit_store(jobs, backend, 1_000_000)
    jobs.advance("2m")
    assert handle.result(0) == 200_000


@pytest.mark.usefixtures("no_wait")
def test_waiting_workflow_is_cancelled_although_the_store_refuses_all_entries(app, jobs, backend):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(text, 200_000)
        await flow.receive("paid")

    handle = order.enqueue()
    jobs.advance()
    limit_store(jobs, backend, -150_000)
    assert handle.cancel()
    jobs.advance()
    assert handle.status().state == "cancelled"


@pytest.mark.usefixtures("no_wait")
@pytest.mark.parametrize("obstacle", ["mail", "key", "full queue"])
def test_result_of_last_step_is_stored_although_the_commit_that_shares_it_is_refused(
    app, jobs, log, obstacle
):
    job = app.job(text).options(key="7")

    async def charge() -> None:
        log.append("charge")
        if obstacle == "mail":
            await handle.asend("late")

    @app.workflow
    async def order(flow) -> None:
        await flow.step(charge)
        if obstacle != "mail":
            with suppress(raftq.DependencyError):
                await flow.child(job, 1)

    if obstacle == "full queue":
        app.client.configure(job.queue, max_tasks=1)
    job.options(key="7" if obstacle == "key" else "8", delay="8s").enqueue(1)
    handle = order.enqueue()
    jobs.advance("1m")
    assert (log, handle.status().state) == (["charge"], "finished")


@pytest.fixture
def backlog(app, jobs, backend, log, no_wait):
    """Start workflows whose journals need much more space than the store has."""

    async def refund(_page: str) -> None:
        log.append(raftq.current_step().workflow_id)

    @app.workflow(keep="1s")
    async def order(flow) -> None:
        await flow.options(undo=refund).step(text, 1)
        for _ in range(3):
            await flow.step(text, 2_500)
            await flow.sleep("1s")

    limit_store(jobs, backend, 320_000)
    app.client.put("/other", "x" * 290_000)
    for _ in range(BACKLOG):
        order.enqueue()
    return order


@pytest.mark.slow
def test_backlog_of_workflows_that_fills_the_store_finishes(app, jobs, backend, backlog, log):
    jobs.advance("10s")
    assert backend.load().memory_bytes > jobs.queue._node._service.limits.max_stored_bytes
    jobs.advance("20m")
    assert (backend.load().tasks, log) == (1, [])


@pytest.mark.slow
def test_backlog_of_workflows_that_fills_the_store_is_cancelled_with_its_undos(
    app, jobs, backend, backlog, log
):
    jobs.advance("10s")
    stuck = app.client.tasks(backlog.queue, limit=BACKLOG)
    assert len(stuck) > BACKLOG // 2
    app.client.modify(changes=[task.change(cancel="no space") for task in stuck])
    jobs.advance("5m")
    # Like any step, an undo runs again if the store refuses its result.
    assert (app.client.tasks(backlog.queue), set(log)) == ([], {task.id for task in stuck})
