"""Decide when parked messages are delivered. ``backlog`` does that for one topic.

This loop is apart from the relay, so that a subscriber that is behind delays no other message. It polls while any
message is due, claimed or parked, because nothing reports that a subscriber has room, that another node has parked a
message, or that this node has become the leader.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.lasting_failure import LastingFailure
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import BusyTopics
from raftq_cluster.process_memory import wait_any
from raftq_cluster.service.topics.backlog import Backlog
from raftq_cluster.service.topics.subscribers import Subscribers
from raftq_cluster.service.topics.topic_store import TopicStore

SURVEY_S: Final = 1.0  # between two searches for topics with parked messages
# The same while all messages are delayed or paused. A prefix can move in whose messages are all parked.
IDLE_SURVEY_S: Final = 30.0
_MIN_WAIT_S: Final = (
    0.001  # a timer can fire early by a rounding error, and then time must still pass
)


class Lanes:
    """The backlogs of this node's shard."""

    def __init__(self, store: TopicStore) -> None:
        self.failure = LastingFailure("the waiting messages of topics cannot be delivered")
        self._store = store
        self._backlogs: dict[str, Backlog] = {}
        self._survey_s = 0.0  # when the next search is due, in the loop's time
        self._has_news = False  # whether a message has arrived since the last one began
        self._woken: asyncio.Future[None] | None = None

    def behind(self, topic: str) -> list[str]:
        """Return the subscribers whose lanes should get new messages too."""
        return self._backlogs[topic].behind() if topic in self._backlogs else []

    def add(self, row: TaskRow, owed: Sequence[str], subscribers: Subscribers) -> None:
        """Take over a message that has just been parked."""
        if self._backlog_of(row.queue).add(row.id, owed, subscribers):
            self._wake()

    def scan_soon(self, topic: str) -> None:
        """Take over messages that were parked without knowing their subscribers."""
        self._backlog_of(topic).scan_soon()
        self._wake()

    def note_messages(self) -> None:
        """Note that there are new messages, which any node may park."""
        if not self._has_news and self._woken is not None:
            self._has_news = True
            self._survey_s = min(self._survey_s, self._woken.get_loop().time() + SURVEY_S)
            self._wake()

    async def run(self) -> None:
        """Run until cancelled, which is safe at any point."""
        loop = asyncio.get_running_loop()
        while True:
            self._woken = woken = loop.create_future()
            try:
                with suppress(BackendError):  # an outage or an import
                    await self._round(loop.time())
            except Exception as error:  # noqa: BLE001 - a later round tries again
                self.failure.note_bug(error)
            else:
                self.failure.clear()
            due_s = min([self._survey_s, *[backlog.due_s() for backlog in self._backlogs.values()]])
            if due_s <= loop.time():
                await asyncio.sleep(0)
            else:
                wait_s = max(due_s - loop.time(), _MIN_WAIT_S)
                await wait_any([woken], None if due_s == inf else wait_s)

    async def _round(self, now_s: float) -> None:
        if self._backlogs and not self._store.is_relaying():
            self._backlogs.clear()
        if self._survey_s <= now_s:
            await self._survey(now_s)
        for topic, backlog in list(self._backlogs.items()):
            if backlog.due_s() <= now_s:
                await backlog.advance(now_s)
                if backlog.is_done():
                    del self._backlogs[topic]

    async def _survey(self, now_s: float) -> None:
        self._survey_s, self._has_news = now_s + SURVEY_S, False
        has_messages = self._store.backend.has_messages()
        busy = await self._store.read(BusyTopics()) if has_messages else {}
        if not (busy or self._has_news):
            self._survey_s = now_s + IDLE_SURVEY_S if has_messages else inf
        elif self._store.is_relaying():
            for topic in filter(busy.get, busy):
                self._backlog_of(topic)

    def _backlog_of(self, topic: str) -> Backlog:
        if topic not in self._backlogs:
            self._backlogs[topic] = Backlog(self._store, topic)
        return self._backlogs[topic]

    def _wake(self) -> None:
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)
