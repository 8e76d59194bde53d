"""Timeouts of ``def`` jobs: what is interrupted, and what holds until the function has ended."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.waiting import until

import raftq

pytestmark = [pytest.mark.usefixtures("waiting_threads"), pytest.mark.real_time]


class Place:
    """Where a function waits for the test."""

    def __init__(self) -> None:
        self.visits = 0
        self.go_on = threading.Event()

    def wait(self) -> None:
        self.visits += 1
        self.go_on.wait(WAIT_TIMEOUT_S)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_timeout_does_not_overlap_runs_with_max_running_1(app, client, clock):
    place = Place()

    @app.job(max_running=1, timeout="1s", attempts=2, backoff="100ms")
    def charge(_order: int) -> None:
        place.wait()

    first, second = app.worker(client=client), app.worker(client=client)
    async with serving(first), serving(second):
        job = await charge.aenqueue(7)
        await charge.aenqueue(8)
        await until(lambda: place.visits)
        await clock.advance(600_000)
        assert place.visits == 1
        assert (await job.astatus()).state in {"running", "waiting"}
        place.go_on.set()
        await until(lambda: first.stats.done + second.stats.done == 1)  # the other job
        await clock.advance(200)
        await until(lambda: first.stats.done + second.stats.done == 2)


@pytest.mark.asyncio
async def test_middleware_sees_no_failure_when_job_is_cancelled(app, client, clock):
    place, seen = Place(), list[str]()

    @app.middleware
    def notes(_job: raftq.CurrentJob) -> Iterator[None]:
        try:
            yield
        except Exception:
            seen.append("failed")
            raise
        finally:
            seen.append("over")

    @app.job
    def wait() -> None:
        place.wait()

    worker = app.worker(client=client)
    async with serving(worker):
        job = await wait.aenqueue()
        await until(lambda: place.visits)
        await job.acancel()
        await clock.advance(15_000)
        place.go_on.set()
        await until(lambda: seen)
    assert seen == ["over"]


@pytest.mark.asyncio
async def test_timeout_is_reported_to_middleware_without_interrupting_it(app, client, clock):
    place, seen = Place(), list[str]()

    @app.middleware
    def notes(_job: raftq.CurrentJob) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            seen.append(str(error))
            raise
        place.wait()
        seen.append("done")

    @app.job(timeout="1s")
    def compute(numbers: int) -> None:
        while numbers:
            pass

    worker = app.worker(client=client)
    async with serving(worker):
        await compute.aenqueue(0)
        await until(lambda: place.visits)
        await clock.advance(1_000)
        place.go_on.set()
        await until(lambda: worker.stats.done)
        await compute.aenqueue(1)
        await until(lambda: worker.stats.claimed == 2)
        await asyncio.sleep(0)
        await clock.advance(1_000)
        await until(lambda: worker.stats.retried)
    assert seen == ["done", "timed out after 1 s"]


@pytest.mark.asyncio
async def test_timeout_of_async_job_is_reported_to_middleware(app, client, clock):
    seen = list[str]()

    @app.middleware
    def notes(_job: raftq.CurrentJob) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            seen.append(str(error))
            raise

    @app.job(timeout="1s", attempts=1)
    async def wait() -> None:
        await asyncio.Event().wait()

    async with serving(app.worker(client=client)):
        job = await wait.aenqueue()
        await clock.advance(1_000)
        assert seen == ["timed out after 1 s"]
        error = (await job.astatus()).error
        assert "WorkTimeoutError: timed out after 1 s" in error
        assert "await asyncio.Event().wait()" in error  # where it was


@pytest.mark.asyncio
@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
async def test_timeout_fails_job_that_catches_interruption(app, client, clock, is_async, is_batch):
    place = Place()

    def send(items: list[int]) -> None:
        with suppress(BaseException):
            place.wait()

    async def send_async(items: list[int]) -> None:
        place.visits += 1
        with suppress(BaseException):
            await asyncio.Event().wait()

    options = {"timeout": "1s"}
    declare = app.batch_job(size=2, wait=0, **options) if is_batch else app.job(**options)
    function = declare(send_async if is_async else send)
    async with serving(worker := app.worker(client=client)):
        job = await function.aenqueue(1 if is_batch else [1])
        await until(lambda: place.visits)
        await clock.advance(1_000)
        place.go_on.set()
        await until(lambda: worker.stats.done or worker.stats.retried)
        assert not worker.stats.done
        assert "timed out after 1 s" in (await job.astatus()).error
