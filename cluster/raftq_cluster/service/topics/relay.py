"""Copy the messages of topics to their subscribers, in the background.

The relay is a consumer of the topics' queues; ``delivery`` plans what it writes for each message. It reads the
subscriptions after the claim, so they include all that were stored before the message was.

The relay sleeps until ``Waiters`` reports a claimable message. It uses a timer only while there is such a message that
this node may not claim, because nothing reports that a node has become the leader.

Before log format 2, messages wait. An old node knows no topics, so their queues may still be those of an old program.
"""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final, Protocol

from raftq.wire.jobs import record_id
from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.backends.api import Backend, ReadResult
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified, NotDone, Refused, TaskRow
from raftq_cluster.core.queries import Docs, DueQueues, Query, T
from raftq_cluster.core.rules import TOPICS
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.api import Shards
from raftq_cluster.service.consumer import Consumer, Writer
from raftq_cluster.service.refusals import Refusal, refusal_of
from raftq_cluster.service.topics import stored
from raftq_cluster.service.topics.delivery import CLAIMANT, MAX_STEP_BYTES, Delivery
from raftq_cluster.service.waiters import Waiters

RETRY_S: Final = 0.1
_RECORD: Final = b'{"external":true}'
_DUE: Final = DueQueues(of_topics=True)


class _Service(Writer, Protocol):
    shards: Shards | None

    async def read(self, query: Query[T]) -> ReadResult[T]: ...


class Relay(Consumer):
    """Delivers the messages of this node's shard. With shards, ``service`` must be the one that routes requests."""

    claimant = CLAIMANT
    failure_text = "the messages of topics cannot be delivered"
    _service: _Service

    def __init__(self, backend: Backend, service: _Service, waiters: Waiters) -> None:
        super().__init__(backend, service)
        self._waiters = waiters
        self._woken: asyncio.Future[None] | None = None
        self._is_idle = False  # whether the last query has found no claimable message

    async def run(self) -> None:
        """Run until cancelled, which is safe at any point."""
        self._waiters.watch_topics(self._wake)
        try:
            while True:
                self._woken = woken = asyncio.get_running_loop().create_future()
                if await self._try_batch():
                    await asyncio.sleep(0)  # the memory backend never yields to other tasks
                elif self._is_idle:
                    await woken
                else:
                    await wait_any([woken], RETRY_S)
        finally:
            self._waiters.watch_topics(None)

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def _due_queues(self) -> tuple[str, ...]:
        self._is_idle = False
        backend = self._backend
        topics = (await backend.read(_DUE, stale=True)).value if backend.has_messages() else ()
        self._is_idle = not topics
        # Unlike the scheduler, go on if the store is full. It may be full of messages, which only the relay removes.
        if topics and self._is_leader() and backend.load().log_format >= TOPICS.log_format:
            return topics
        return ()

    async def _advance(self, rows: tuple[TaskRow, ...]) -> None:
        deliveries = deque[Delivery]()
        for topic in dict.fromkeys([row.queue for row in rows]):
            deliveries += await self._plan(topic, [row for row in rows if row.queue == topic])
        while deliveries:
            taken = _take_some(deliveries)
            _, outcomes = await self._service.run([delivery.step() for delivery in taken])
            pairs = zip(taken, outcomes, strict=True)
            deliveries += [delivery for delivery, outcome in pairs if delivery.goes_on(outcome)]

    async def _plan(self, topic: str, rows: Sequence[TaskRow]) -> list[Delivery]:
        new_id = self._service.new_id
        try:
            subscribers = await self._subscribers(topic)
        except Refusal as refusal:
            deliveries = [Delivery(row, (), new_id) for row in rows]
            for delivery in deliveries:
                delivery.postpone(refusal.detail)
            return deliveries
        active = [subscriber.queue for subscriber in subscribers if not subscriber.held_until]
        held = [subscriber.queue for subscriber in subscribers if subscriber.held_until]
        return [Delivery(row, active, new_id, held) for row in rows]

    async def _subscribers(self, topic: str) -> Sequence[stored.Subscription]:
        """Return the queues that subscribe to a topic. Raises ``Refusal`` if its messages must wait."""
        query = stored.docs_query(topic)
        if self._service.shards is None:
            # This node has just applied the claim, so its own state is recent enough.
            found = await self._backend.read(query, stale=True)
        else:
            found = await self._service.read(query)
        subscribers = stored.subscriptions_in(found.value, self._backend.now_ms())
        failure = await self._declare(topic)
        if failure is not None and not subscribers:  # the history would not have the messages
            raise refusal_of(failure)
        return subscribers

    async def _declare(self, topic: str) -> Refused | NotDone | None:
        """Give a topic a function record unless it has one. Its messages then have an order and a history."""
        path, _, name = topic.rpartition("/")
        query = Docs(path + FUNCTIONS_SUFFIX, (), name, "", "", 1, omit_values=True)
        if (await self._backend.read(query, stale=True)).value:
            return None
        record = op.DocInsert(query.namespace, name, "", record_id(name), value=_RECORD)
        more = op.More(docs=op.DocParts(inserts=[record]))
        _, (outcome,) = await self._service.run([op.Modify(None, CLAIMANT, more=more)])
        if isinstance(outcome, Modified) or (await self._backend.read(query, stale=True)).value:
            return None
        assert isinstance(outcome, Refused | NotDone)
        return outcome


def _take_some(deliveries: deque[Delivery]) -> list[Delivery]:
    """Remove and return the first deliveries, whose next steps together fit into a log entry of a moderate size."""
    taken = []
    size_bytes = 0
    while deliveries and size_bytes < MAX_STEP_BYTES:
        size_bytes += deliveries[0].step_bytes
        taken.append(deliveries.popleft())
    return taken
