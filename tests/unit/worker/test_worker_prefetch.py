"""The next task is claimed while the last one is committed."""

import asyncio
import logging
from typing import Any

import pytest
from tests.support.client.workers import serving
from tests.support.in_process import text_node
from tests.support.waiting import until

from raftq import App, AsyncClient, Insert, Modification, Task, Worker
from raftq.model.tasks import Modified
from raftq.testing import ManualClock, MemoryQueue
from raftq.transport.text import _Connection
from raftq.worker.worker import control_of


@pytest.mark.asyncio
async def test_prefetch_claims_with_commit_and_starts_task_after_it(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    queue = MemoryQueue()
    started: list[str] = []
    may_commit = asyncio.Event()

    async def note(task: Task) -> None:
        started.append(task.id)

    async with queue.async_client("me") as client, queue.async_client("other") as other:
        modify = client.modify

        async def modify_later(**parts: Any) -> Modified:
            await may_commit.wait()
            return await modify(**parts)

        monkeypatch.setattr(client, "modify", modify_later)
        await other.put_many(Insert("q") for _ in range(3))
        worker = Worker(client, "q", handler=note)
        async with serving(worker):
            await until(lambda: worker.stats.claimed == 2)
            assert len(started) == 1
            worker.stop()
            await until(lambda: "claiming no more" in caplog.text)
            may_commit.set()
    assert (worker.stats.done, worker.stats.released, len(started)) == (1, 1, 1)


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_prefetched_job_does_not_start_if_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    app, began, may_commit = App("/shop", queue.client()), list[int](), asyncio.Event()

    @app.job(order="fifo")
    async def charge(order: int) -> None:
        began.append(order)

    jobs = [await charge.aenqueue(order) for order in (1, 2)]
    async with queue.async_client("me") as client:
        worker = app.worker(client=client)
        await client.configure(charge.queue, order="fifo")
        control_of(worker).on_start = control_of(worker).background = None  # they would wait, too
        modify = client.modify

        async def modify_later(**parts: Any) -> Modified:
            await may_commit.wait()
            return await modify(**parts)

        monkeypatch.setattr(client, "modify", modify_later)
        async with serving(worker):
            await until(lambda: worker.stats.claimed == 2)
            await jobs[1].acancel()
            await clock.advance(20_000)
            may_commit.set()
            await until(lambda: worker.stats.done and worker.stats.lost)
    assert began == [1]


@pytest.mark.asyncio
@pytest.mark.parametrize("slots", [1, 300])
async def test_prefetched_task_does_not_start_if_lost(
    monkeypatch: pytest.MonkeyPatch, slots: int
) -> None:
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    began, may_commit = list[str](), asyncio.Event()

    async def note(task: Task) -> None:
        began.append(task.id)

    async with queue.async_client("me") as client, queue.async_client("me") as other:
        modify = client.modify

        async def modify_later(**parts: Any) -> Modified:
            await may_commit.wait()
            return await modify(**parts)

        monkeypatch.setattr(client, "modify", modify_later)
        await other.put_many(Insert("q") for _ in range(2 * slots))
        worker = Worker(client, "q", handler=note, concurrency=slots)
        async with serving(worker):
            await until(lambda: worker.stats.claimed == 2 * slots)
            waiting = [
                run.lease for run in control_of(worker).active_runs if run.phase == "unstarted"
            ]
            await other.modify(deletes=[lease.task for lease in waiting])
            await clock.advance(20_000)
            await until(lambda: all(lease.end_reason == "lost" for lease in waiting))
            may_commit.set()
            await until(lambda: worker.stats.done == worker.stats.lost == slots)
    assert len(began) == slots


@pytest.mark.asyncio
async def test_lost_prefetched_tasks_do_not_stop_worker_whose_commits_find_no_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = ManualClock()
    queue = MemoryQueue(clock=clock)
    may_commit = asyncio.Event()

    async def forward(_task: Task) -> Modification:
        return Modification(inserts=[Insert("full")])

    async with queue.async_client("me") as client, queue.async_client("me") as other:
        modify = client.modify

        async def modify_later(**parts: Any) -> Modified:
            await may_commit.wait()
            return await modify(**parts)

        monkeypatch.setattr(client, "modify", modify_later)
        await other.configure("full", max_tasks=1)
        await other.put("full")
        await other.put_many(Insert("q") for _ in range(4))
        worker = Worker(client, "q", handler=forward, concurrency=2)
        async with serving(worker):
            await until(lambda: worker.stats.claimed == 4)
            waiting = [
                run.lease for run in control_of(worker).active_runs if run.phase == "unstarted"
            ]
            await other.modify(deletes=[lease.task for lease in waiting])
            await clock.advance(20_000)
            await until(lambda: all(lease.end_reason == "lost" for lease in waiting))
            may_commit.set()
            await until(lambda: worker.stats.lost == 2)
            await other.configure("full", max_tasks=3)
            await clock.advance(20_000)
    assert worker.stats.done == 2


@pytest.mark.asyncio
async def test_prefetch_shares_socket_write_with_commits(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    writes: list[bytes] = []
    flush = _Connection._flush

    def flush_and_note(connection: _Connection) -> None:
        writes.append(b"".join(connection._outbox))
        flush(connection)

    monkeypatch.setattr(_Connection, "_flush", flush_and_note)

    async def nothing(_: Task) -> None: ...

    async with text_node.serving() as node:
        host, port = node.server.address
        async with AsyncClient(f"raftq://{host}:{port}") as client:
            await client.put_many(Insert("q") for _ in range(6))
            worker = Worker(client, "q", handler=nothing, concurrency=2)
            async with serving(worker):
                await until(lambda: worker.stats.done == 6)
    commits = [write for write in writes if b" modify " in write and b'"deletes"' in write]
    assert len(commits) == 3
    assert all(b" claim " in write for write in commits)
