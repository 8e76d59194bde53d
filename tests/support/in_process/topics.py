"""A node in memory on a manual clock, with a topic."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from msgspec import json

from raftq.testing import ManualClock
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.service import Service
from raftq_cluster.service.topics.backlog import MAX_REST_S
from tests.support.in_process.services import ask

PAID: Final = "/shop/raftq-topics/paid"
MAIL: Final = "/mail/receipt"
POINTS: Final = "/loyalty/points"


class TopicNode:
    def __init__(self) -> None:
        self.clock = ManualClock(1_800_000_000_000)
        self.backend = MemoryBackend(self.clock.time_ms)
        self.service = Service(self.backend)

    async def ask(self, verb: str, **fields: Any) -> Any:
        return await ask(self.service, verb, **fields)

    async def subscribe(self, *queues: str, **fields: Any) -> None:
        for queue in queues:
            await self.ask("subscribe", topic=PAID, queue=queue, **fields)

    async def publish(self, *values: Any, **fields: Any) -> Any:
        inserts = [{"queue": PAID, "value": value} | fields for value in values]
        reply = await self.ask("modify", inserts=inserts)
        await self.after(0)
        return reply.inserted

    async def after(self, ms: int) -> None:
        """Let time pass, fire the node's timer if it is due, and let the relay finish.

        The lanes rest by the event loop's clock, which advances by at most a few seconds.
        """
        self.clock.jump(ms)
        self.service.check_due()
        await asyncio.sleep(min(ms / 1_000, 2 * MAX_REST_S))
        for _ in range(60):
            await asyncio.sleep(0)

    async def tasks(self, queue: str) -> Any:
        """Return the tasks of a queue. The read is stale, so that it does not advance the log time."""
        return (await self.ask("tasks", queue=queue, limit=1_000, consistency="stale")).tasks

    async def values(self, queue: str) -> list[Any]:
        return sorted(json.decode(task.value) for task in await self.tasks(queue))


@asynccontextmanager
async def topic_node(log_format: int | None = None) -> AsyncIterator[TopicNode]:
    node = TopicNode()
    if log_format is not None:
        node.backend._machine.set_rules(log_format)
    await node.service.start()
    try:
        yield node
    finally:
        await node.service.stop()
