"""The base class of the loops with which a node itself consumes queues: the scheduler, and the relay of topics.

A consumer claims a batch of due tasks, and then changes each with a modification that names its version. So after a
failover, another node can take over without repeating anything. With Raft, only the leader does this. With PostgreSQL,
every node does, and the claims divide the work. If a node dies, its batch is late by ``LEASE_MS``.
"""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Sequence
from contextlib import suppress
from typing import ClassVar, Final, Protocol

from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.backends.lasting_failure import LastingFailure
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Claimed, Outcome, TaskRow
from raftq_cluster.service.protocol.requests import Builder

BATCH_SIZE: Final = 100
LEASE_MS: Final = 5_000
MAX_ERROR_CHARS: Final = 400  # of the error that a postponed task gets


class Writer(Builder, Protocol):
    """What a consumer needs from the service. It writes through the service, so that the storage limits apply."""

    def run(
        self, operations: Sequence[op.Operation]
    ) -> Awaitable[tuple[int, Sequence[Outcome]]]: ...

    def is_full(self) -> bool: ...


class Consumer(ABC):
    """Claims batches of tasks in this node's shard. A subclass says from which queues, and what becomes of them."""

    claimant: ClassVar[str]
    header: ClassVar[op.RequestHeader | None] = None
    failure_text: ClassVar[str]

    def __init__(self, backend: Backend, service: Writer) -> None:
        self._backend = backend
        self._service = service
        self.failure = LastingFailure(self.failure_text)

    @abstractmethod
    async def _due_queues(self) -> tuple[str, ...]:
        """Return the queues from which this node should claim now."""

    @abstractmethod
    async def _advance(self, rows: tuple[TaskRow, ...]) -> None:
        """Handle the claimed tasks."""

    async def sweep(self) -> None:
        """Run batches until no task is due. For nodes without background tasks."""
        while await self._run_batch():
            pass

    async def _try_batch(self) -> int:
        """Like :meth:`_run_batch`, but turn a bug into a warning."""
        try:
            count = await self._run_batch()
        except Exception as error:  # noqa: BLE001 - the next batch tries again
            self.failure.note_bug(error)
            return 0
        self.failure.clear()
        return count

    async def _run_batch(self) -> int:
        """Handle some of the due tasks, and return their number."""
        # The backend raises ``BackendError`` during an outage or an import. Abandon the batch then. Its tasks are
        # claimed again when their leases expire.
        with suppress(BackendError):
            if queues := await self._due_queues():
                claim = op.Claim(self.header, self.claimant, queues, LEASE_MS, BATCH_SIZE, False)
                _, (claimed,) = await self._service.run([claim])
                if isinstance(claimed, Claimed) and claimed.tasks:
                    await self._advance(claimed.tasks)
                    return len(claimed.tasks)
        return 0

    def _is_leader(self) -> bool:
        status = self._backend.status()
        return status.ready and status.leader == status.node
