"""Job progress: visible to other clients and to the next attempt."""

import asyncio
import time
from datetime import timedelta
from typing import Any

import msgspec
import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

from raftq import App, Snooze, current_job
from raftq.jobs.current import MAX_PROGRESS_BYTES
from raftq.jobs.job_state import PROGRESS
from raftq.testing import ManualClock, MemoryQueue
from raftq_cluster.core.handlers.guards.growth import CHANGE_BYTES_FREE

pytestmark = pytest.mark.real_time

clock = ManualClock()
queue = MemoryQueue(clock=clock)
app = App("/books", queue.client())
begun_at: list[Any] = []


@app.job(keep="1h", attempts=3)
async def convert(pages: int, fails_at: int = -1) -> int:
    job = current_job()
    begun_at.append(job.progress)
    for page in range(job.progress or 0, pages):
        if page == fails_at and job.attempt < 2:
            raise ValueError(page)
        job.progress = page
        await clock.sleep(0.5)
    return pages


@pytest.fixture(autouse=True)
def empty() -> None:
    begun_at.clear()
    with queue.client() as client:
        client.delete(*client.tasks(convert.queue))


@pytest.mark.asyncio
@pytest.mark.slow
async def test_progress_is_visible_and_keeps_lease() -> None:
    async with queue.async_client() as client, serving(app.worker(client=client, concurrency=4)):
        job = await convert.aenqueue(100)
        await clock.advance(20_100)
        status = await job.astatus()
        assert (status.state, status.progress in {39, 40}) == ("running", True)
        await clock.advance(30_000)
        assert await job.aresult() == 100
        assert (await job.astatus()).progress == 99
    assert begun_at == [None]


@pytest.mark.asyncio
async def test_progress_is_passed_to_next_attempt() -> None:
    async with queue.async_client() as client, serving(app.worker(client=client, concurrency=4)):
        job = await convert.options(expires="1h").aenqueue(10, fails_at=7)
        await clock.advance(60_000)
        assert (await job.astatus()).state == "finished"
        assert begun_at == [None, 6, 6]
        await job.arequeue()
        await clock.advance(0)
        assert begun_at == [None, 6, 6, None]


@pytest.mark.asyncio
async def test_job_sees_worker_shutdown_and_hands_over_progress() -> None:
    other = App("/films", queue.client())
    reported: list[Any] = []

    @other.job
    def cut(scenes: int) -> None:
        job = current_job()
        reported.append(job.progress)
        if job.progress is None:
            job.progress = scenes
            while not job.is_worker_stopping:
                time.sleep(0)
            raise Snooze("0s")

    async with queue.async_client() as client:
        await cut.aenqueue(3)
        for _ in range(2):
            worker = other.worker(client=client)
            async with serving(worker) as running:
                await until(lambda: worker.stats.claimed)  # noqa: B023 - it runs here
                worker.stop()
                await running
        assert await client.tasks(cut.queue) == []
    assert reported == [None, 3]


@pytest.mark.asyncio
@pytest.mark.slow
async def test_progress_does_not_prevent_dead_lettering_after_crashes() -> None:
    job = await convert.aenqueue(10)
    for _ in range(10):
        async with queue.async_client() as client:
            running = asyncio.create_task(app.worker(client=client, concurrency=4).serve())
            await clock.advance(0)
            running.cancel()
            await asyncio.sleep(0)
            running.cancel()  # while it hands its tasks back: they stay as after a crash
            await asyncio.wait({running})
        clock.jump(60_000)
    async with queue.async_client() as client, serving(app.worker(client=client, concurrency=4)):
        await clock.advance(0)
        status = await job.astatus()
        assert status.state == "failed"
        assert "the lease expired 10 times in a row" in status.error
        assert len(begun_at) == 10
        await job.arequeue()
        await clock.advance(0)
        assert (await job.astatus()).state == "running"


def test_progress_of_maximum_size_fits_full_store() -> None:
    header = {PROGRESS: "x" * (MAX_PROGRESS_BYTES - 2)}
    assert len(msgspec.json.encode(header)) <= CHANGE_BYTES_FREE


@pytest.mark.parametrize(
    ("progress", "told"),
    [(object(), "progress cannot be written"), ("x" * 299, "301 bytes; the limit is")],
)
def test_progress_must_be_short_json(progress: object, told: str) -> None:
    other = App("/other", queue.client())

    @other.job
    def say() -> None:
        current_job().progress = {"left": timedelta(minutes=1)}
        assert current_job().progress == {"left": "PT60S"}
        current_job().progress = progress

    with other.inline(), pytest.raises((TypeError, ValueError), match=told):
        say.enqueue()
