"""A ``def`` handler that runs a coroutine in the event loop of its worker."""

import asyncio

import pytest
from tests.support.client.workers import serving
from tests.support.waiting import until

from raftq import Task, Worker
from raftq.worker.loop_calls import run_in_worker_loop
from raftq.worker.worker import control_of

pytestmark = [pytest.mark.asyncio, pytest.mark.usefixtures("waiting_threads")]


@pytest.mark.real_time
async def test_run_in_worker_loop_cancels_coroutine_before_timeout_is_committed(client, clock):
    events: list[str] = []

    async def endless() -> None:
        events.append("started")
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")

    def handler(_task: Task) -> None:
        run_in_worker_loop(endless())

    await client.put("/q")
    worker = Worker(client, "/q")
    control_of(worker).handle("/q", handler, timeout="1s", attempts=1)
    async with serving(worker):
        await until(lambda: events)
        await clock.advance(1_000)
        await until(lambda: worker.stats.moved)
        assert events == ["started", "cancelled"]
