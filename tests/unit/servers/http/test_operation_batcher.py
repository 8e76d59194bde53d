"""Concurrent operations are submitted as one batch, and each caller gets its own outcome."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.held_backend import HeldBackend

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.servers.http.batching import MAX_BATCH_OPERATIONS, OperationBatcher
from raftq_cluster.service.service import Service


class CountingService(Service):
    """Records how many operations each batch has."""

    def __init__(self) -> None:
        super().__init__(HeldBackend())
        self.batches: list[int] = []

    def submit(self, operations: Any, sink: Any) -> None:
        """Record and submit."""
        self.batches.append(len(operations))
        super().submit(operations, sink)


def insert(id_: str) -> op.Modify:
    """Return an operation that inserts one task."""
    return op.Modify(None, "", (op.Insert("q", id_),), (), (), ())


def id_of(outcome: Any) -> str:
    """Return the id of the task that was inserted."""
    assert isinstance(outcome, Modified)
    return outcome.inserted[0].id


@pytest.mark.asyncio
async def test_gathered_operations_share_bounded_batches() -> None:
    service, gathered = CountingService(), OperationBatcher()
    ids = [f"t{number}" for number in range(MAX_BATCH_OPERATIONS + 2)]
    results = await asyncio.gather(*[gathered.add(service, insert(id_)) for id_ in ids])
    assert [id_of(outcome) for _, outcome in results] == ids
    assert service.batches == [MAX_BATCH_OPERATIONS, 2]


@pytest.mark.asyncio
async def test_gathered_operations_start_new_batch_for_later_operation() -> None:
    service, gathered = CountingService(), OperationBatcher()
    await gathered.add(service, insert("a"))
    await gathered.add(service, insert("b"))
    assert service.batches == [1, 1]


@pytest.mark.asyncio
async def test_gathered_operations_separate_clients_with_different_permissions() -> None:
    gathered = OperationBatcher()
    one, other = CountingService(), CountingService()
    await asyncio.gather(gathered.add(one, insert("a")), gathered.add(other, insert("a")))
    assert (one.batches, other.batches) == ([1], [1])


@pytest.mark.asyncio
async def test_gathered_operations_tolerate_cancelled_caller() -> None:
    service, gathered = CountingService(), OperationBatcher()
    gone, stays = gathered.add(service, insert("a")), gathered.add(service, insert("b"))
    gone.cancel()
    _, outcome = await stays
    assert id_of(outcome) == "b"


@pytest.mark.asyncio
async def test_gathered_operations_isolate_batch_failure() -> None:
    class FaultyService(CountingService):
        def submit(self, operations: Any, sink: Any) -> None:
            raise ValueError("no")

    gathered = OperationBatcher()
    failing = gathered.add(FaultyService(), insert("a"))
    _, outcome = await gathered.add(CountingService(), insert("b"))
    assert id_of(outcome) == "b"
    with pytest.raises(ValueError, match="no"):
        await failing
