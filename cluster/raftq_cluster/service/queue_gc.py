"""Delete the contents of expired queues and namespaces (those with ``gc=`` in their names) in the background.

Every ``PAUSE_S`` the leader looks for such names and deletes their contents. One log entry deletes at most ``PIECE``
items, so that other operations are not delayed. The state machine decides what is deleted
(:mod:`raftq_cluster.core.handlers.queue_gc`). Source: EntroQ's collector.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.core import operations as op
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Collected, Outcome
from raftq_cluster.core.queries import Collectable, Collectables

_log: Final = logging.getLogger(__name__)

PAUSE_S: Final = 5.0
PIECE: Final = 200  # tasks and docs deleted by one log entry; takes about 0.3 ms on each node


class Collector:
    """Deletes expired contents for one node.

    ``tasks`` and ``docs`` count what was deleted. ``malformed`` counts names with ``gc=`` and no valid time, at the
    last search. ``sweeps`` and ``seconds`` say how many searches there were and how long they took.
    """

    def __init__(
        self, backend: Backend, sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    ) -> None:
        self._backend = backend
        self._sleep = sleep
        self._task: asyncio.Task[None] | None = None
        self._turn = 0  # with very many names, it selects those that the next search examines
        self.tasks = 0
        self.docs = 0
        self.malformed = 0
        self.sweeps = 0
        self.seconds = 0.0

    def start(self) -> None:
        self._task = asyncio.create_task(self._run(), name="collector")

    async def stop(self) -> None:
        """Stop the collector, even in the middle of a sweep. Idempotent."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.wait([task])

    def counts(self) -> tuple[int, int, int, int, float]:
        """Return ``(tasks, docs, malformed, sweeps, seconds)``."""
        return self.tasks, self.docs, self.malformed, self.sweeps, self.seconds

    async def _run(self) -> None:
        while True:
            await self._sleep(PAUSE_S)
            await self.sweep()

    async def sweep(self) -> None:
        """If this node is the leader, delete expired contents until a search finds no more."""
        if not self._is_leader():
            return
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            while self._is_leader():
                deleted = await self._collect_piece()
                if not deleted:
                    break
                await asyncio.sleep(0)  # the memory backend never yields to the event loop
        except BackendError as error:
            _log.debug("the collector could not search for expired queues: %s", error.detail)
        else:
            self.sweeps += 1
            self.seconds += loop.time() - started_s

    def _is_leader(self) -> bool:
        """Return whether this node is the leader. With PostgreSQL, every node counts as the leader."""
        status = self._backend.status()
        return status.ready and status.leader == status.node

    async def _collect_piece(self) -> int:
        """Delete up to ``PIECE`` expired tasks and docs, and return how many were deleted."""
        self._turn += 1
        expired: Collectables = (await self._backend.read(Collectable(PIECE, self._turn))).value
        self._note_malformed(expired.malformed)
        operations: list[Operation] = [
            op.Collect(op.COLLECT, queue, count) for queue, count in expired.queues
        ]
        operations += [op.CollectDocs(op.COLLECT_DOCS, *item) for item in expired.sets]
        if not operations:
            return 0
        _, outcomes = await submitted(self._backend.submit, operations)
        tasks = _count_deleted(outcomes[: len(expired.queues)])
        docs = _count_deleted(outcomes[len(expired.queues) :])
        self.tasks += tasks
        self.docs += docs
        return tasks + docs

    def _note_malformed(self, count: int) -> None:
        if count > self.malformed:
            _log.warning("names with an invalid time in gc= are never collected: %d", count)
        self.malformed = count


def _count_deleted(outcomes: Sequence[Outcome]) -> int:
    return sum(outcome.ended for outcome in outcomes if isinstance(outcome, Collected))
