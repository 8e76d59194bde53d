"""Helpers for worker tests: a background worker, and a handler that blocks until released."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import chain
from typing import Any, Final

from raftq import AsyncClient, ConnectionLost, Modification, OutcomeUnknown, Task, Worker
from raftq.client.async_client import calls_of
from raftq.testing import MemoryQueue
from raftq.worker.worker import control_of
from tests.support.waiting import until

WAIT_TIMEOUT_S: Final = 60.0  # long enough for a busy machine


@asynccontextmanager
async def serving(worker: Worker) -> AsyncIterator["asyncio.Task[None]"]:
    """Run a worker in the background. On exit, stop it, and raise its exception if it has failed."""
    running = asyncio.create_task(worker.serve())
    try:
        await until(lambda: worker.state != "new" or running.done())
        yield running
        worker.stop_now()
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            await running
    finally:
        running.cancel()
        await asyncio.wait({running})


def lose_claim_in_outage(queue: MemoryQueue[Any], client: AsyncClient) -> None:
    """Apply the client's next claim, lose its response, and fail the one after it."""
    keys = chain(["lost"], iter(calls_of(client).new_key, None))
    calls_of(client).new_key = lambda: next(keys)
    queue.fail_next("claim", OutcomeUnknown(idempotency_key="lost"), after_applying=True)
    queue.fail_next("claim", ConnectionLost("n1: refused"))


def crash(worker: Worker) -> None:
    """Simulate a crash of the worker's process: the worker stops without committing or releasing its tasks."""
    for run in control_of(worker).active_runs:
        run.abandon()
    worker.stop_now()


class Held:
    """An async handler whose every call waits until the test releases it."""

    def __init__(self, result: Modification | None = None) -> None:
        self.result = result
        self.error: Exception | None = None
        self.started: list[Task] = []
        self.cancelled: list[Task] = []
        self.go_on = asyncio.Event()

    async def __call__(self, task: Task) -> Modification | None:
        """Wait, then return or raise what the test has set."""
        self.started.append(task)
        try:
            await self.go_on.wait()
        except asyncio.CancelledError:
            self.cancelled.append(task)
            raise
        if self.error is not None:
            raise self.error
        return self.result


def values(tasks: list[Task]) -> list[Any]:
    """The values of tasks, sorted."""
    return sorted(task.value for task in tasks)
