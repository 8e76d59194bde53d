"""The kinds of clients: what each does, again and again.

Producers insert; workers claim, renew, and complete, hand on, give back or forget what they hold; pollers wait; readers read at
other nodes. Values carry a tag each, so that a task can be recognised wherever it turns up, in whatever dialect.
Queues ``a`` and ``b`` belong to v1 and EntroQ, ``t`` to v1 and TaskQ, and ``few``, of which only some tasks may be held at
once, to v1.
"""

import asyncio
from random import Random
from typing import Any, Final

from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.core.outcomes import Claimed, Renewed, TaskRow
from tests.checkers.history import DONE
from tests.workloads.client import Client, ClientContext, DocumentClient
from tests.workloads.drivers import Refusal
from tests.workloads.text import Numbered, TaskQ
from tests.workloads.values import value_of

SHARED: Final = "a"
OTHER: Final = "b"
NUMBERED: Final = "t"
LIMITED: Final = "few"
QUEUES: Final = (SHARED, OTHER, NUMBERED, LIMITED)
_SIZES: Final = (0, 0, 20, 200, 3_000)
HUGE_SHARE: Final = 0.005  # of values that are larger than a segment of the log of simulated nodes
HUGE_BYTES: Final = 40_000
LARGE_SHARE: Final = 0.03  # of the steps of a ``LargeProducer``: one in eight seconds
_LARGE_WAIT_S: Final = 8.0  # beyond the usual patience, because each part takes a log entry
_LARGE_SIZES: Final = (LARGE_BYTES, LARGE_BYTES, 3 * LARGE_BYTES)
_LEASES_MS: Final = (1_000, 1_000, 4_000)  # EntroQ's are at least a second


class TaggingClient(DocumentClient):
    """A client that inserts."""

    _tags = 0

    def new_tag(self) -> str:
        """A tag that was never used."""
        self._tags += 1
        return f"{self.name}.{self._tags}"

    def queue(self) -> str:
        """Any queue of its dialect."""
        names = (SHARED, OTHER) if self.driver.dialect == "entroq" else QUEUES
        return self.context.prefix + self.rng.choice(names)

    def insert(self, tag: str) -> dict[str, Any]:
        """A task with this tag, of any size, sometimes for later."""
        is_huge = self.rng.random() < HUGE_SHARE
        padding = "." * (HUGE_BYTES if is_huge else self.rng.choice(_SIZES))
        part: dict[str, Any] = {"queue": self.queue(), "value": value_of(tag, padding)}
        if self.has_keys:
            part["priority"] = self.rng.randrange(3)
            if self.rng.random() < 0.15:
                part["delay_ms"] = self.rng.randrange(1, 2_000)
        return part


class Producer(TaggingClient):
    """Inserts some tasks at a time, mostly with a key, through changing nodes. The last one may wait for the others."""

    async def step(self) -> None:
        tags = tuple(self.new_tag() for _ in range(self.rng.choice((1, 1, 2, 3))))
        *others, last = inserts = [self.insert(tag) for tag in tags]
        if others and self.has_keys and self.rng.random() < 0.5:
            for part in others:
                part["id"] = self.new_key()
            last["after"] = [part["id"] for part in others]
        document = {"claimant": self.name, "inserts": inserts}
        await self.call("modify", document, tags=tags, key_probability=0.75)


class LargeProducer(TaggingClient):
    """Now and then inserts a value that goes through the log in parts. The usual workers claim it and hand it on."""

    think_s = 0.5

    async def step(self) -> None:
        if self._tags and self.rng.random() > LARGE_SHARE:
            return
        tag = self.new_tag()
        padding = "." * self.rng.choice(_LARGE_SIZES)
        part = {"queue": self.context.prefix + LIMITED, "value": value_of(tag, padding)}
        document = {"claimant": self.name, "inserts": [part]}
        await self.call("modify", document, tags=(tag,), key_probability=0.75, wait_s=_LARGE_WAIT_S)


