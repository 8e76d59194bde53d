"""Deliver the parked messages of one topic, to each subscriber at its own pace.

A *lane* lists the ids of the parked messages that owe one subscriber a copy. It delivers oldest first, to that
subscriber alone. It asks a dry run first, so a full subscriber adds nothing to the log. After any failure it rests.
Lanes are only an index in memory: a scan of the topic rebuilds them, and an id that does not belong is skipped.

Copies are new work, and stop at a storage limit. But the store may be full of messages, which only their copies can
free. So a subscriber that has begun all its tasks gets one copy from the headroom.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from raftq_cluster.backends.api import FIRST_PAGE, TaskPage
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified, TaskRow
from raftq_cluster.core.queries import ANY_SIZE, Groups, Queues, Tasks
from raftq_cluster.core.request_header import AS_NEW_WORK
from raftq_cluster.service.consumer import BATCH_SIZE
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.topics.delivery import (
    CLAIMANT,
    MAX_STEP_BYTES,
    Message,
    copy_bytes,
    has_header_on_disk,
    is_parked,
)
from raftq_cluster.service.topics.subscribers import Subscribers
from raftq_cluster.service.topics.topic_store import TopicStore

MIN_REST_S: Final = 0.1
MAX_REST_S: Final = 2.0
# The time between two scans, which find the messages that other nodes have parked. It grows with their cost.
SCAN_S: Final = 10.0
SCAN_S_PER_MESSAGE: Final = 0.002
SCAN_PAGE_SIZE: Final = 500
# The lane of the messages that wait for a queue that has not subscribed, or only need to be completed. There is just
# one, because publishers choose the names of such queues.
_NOBODY: Final = ""


@dataclass(slots=True)
class _Lane:
    ids: deque[str] = field(default_factory=deque)
    width: int = BATCH_SIZE  # how many the next step tries
    is_behind: bool = True  # until its subscriber has taken a step of the full width
    rest_s: float = 0.0
    due_s: float = 0.0

    def note_step(self, count: int, now_s: float) -> None:
        """Note that the first ``count`` ids are done with. 0 is a failure."""
        for _ in range(count):
            self.ids.popleft()
        self.is_behind = not count or self.width < BATCH_SIZE
        if count:
            self.width, self.rest_s = min(2 * self.width, BATCH_SIZE), 0.0
        elif self.width > 1:
            self.width = 1
        else:
            self.rest_s = min(max(2 * self.rest_s, MIN_REST_S), MAX_REST_S)
            self.due_s = now_s + self.rest_s


class Backlog:
    """The lanes of one topic. Times are those of the event loop."""

    def __init__(self, store: TopicStore, topic: str) -> None:
        self._store = store
        self._topic = topic
        self._lanes: dict[str, _Lane] = {}
        self._scan_s = 0.0  # when the next scan is due
        self._subscribed: Collection[str] = ()  # as of the last round
        self._rests_until_s = 0.0
        self._has_parked = True  # as of the last look at the topic

    def behind(self) -> list[str]:
        """Return the subscribers that may have no room."""
        return [queue for queue, lane in self._lanes.items() if lane.is_behind]

    def add(self, id_: str, owed: Sequence[str], subscribers: Subscribers) -> bool:
        """Append a parked message to its lanes. Return whether one of them is new."""
        count = len(self._lanes)
        for queue in _lanes_for(owed, subscribers):
            if queue not in self._lanes:
                self._lanes[queue] = _Lane()
            self._lanes[queue].ids.append(id_)
        return len(self._lanes) > count

    def scan_soon(self) -> None:
        """Begin the next round with a scan."""
        self._scan_s = 0.0

    def due_s(self) -> float:
        """Return when to call :meth:`advance`."""
        due_s = min([self._scan_s, *[lane.due_s for lane in self._lanes.values()]])
        return max(due_s, self._rests_until_s)

    def is_done(self) -> bool:
        """Return whether no message is parked."""
        return not (self._has_parked or self._lanes)

    async def advance(self, now_s: float) -> None:
        """Give one step to each lane that is due. Raises ``BackendError`` during an outage."""
        self._rests_until_s = now_s + MAX_REST_S  # unless this round completes
        queues = await self._store.read(Queues((), (self._topic,), 1))
        self._has_parked = any(queue.retrying for queue in queues)
        if not self._has_parked:
            self._lanes.clear()
        elif not queues[0].paused:
            with suppress(Refusal):  # the subscriptions are out of reach
                await self._advance_lanes(now_s)
                self._rests_until_s = 0.0

    async def _advance_lanes(self, now_s: float) -> None:
        # Take the ids before the subscribers, so that those are at least as recent as each message.
        due = {
            queue: list(islice(lane.ids, lane.width))
            for queue, lane in self._lanes.items()
            if lane.due_s <= now_s
        }
        subscribers = await self._store.subscribers(self._topic)
        has_joined = any(queue not in self._subscribed for queue in subscribers.by_queue)
        self._subscribed = subscribers.by_queue
        if self._scan_s <= now_s or (has_joined and _NOBODY in self._lanes):
            await self._scan(subscribers, now_s)
            return
        for queue, ids in due.items():
            lane = self._lanes[queue]
            lane.note_step(await self._step(queue, ids, subscribers), now_s)
            if not lane.ids:
                del self._lanes[queue]
            await asyncio.sleep(0)  # the memory backend never yields to other tasks

    async def _scan(self, subscribers: Subscribers, now_s: float) -> None:
        """Rebuild the lanes. The relay may append to them meanwhile."""
        lengths = {queue: len(lane.ids) for queue, lane in self._lanes.items()}
        found: dict[str, deque[str]] = {
            queue: deque() for queue in (_NOBODY, *subscribers.by_queue)
        }
        query = Tasks(self._topic, "", (), SCAN_PAGE_SIZE, False, "retrying", max_value_bytes=0)
        cursor, count = FIRST_PAGE, 0
        while cursor:
            rows, cursor = await self._store.read(TaskPage(query, cursor))
            count += len(rows)
            for row in filter(is_parked, rows):
                owed = Message(row, subscribers).owed
                for queue in found if has_header_on_disk(row) else _lanes_for(owed, subscribers):
                    found[queue].append(row.id)
            await asyncio.sleep(0)
        self._scan_s = now_s + SCAN_S + SCAN_S_PER_MESSAGE * count
        for queue, lane in self._lanes.items():
            found.setdefault(queue, deque()).extend(islice(lane.ids, lengths.get(queue, 0), None))
        self._lanes = {queue: self._lanes.get(queue) or _Lane() for queue in found if found[queue]}
        for queue, lane in self._lanes.items():
            lane.ids = found[queue]

    async def _step(self, queue: str, ids: list[str], subscribers: Subscribers) -> int:
        """Deliver the first messages of a lane. Return how many of ``ids`` are done with."""
        count, rows = await self._load(ids)
        store = self._store
        copies, changes = [], []
        for row in rows:
            message = Message(row, subscribers)
            if message.owed and queue not in _lanes_for(message.owed, subscribers):
                continue
            if message.owed and not subscribers.may_copy_to(queue):
                count = ids.index(row.id)
                break
            own_copies, change = message.step([queue], store.service.new_id, store.park_ms())
            copies += own_copies
            changes.append(change)
        modify = op.Modify(AS_NEW_WORK, CLAIMANT, copies, changes)
        return count if not changes or await self._write(modify) else 0

    async def _load(self, ids: list[str]) -> tuple[int, list[TaskRow]]:
        """Return how many of the first ids fit into one step, and the messages among those that can be delivered.

        The messages of a paused group are left to a later scan.
        """
        rows = await self._parked(ids, max_value_bytes=0)
        paused = {group for group in {row.group for row in rows} if await self._is_paused(group)}
        chosen: list[str] = []
        size_bytes = 0
        for row in [row for row in rows if row.group not in paused]:
            size_bytes += copy_bytes(row)
            if chosen and size_bytes > MAX_STEP_BYTES:
                return ids.index(row.id), await self._parked(chosen)
            chosen.append(row.id)
        return len(ids), await self._parked(chosen)

    async def _parked(self, ids: list[str], max_value_bytes: int = ANY_SIZE) -> list[TaskRow]:
        unique = tuple(dict.fromkeys(ids))
        query = Tasks(
            self._topic, "", unique, len(unique), False, "retrying", max_value_bytes=max_value_bytes
        )
        return [*filter(is_parked, await self._store.read(query))] if ids else []

    async def _is_paused(self, group: str) -> bool:
        found = await self._store.read(Groups(self._topic, group=group))
        return any(stats.pause for stats in found)

    async def _write(self, modify: op.Modify) -> bool:
        """Apply a step unless it would be refused, and return whether it is known to be applied."""
        checks = self._store.service.copy_checks
        if await checks.refusal(modify):
            modify = modify._replace(header=None)  # now it may use the headroom
            if len(modify.inserts) != 1 or await self._has_backlog(modify.inserts[0].queue):
                return False
            if await checks.refusal(modify):
                return False
        (outcome,) = await self._store.write([modify])
        return isinstance(outcome, Modified)

    async def _has_backlog(self, queue: str) -> bool:
        found = await self._store.read(Queues((), (queue,), 1))
        return any(stats.tasks > stats.claimed + stats.suspended for stats in found)


def _lanes_for(owed: Sequence[str], subscribers: Subscribers) -> list[str]:
    lanes = [queue for queue in owed if queue in subscribers.by_queue]
    return lanes if owed and len(lanes) == len(owed) else [*lanes, _NOBODY]
