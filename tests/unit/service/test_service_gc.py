"""The collector's sweeps: only on the leader, in small batches, without blocking requests."""

import asyncio
import logging
from dataclasses import replace
from typing import Any

import pytest
from tests.support.state_machine.task_table import START_MS, modify

from raftq_cluster.backends.api import BackendError, ReadResult
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.backends.status import Status
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.service.queue_gc import BATCH_SIZE, INTERVAL_S, Collector
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


class Backend(MemoryBackend):
    """A memory backend that can lose its leader, fail, and remember what it was asked."""

    def __init__(self) -> None:
        super().__init__(clock=lambda: START_MS, seed=1)
        self.leader = "n1"
        self.error: BackendError | None = None
        self.is_lost = False
        self.pieces: list[int] = []

    def status(self) -> Status:
        return replace(super().status(), leader=self.leader)

    async def read(self, query: Any, *, stale: bool = False) -> ReadResult:
        if self.error is not None:
            raise self.error
        return await super().read(query, stale=stale)

    def submit(self, operations: Any, sink: Any) -> None:
        asked = [operation.limit for operation in operations if operation.kind == op.COLLECT]
        if asked:
            self.pieces.append(sum(asked))
            if self.is_lost:
                sink(0, [NotDone("outcome_unknown")] * len(operations))
                return
        super().submit(operations, sink)

    def fill(self, count: int, queue: str = "/t/gc=0") -> None:
        inserts = [op.Insert(queue, f"{queue}{number}") for number in range(count)]
        self.submit([modify(inserts=inserts)], lambda *_: None)


async def test_collector_sweeps_in_batches_until_empty() -> None:
    backend = Backend()
    backend.fill(2 * BATCH_SIZE + 1)
    collecting = Collector(backend)
    await collecting.sweep()
    assert backend.pieces == [BATCH_SIZE, BATCH_SIZE, 1]
    assert (collecting.tasks, collecting.docs, collecting.sweeps) == (2 * BATCH_SIZE + 1, 0, 1)


async def test_collector_yields_between_batches() -> None:
    backend = Backend()
    backend.fill(5 * BATCH_SIZE)
    collecting = Collector(backend)
    sweep = asyncio.create_task(collecting.sweep())
    seen = []
    while not sweep.done():
        await asyncio.sleep(0)
        seen.append(collecting.tasks)
    assert set(seen) >= {BATCH_SIZE, 2 * BATCH_SIZE, 3 * BATCH_SIZE, 4 * BATCH_SIZE, 5 * BATCH_SIZE}


async def test_collector_is_idle_on_follower() -> None:
    backend = Backend()
    backend.fill(1)
    backend.leader = "n2"
    await Collector(backend).sweep()
    assert backend.pieces == []


async def test_collector_ends_sweep_on_unknown_outcome() -> None:
    backend = Backend()
    backend.fill(3)
    backend.is_lost = True
    collecting = Collector(backend)
    await collecting.sweep()
    assert (backend.pieces, collecting.tasks) == ([3], 0)


async def test_collector_retries_next_sweep_after_read_error() -> None:
    backend = Backend()
    backend.fill(1)
    backend.error = BackendError("unavailable", "no leader")
    collecting = Collector(backend)
    await collecting.sweep()
    assert collecting.sweeps == 0
    backend.error = None
    await collecting.sweep()
    assert (collecting.tasks, collecting.sweeps) == (1, 1)


async def test_collector_logs_malformed_names_once(caplog: pytest.LogCaptureFixture) -> None:
    backend = Backend()
    backend.fill(1, "/t/gc=whenever")
    collecting = Collector(backend)
    with caplog.at_level(logging.WARNING):
        await collecting.sweep()
        await collecting.sweep()
    assert len(caplog.records) == 1
    assert collecting.malformed == 1


async def test_collector_sweeps_periodically() -> None:
    backend = Backend()
    backend.fill(3)
    slept: list[float] = []
    again = asyncio.Event()

    async def sleep(seconds: float) -> None:
        slept.append(seconds)
        if len(slept) > 1:
            again.set()
            await asyncio.Event().wait()

    collecting = Collector(backend, sleep)
    running = asyncio.create_task(collecting.run())
    await asyncio.wait_for(again.wait(), 30)
    assert (collecting.tasks, slept) == (3, [INTERVAL_S, INTERVAL_S])
    running.cancel()
    await asyncio.wait([running])


async def test_service_runs_collector_until_stopped() -> None:
    def running() -> bool:
        return any("Collector.run" in repr(task) for task in asyncio.all_tasks())

    service = Service(Backend())
    await service.start()
    assert running()
    await service.stop()
    assert not running()
    await service.stop()


async def test_collector_counts_no_sweep_on_follower() -> None:
    backend = Backend()
    backend.leader = "n2"
    collecting = Collector(backend)
    await collecting.sweep()
    assert collecting.sweeps == 0
