"""Detect orphaned leases: the leader has handed a task to a waiting claim, but no client has received it.

If the client has disconnected, has cancelled the wait with ``Forget``, or was told that the outcome is unknown, its
node must release the task as soon as it can write again, without waiting for the lease to expire. If the claim has
succeeded, it must not have leased any task that is missing from its response, not even briefly.

There is one exception. The network may lose, reorder or duplicate the messages that begin and end a wait, so the leader
may still hand a task to a claim that has already found none. That task must only be released (``claim_sharing``).
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Claim, Tick
from raftq_cluster.core.outcomes import Claimed, ClaimReplayed, Done, Outcome, TaskRow
from raftq_cluster.core.tables.idempotency import record_key_of
from raftq_cluster.service.waiters import found_nothing

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

PAUSE_S: Final = 0.3
WRITES: Final = 3  # a node that completes this many writes in a row has had time to release a task


class OrphanedLeases:
    """Watches the waiting claims of one process. Create it before the service starts."""

    def __init__(self, node: "SimNode") -> None:
        self._node = node
        self._process = node.process
        self._service = node.service
        self._delivered: set[tuple[str, int]] = set()
        # The dictionaries are keyed by the sequence number of the waiting claim.
        self._responses: dict[int, Claimed] = {}
        self._handed: dict[int, list[TaskRow]] = {}
        # The index after which a claim that has returned no task may get a handoff: that of its last attempt. If the
        # node has ended the wait without one, it is the last index of any log at that time.
        self._empty_at: dict[int, int] = {}
        self._cancelled: set[int] = set()
        waiters: Any = node.service._waiters
        self._waiters = waiters
        self._add, waiters.add = waiters.add, self._watched_add
        self._on_handoff, waiters.on_handoff = waiters.on_handoff, self._watched_handoff
        self._on_outcome, waiters._on_outcome = waiters._on_outcome, self._watched_outcome
        self._cancel, waiters._end_forgotten_wait = (
            waiters._end_forgotten_wait,
            self._watched_cancel,
        )

    def _watched_cancel(self, waiter: Any) -> None:
        if not waiter.in_flight:  # otherwise the claim still gets its own outcome
            self._cancelled.add(waiter.order)
        self._cancel(waiter)

    def _watched_outcome(self, waiter: Any, index: int, outcome: Outcome) -> None:
        if waiter.is_ending and found_nothing(outcome):
            self._empty_at[waiter.order] = index
        self._on_outcome(waiter, index, outcome)

    def _watched_add(
        self, claim: Claim, wait_ms: int, sink: Sink, *rest: Any, **options: Any
    ) -> Callable[..., None]:
        number = self._waiters._last_order + 1

        def deliver(index: int, outcomes: Sequence[Outcome]) -> None:
            self._delivered.update((row.id, row.version) for row in _tasks_of(outcomes[0]))
            if isinstance(outcomes[0], Claimed) and number not in self._cancelled:
                self._responses[number] = outcomes[0]
                if not outcomes[0].tasks and number not in self._empty_at:
                    self._empty_at[number] = max(
                        node.running._wal.memory.last_index
                        for node in self._node.cluster.nodes.values()
                        if node.running
                    )
                self._expect_one_effect(number)
            sink(index, outcomes)

        cancel: Callable[..., None] = self._add(claim, wait_ms, deliver, *rest, **options)
        return cancel

    def _watched_handoff(self, index: int, number: int, claim: Claim, outcome: Outcome) -> None:
        # Exclude the subclass ``ClaimReplayed``, which repeats an earlier response and leases no new task.
        if type(outcome) is Claimed and index <= self._empty_at.get(number, index):
            self._handed.setdefault(number, []).extend(outcome.tasks)
            self._expect_one_effect(number)
        self._on_handoff(index, number, claim, outcome)
        for row in _tasks_of(outcome):
            if (row.id, row.version) not in self._delivered:
                self._node.cluster.coverage.counts["tasks handed to a claim that did not wait"] += 1
                self._process.create_task(self._expect_release(claim, row))

    def _expect_one_effect(self, number: int) -> None:
        response = self._responses.get(number)
        # Skip a response that was replayed for a retry, because it rightly omits tasks whose leases have expired.
        if response is None or isinstance(response, ClaimReplayed):
            return
        received = {(row.id, row.version) for row in response.tasks}
        for row in self._handed.pop(number, ()):
            if (row.id, row.version) not in received:
                report = self._node.cluster.checker.report
                report(
                    f"a claim at {self._process.name} has leased {row.id}, which its response lacks"
                )

    async def _expect_release(self, claim: Claim, row: TaskRow) -> None:
        writes = 0
        while writes < WRITES:
            await asyncio.sleep(PAUSE_S)
            if not self._is_orphaned(claim, row):
                return
            _, (outcome,) = await self._service.run([Tick()])
            writes = writes + 1 if isinstance(outcome, Done) else 0
        if self._is_orphaned(claim, row):
            report = self._node.cluster.checker.report
            report(f"{self._process.name} leaves the task {row.id} leased to nobody")

    def _is_orphaned(self, claim: Claim, row: TaskRow) -> bool:
        machine = self._node.running.applier.machine
        # If the claim has an idempotency key, the client may have received the task by retrying at another node. So
        # check the stored outcome for that key first.
        if key := record_key_of(claim):
            record = machine.keys.get(key)
            if record is None or type(record.outcome()) is not Claimed:
                return False
        task = machine.tasks.get(row.id)
        is_leased = task is not None and task.version == row.version
        return is_leased and (row.id, row.version) not in self._delivered


def _tasks_of(outcome: Outcome) -> Sequence[TaskRow]:
    return outcome.tasks if isinstance(outcome, Claimed) else ()
