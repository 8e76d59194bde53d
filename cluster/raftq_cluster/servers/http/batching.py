"""Submit the operations of requests that arrive together as one batch, as the text protocol does for each connection.

The service and the backend have a fixed cost per batch, whatever its size. Sharing that cost saves a tenth of the
node's CPU time when 32 connections insert tasks (``scripts/bench http-cpu``).
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Final, TypeAlias

from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Outcome
from raftq_cluster.service.api import ServiceApi

# The largest request that is batched, and the most operations in one batch. Larger batches would gain nothing, because
# the backend would split them. ``OperationBatcher.add`` does not check the body's size, so its caller must.
MAX_BATCHED_BODY_BYTES: Final = 8 * 1024
MAX_BATCH_OPERATIONS: Final = 64

Result: TypeAlias = tuple[int, Outcome]


class OperationBatcher:
    """Collects the operations of one event loop iteration, and submits them together in the next iteration."""

    def __init__(self) -> None:
        # The pending operations, grouped by service. Each token has its own service, which checks its permissions.
        self._waiting: dict[ServiceApi, list[tuple[Operation, asyncio.Future[Result]]]] = {}

    def add(self, service: ServiceApi, operation: Operation) -> asyncio.Future[Result]:
        """Add a small operation to the next batch. Return a future for the log index and the outcome."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        if not self._waiting:
            loop.call_soon(self._submit)
        self._waiting.setdefault(service, []).append((operation, future))
        return future

    def _submit(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for service, calls in waiting.items():
            for begin in range(0, len(calls), MAX_BATCH_OPERATIONS):
                _submit_batch(service, calls[begin : begin + MAX_BATCH_OPERATIONS])


def _submit_batch(
    service: ServiceApi, calls: list[tuple[Operation, asyncio.Future[Result]]]
) -> None:
    operations = [operation for operation, _ in calls]
    futures = [future for _, future in calls]
    try:
        if service.shards:
            # Submit each shard's part alone, so that a slow shard does not delay the responses of the others.
            for shard_operations, shard_futures in service.shards.split(operations, futures):
                service.submit(shard_operations, partial(_set_results, shard_futures))
        else:
            service.submit(operations, partial(_set_results, futures))
    except Exception as error:  # noqa: BLE001 - the other batches must still be submitted
        _set_exception(futures, error)


def _set_exception(futures: list[asyncio.Future[Result]], error: Exception) -> None:
    for future in futures:
        if not future.done():
            future.set_exception(error)


def _set_results(
    futures: list[asyncio.Future[Result]], index: int, outcomes: Sequence[Outcome]
) -> None:
    for future, outcome in zip(futures, outcomes, strict=True):
        if not future.done():  # the future is cancelled if its client has disconnected
            future.set_result((index, outcome))
