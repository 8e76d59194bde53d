"""The relay on a manual clock: when it wakes, and what each subscriber gets when writes are refused or lost."""

import asyncio

import pytest
import pytest_asyncio
from msgspec import json
from tests.support.in_process.services import ask

from raftq.testing import ManualClock
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
PAID = "/shop/raftq-topics/paid"
MAIL, POINTS = "/mail/receipt", "/loyalty/points"


class Node:
    def __init__(self) -> None:
        self.clock = ManualClock(1_800_000_000_000)
        self.backend = MemoryBackend(self.clock.time_ms)
        self.service = Service(self.backend)

    async def ask(self, verb, **fields):
        return await ask(self.service, verb, **fields)

    async def subscribe(self, *queues):
        for queue in queues:
            await self.ask("subscribe", topic=PAID, queue=queue)

    async def publish(self, *values, **fields):
        inserts = [{"queue": PAID, "value": value} | fields for value in values]
        reply = await self.ask("modify", inserts=inserts)
        await self.after(0)
        return reply.inserted

    async def after(self, ms):
        """Let time pass, fire the node's timer if it is due, and let the relay finish."""
        self.clock.jump(ms)
        self.service.check_due()
        for _ in range(20):
            await asyncio.sleep(0)

    async def tasks(self, queue):
        return (await self.ask("tasks", queue=queue, limit=1_000, consistency="stale")).tasks

    async def values(self, queue):
        return sorted(json.decode(task.value) for task in await self.tasks(queue))


@pytest_asyncio.fixture
async def node():
    node = Node()
    await node.service.start()
    yield node
    await node.service.stop()


async def test_relay_copies_message_with_its_group_priority_and_headers(node):
    await node.subscribe(MAIL, POINTS)
    await node.publish(7, group="acme", priority=3, headers={"order": "7"}, key="order-7")
    for queue in (MAIL, POINTS):
        (copy,) = await node.tasks(queue)
        assert (bytes(copy.value), copy.group, copy.priority) == (b"7", "acme", 3)
        assert not copy.key
        assert copy.headers == {"order": "7"}
    assert await node.tasks(PAID) == []


async def test_relay_wakes_when_delayed_message_is_due(node):
    await node.publish(7, delay_ms=60_000)
    await node.subscribe(MAIL)
    await node.after(59_999)
    assert await node.values(MAIL) == []
    await node.after(1)
    assert await node.values(MAIL) == [7]


async def test_relay_delays_only_copies_of_full_subscriber(node):
    others = [f"/app/other{number}" for number in range(6)]
    await node.subscribe(MAIL, *others)
    await node.ask("configure", pattern=MAIL, max_tasks=2)
    await node.publish(*range(5))
    assert len(await node.values(MAIL)) == 2
    await node.ask("configure", pattern=MAIL)
    await node.after(1_000)
    for queue in (MAIL, *others):
        assert await node.values(queue) == list(range(5))
    assert await node.tasks(PAID) == []
