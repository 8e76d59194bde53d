"""Jobs while their leader is killed: each result once, no job that waits for ever, no limit that is passed."""

import asyncio
from collections.abc import Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from tests.support.processes.cluster import ClusterProcess
from tests.support.processes.deployments import OF_THREE

from raftq import App, AsyncClient, Job, JobFailed
from raftq.client.sync_client import bridge_of
from raftq.wire.names import done_queue
from raftq_cluster.apis.jobs.actions import PAGE_TASKS

JOBS = 60
RUNNING = 3
FAILED = 1_500  # more than a page


@asynccontextmanager
async def workers_of(app: App) -> Any:
    """Run two workers, which do not know of each other."""
    workers = [app.worker(concurrency=8) for _ in range(2)]
    serving = [asyncio.create_task(worker.serve()) for worker in workers]
    yield
    for worker in workers:
        worker.stop()
    await asyncio.gather(*serving)


async def restart_leader(cluster: ClusterProcess, when: Callable[[], bool] = lambda: True) -> None:
    """Kill the leader at the moment when something is so, and start it again."""
    leader = await asyncio.to_thread(cluster.leader)
    while not when():
        await asyncio.sleep(0.001)
    await asyncio.to_thread(cluster.kill, leader)
    await asyncio.to_thread(cluster.start, leader)


class Shop:
    """An app whose jobs count what they do."""

    def __init__(self, url: str, path: str = "/shop") -> None:
        self.app = app = App(path, url, timeout="60s")
        self.running: set[int] = set()
        self.most = 0
        self.done: list[int] = []

        @app.job(keep="1h", max_running=RUNNING)
        async def square(number: int) -> int:
            self.running.add(number)
            self.most = max(self.most, len(self.running))
            await asyncio.sleep(0.01)
            self.running.discard(number)
            self.done.append(number)
            return number * number

        @app.job(keep="1h")
        async def total(parts: list[Job[int]]) -> int:
            return sum([part.result() for part in parts])

        @app.job(keep="1h")
        async def send(number: int) -> int:
            self.done.append(number)
            return number

        self.square, self.total, self.send = square, total, send


@pytest.mark.asyncio
@pytest.mark.proof
async def test_fan_in_completes_once_across_leader_kills(cluster: ClusterProcess) -> None:
    shop = Shop(cluster.text_url())
    async with shop.app.batch():
        parts = [await shop.square.aenqueue(number) for number in range(JOBS)]
        sum_ = await shop.total.aenqueue(parts)
    async with workers_of(shop.app):
        result = asyncio.create_task(sum_.aresult(timeout="2m"))
        await restart_leader(cluster, lambda: len(shop.done) >= JOBS // 4)
        # The last parent is being stored.
        await restart_leader(cluster, lambda: len(set(shop.done)) == JOBS)
        assert await result == sum(number * number for number in range(JOBS))
    assert 0 < shop.most <= RUNNING
    assert sorted(set(shop.done)) == list(range(JOBS))


async def check_ticks(cluster: ClusterProcess) -> None:
    """See that a schedule has one job for each time, while workers compete and nodes are killed."""
    app = App("/clock", cluster.text_url(), timeout="60s")

    @app.job(schedule="1s", expires="1h", keep="1h")
    def tick() -> None: ...

    async with workers_of(app):
        for count in (1, 3):
            while sum([1 async for _ in app.ajobs("finished")]) < count:
                await asyncio.sleep(0.05)
            await restart_leader(cluster)
    client = app.client
    jobs = await bridge_of(client).arun(
        lambda client: client.tasks(f"{tick.queue}/done/gc=0", limit=10_000)
    )
    due = [job.scheduled_at or 1 for job in jobs]
    assert len(due) == len(set(due)) >= 3
    assert {ms % 1_000 for ms in due} == {0}


def test_schedule_fires_once_per_tick_across_leader_kills(cluster: ClusterProcess) -> None:
    asyncio.run(check_ticks(cluster))


def test_schedule_fires_once_per_tick_over_postgres(tmp_path: Path) -> None:
    with OF_THREE["postgres"](tmp_path) as nodes:
        asyncio.run(check_ticks(nodes))


@pytest.mark.asyncio
async def test_cancel_applies_once_across_leader_kill(
    cluster: ClusterProcess,
) -> None:
    shop = Shop(cluster.text_url())
    jobs = [await shop.send.options(delay="1h").aenqueue(number) for number in range(JOBS)]
    waiting = asyncio.create_task(jobs[-1].aresult(timeout="2m"))
    cancelled: list[bool] = []

    async def cancel() -> None:
        for job in jobs:
            cancelled.append(await job.acancel())  # noqa: PERF401 - others look at the list meanwhile

    await asyncio.gather(cancel(), restart_leader(cluster, lambda: len(cancelled) > JOBS // 2))
    assert cancelled == [True] * JOBS
    with pytest.raises(JobFailed, match="cancelled"):
        await waiting
    assert {(await job.astatus()).state for job in jobs} == {"cancelled"}


async def fail(client: AsyncClient, queue: str) -> None:
    """Let all jobs of a queue have failed, as workers do."""
    while tasks := await client.claim(queue, limit=500):
        changes = [
            task.change(queue=f"{queue}/err", delay=0, err="no route to host") for task in tasks
        ]
        await client.modify(changes=changes)


@pytest.mark.asyncio
async def test_requeue_applies_once_across_leader_kill(
    cluster: ClusterProcess,
) -> None:
    shop = Shop(cluster.text_url(), "/requeued")
    async with shop.app.batch():
        jobs = [await shop.send.aenqueue(number) for number in range(FAILED)]
    client = shop.app.client
    await bridge_of(client).arun(lambda client: fail(client, shop.send.queue))
    async with workers_of(shop.app):
        requeued, _ = await asyncio.gather(
            bridge_of(client).arun(lambda client: client.requeue(f"{shop.send.queue}/err")),
            restart_leader(cluster, lambda: bool(shop.done)),
        )
        assert FAILED - PAGE_TASKS <= requeued <= FAILED  # the kill can lose the reply for one page
        counts: dict[str, int] = {}
        while counts.keys() != {done_queue(shop.send.queue)}:
            found = await bridge_of(client).arun(lambda client: client.queues(shop.send.queue))
            counts = {queue.name: queue.tasks for queue in found}
    assert counts == {done_queue(shop.send.queue): FAILED}
    assert set(shop.done) == set(range(FAILED))
    assert await jobs[-1].aresult() == FAILED - 1
