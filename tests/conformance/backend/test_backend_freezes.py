"""A freeze of the node is an outage, after which leases are extended. ``tests/simulation`` checks this for Raft."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.nodes import PlainNode, node_over
from tests.support.postgres.server import fresh_schema, shared_server
from tests.support.state_machine.task_table import START_MS, claim, modify

from raftq_cluster.backends.freezes import FreezeDetector
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import operations as op


@asynccontextmanager
async def memory(**options: Any) -> AsyncIterator[Subject]:
    yield Subject(PlainNode(MemoryBackend(**options)))


@asynccontextmanager
async def postgres(**options: Any) -> AsyncIterator[Subject]:
    async with fresh_schema(shared_server()) as database, node_over(database, **options) as subject:
        yield subject


@pytest.mark.parametrize("backend", [memory, postgres])
@pytest.mark.asyncio
async def test_lease_outlasts_freeze_by_its_duration(backend: Callable[..., Any]) -> None:
    now_ms, freezes = START_MS, FreezeDetector()
    freezes.start(lambda: now_ms * 1_000_000)
    async with backend(clock=lambda: now_ms, freezes=freezes) as subject:
        await subject.do(modify(inserts=[op.Insert("/a", "t")]))
        assert (await subject.do(claim("/a", lease_ms=2_000))).tasks
        now_ms += 3_000
        claimed = []
        for _ in range(4):
            claimed.append(len((await subject.do(claim("/a"))).tasks))
            now_ms += 1_000
            assert not freezes.pop_freeze()  # checks, as its timer does
    freezes.stop()
    assert claimed == [0, 0, 0, 1]