class Worker(TaggingClient):
    """Claims, holds for a while, and ends it in one of the ways there are."""

    think_s = 0.08
    wait_ms = 0

    async def step(self) -> None:
        lease_ms = self.rng.choice(_LEASES_MS)
        document: dict[str, Any] = {
            "queues": sorted({self.queue(), self.queue()}),
            "claimant": self.name,
            "lease_ms": lease_ms,
        }
        if self.has_keys:
            document["limit"] = self.rng.choice((1, 1, 1, 3))
        if self.wait_ms:
            document["wait_ms"] = self.wait_ms
        call = await self.call("claim", document, key_probability=0.4, wait_s=self.wait_ms / 1_000)
        if call.status == DONE and isinstance(call.outcome, Claimed):
            for row in call.outcome.tasks:
                await self.work_on(row, lease_ms)

    async def work_on(self, row: TaskRow, lease_ms: int) -> None:
        """Complete, hand on, give back, or forget; perhaps renewed before."""
        rng = self.rng
        await asyncio.sleep(rng.choice((0.0, 0.0, 0.1, 0.4)) * rng.random())
        version: int | None = row.version
        if self.has_keys and rng.random() < 0.25:
            version = await self._renew(row, lease_ms)
        draw = rng.random()
        if version is None or draw < 0.08:  # it crashed, as it were: the lease runs out
            return
        target = {"id": row.id, "version": version}
        document: dict[str, Any] = {"claimant": self.name}
        tags: tuple[str, ...] = ()
        if draw < 0.75 or not self.has_keys:
            document["deletes"] = [target]
        elif draw < 0.87:
            tags = (self.new_tag(),)
            document |= {"deletes": [target], "inserts": [self.insert(tags[0])]}
        else:
            change = {
                "delay_ms": rng.choice((0, 300)),
                "attempt": row.attempt + 1,
                "err": "again",
            }
            if not row.queue.endswith(f"/{NUMBERED}"):  # EntroQ's clients cannot read bytes
                change["queue"] = self.queue()
            document["changes"] = [target | change]
        if not self.has_keys:
            target["queue"] = row.queue
        await self.call("modify", document, tags=tags, key_probability=0.7)

    async def _renew(self, row: TaskRow, lease_ms: int) -> int | None:
        """Hold it for longer, and give its version; None where it is held no more, or nobody knows."""
        target = {"id": row.id, "version": row.version}
        document = {"claimant": self.name, "tasks": [target], "lease_ms": lease_ms}
        call = await self.call("renew", document, key_probability=0.5)
        if isinstance(call.outcome, Renewed) and call.outcome.renewed:
            return call.outcome.renewed[0].version
        return None


class Poller(Worker):
    """Waits for tasks."""

    wait_ms = 1_500


class Reader(TaggingClient):
    """Lists a queue, at any node."""

    think_s = 0.4

    async def step(self) -> None:
        self.choose_node(other=True)
        await self.call("tasks", {"queue": self.queue(), "limit": 20})


class TaskQClient(Client):
    """A client of TaskQ's verbs: what has no key is asked once."""

    def __init__(self, context: ClientContext, name: str, rng: Random, driver: TaskQ) -> None:
        super().__init__(context, name, rng)
        self.driver = driver

    @property
    def queue(self) -> str:
        """The one queue of such clients."""
        return self.context.prefix + NUMBERED

    async def close(self) -> None:
        """Close its connection."""
        await self.driver.close()


class TaskQProducer(TaskQClient):
    """Enqueues."""

    _tags = 0

    async def step(self) -> None:
        self._tags += 1
        tag = f"{self.name}.{self._tags}"
        call = self.begin("enq", (tag,), self.queue)
        response = await self.driver.enq(
            self.choose_node(), self.queue, value_of(tag, "taskq").encode()
        )
        self.end(call, response, self.driver.dialect)
        if response.status != DONE:
            self._node = ""


class TaskQWorker(TaskQClient):
    """Dequeues and acks; some it leaves until their lease ends."""

    async def step(self) -> None:
        call = self.begin("deq", operation=self.queue)
        response = await self.driver.deq(self.choose_node(), self.queue)
        self.end(call, response, self.driver.dialect)
        if response.status != DONE:
            self._node = ""
        if (
            isinstance(response.outcome, Refusal)
            or response.status != DONE
            or self.rng.random() < 0.08
        ):
            return
        task: Numbered = response.outcome
        call = self.begin("ack", operation=task)
        response = await self.driver.ack(self.choose_node(), task)
        self.end(call, response, self.driver.dialect)
