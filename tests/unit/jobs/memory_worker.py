"""Run a worker on an in-memory node with a manual clock."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from raftq import App
from raftq.testing import ManualClock, MemoryQueue


@asynccontextmanager
async def working_on(queue: MemoryQueue, clock: ManualClock, served: App) -> AsyncIterator[None]:
    """Run a worker for an app."""
    async with queue.async_client() as client:
        worker = served.worker(client=client, concurrency=4)
        running = asyncio.create_task(worker.serve())
        yield
        await clock.advance(0)  # the worker's threads must not write into what the next test reads
        worker.stop_now()
        await running
