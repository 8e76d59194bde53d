"""Copy the messages of topics to their subscribers, in the background.

The relay is a consumer of the topics' queues; ``delivery`` plans what it writes. A claimed message gets one try, for
all subscribers that are not behind. If it still owes a copy after that, it is parked, and ``lanes`` takes over.

The relay sleeps until ``Waiters`` reports a claimable message. It uses a timer only while there is such a message that
this node may not claim, because nothing reports that a node has become the leader.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import leads_of
from raftq_cluster.core.outcomes import Modified, TaskRow
from raftq_cluster.core.queries import DueQueues
from raftq_cluster.core.request_header import AS_NEW_WORK
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.consumer import Consumer
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics.delivery import (
    CLAIMANT,
    MAX_STEP_BYTES,
    Message,
    copy_bytes,
    plain_parking,
    postponement,
)
from raftq_cluster.service.topics.lanes import Lanes
from raftq_cluster.service.topics.subscribers import Subscribers
from raftq_cluster.service.topics.topic_store import TopicStore
from raftq_cluster.service.waiters import Waiters

RETRY_S: Final = 0.1
_DUE: Final = DueQueues(of_topics=True)


class Relay(Consumer):
    """Delivers the due messages of this node's shard. The caller must also run ``lanes``."""

    claimant = CLAIMANT
    failure_text = "the messages of topics cannot be delivered"

    def __init__(self, store: TopicStore, waiters: Waiters) -> None:
        super().__init__(store.backend, store.service)
        self.lanes = Lanes(store)
        self._store = store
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
        self.lanes.note_messages()
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    async def _due_queues(self) -> tuple[str, ...]:
        self._is_idle = False
        backend = self._backend
        topics = (await backend.read(_DUE, stale=True)).value if backend.has_messages() else ()
        self._is_idle = not topics
        # Unlike the scheduler, go on if the store is full. It may be full of messages, which only the relay removes.
        return topics if topics and self._store.is_relaying() else ()

    async def _advance(self, rows: tuple[TaskRow, ...]) -> None:
        by_topic: dict[str, list[TaskRow]] = {}
        for row in rows:
            by_topic.setdefault(row.queue, []).append(row)
        for topic, claimed in by_topic.items():
            try:
                subscribers = await self._store.subscribers(topic)
            except Refusal:
                await self._park_plainly(claimed)
                self.lanes.scan_soon(topic)
                continue
            waiting = deque([Message(row, subscribers) for row in claimed])
            while waiting:
                await self._try_some(topic, waiting, subscribers)

    async def _try_some(
        self, topic: str, waiting: deque[Message], subscribers: Subscribers
    ) -> None:
        """Give the first messages their try. Take only as many as fit into a log entry of a moderate size."""
        allowed = set(subscribers.by_queue).difference(subscribers.barred)
        with_room = allowed.difference(self.lanes.behind(topic))
        park_ms, new_id = self._store.park_ms(), self._service.new_id
        tried, modifies, failed = [], [], []
        size_bytes = 0
        while waiting and size_bytes < MAX_STEP_BYTES:
            message = waiting.popleft()
            # A full store has room for the copies of its leading run (``guards/draining``), and waits for them.
            to = allowed if leads_of(message.row.optional) else with_room
            count = len(to.intersection(message.owed))
            copies_bytes = count * copy_bytes(message.row)
            if (message.owed and not count) or (count > 1 and copies_bytes > MAX_STEP_BYTES):
                failed.append(message)
                continue
            copies, change = message.step(to, new_id, park_ms)
            tried.append((message, [queue for queue in message.owed if queue not in to]))
            modifies.append(op.Modify(AS_NEW_WORK, CLAIMANT, copies, [change]))
            size_bytes += copies_bytes
        for (message, rest), outcome in zip(tried, await self._store.write(modifies), strict=True):
            if not isinstance(outcome, Modified):
                failed.append(message)
            elif rest:
                self.lanes.add(message.row, rest, subscribers)
        if failed:
            await self._park(failed, subscribers)

    async def _park(self, messages: Sequence[Message], subscribers: Subscribers) -> None:
        by_id = {message.row.id: message for message in messages}
        rows = [message.row for message in messages]
        # A list of subscribers in each message of a full store could use up its headroom.
        if not self._service.is_full():
            park_ms = self._store.park_ms()
            rows = await self._change_each(rows, lambda row: by_id[row.id].parking(park_ms))
        await self._park_plainly(rows)
        for message in messages:
            self.lanes.add(message.row, message.owed, subscribers)

    async def _park_plainly(self, rows: Sequence[TaskRow]) -> None:
        park_ms = self._store.park_ms()
        rows = await self._change_each(rows, lambda row: plain_parking(row, park_ms))
        await self._change_each(rows, postponement)

    async def _change_each(
        self, rows: Sequence[TaskRow], change: Callable[[TaskRow], op.Change]
    ) -> list[TaskRow]:
        """Change each message, and return those for which that has failed."""
        modifies = [op.Modify(None, CLAIMANT, (), [change(row)]) for row in rows]
        pairs = zip(rows, await self._store.write(modifies), strict=True)
        return [row for row, outcome in pairs if not isinstance(outcome, Modified)]
