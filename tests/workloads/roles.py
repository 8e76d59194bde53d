"""The clients of the task queue workload: producers, workers, long pollers and readers.

Each inserted value has a unique tag, by which the checkers recognize its task in any protocol.

Clients of the v1 API use all four queues. EntroQ clients use ``a`` and ``b``, and TaskQ clients use ``t``. The queue
``few`` has a concurrency limit.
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
# The fraction of task values that are padded to ``HUGE_BYTES``, which is more than a simulated node's log segment.
HUGE_SHARE: Final = 0.005
HUGE_BYTES: Final = 40_000
# The probability that a step of a ``LargeProducer`` inserts a value: about once in eight seconds.
LARGE_SHARE: Final = 0.03
# Extra timeout for a large value, which is replicated in several log entries.
_LARGE_WAIT_S: Final = 8.0
_LARGE_SIZES: Final = (LARGE_BYTES, LARGE_BYTES, 3 * LARGE_BYTES)
_LEASES_MS: Final = (1_000, 1_000, 4_000)  # EntroQ's minimum lease is one second


class TaggingClient(DocumentClient):
    """A client that can build inserts with uniquely tagged values."""

    _tags = 0

    def new_tag(self) -> str:
        """Return a new, unique tag."""
        self._tags += 1
        return f"{self.name}.{self._tags}"

    def queue(self) -> str:
        """Return a random queue among those that this client's protocol uses."""
        names = (SHARED, OTHER) if self.driver.dialect == "entroq" else QUEUES
        return self.context.prefix + self.rng.choice(names)

    def insert(self, tag: str) -> dict[str, Any]:
        """Return an insert with this tag, a value of random size, and sometimes a delay."""
        is_huge = self.rng.random() < HUGE_SHARE
        padding = "." * (HUGE_BYTES if is_huge else self.rng.choice(_SIZES))
        part: dict[str, Any] = {"queue": self.queue(), "value": value_of(tag, padding)}
        if self.has_keys:
            part["priority"] = self.rng.randrange(3)
            if self.rng.random() < 0.15:
                part["delay_ms"] = self.rng.randrange(1, 2_000)
        return part


class Producer(TaggingClient):
    """A client that inserts one to three tasks per request, usually with an idempotency key.

    Sometimes the last task of a request depends on the request's other tasks.
    """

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
    """Occasionally inserts a value so large that it is split over several log entries. Regular workers claim it."""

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
    """Claims tasks, holds each briefly, and then deletes, replaces, releases or abandons it."""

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
        """Sometimes renew a task's lease. Then delete the task, replace it, release it or abandon it."""
        rng = self.rng
        await asyncio.sleep(rng.choice((0.0, 0.0, 0.1, 0.4)) * rng.random())
        version: int | None = row.version
        if self.has_keys and rng.random() < 0.25:
            version = await self._renew(row, lease_ms)
        draw = rng.random()
        # Abandon the task as a crashed worker does, so that its lease expires.
        if version is None or draw < 0.08:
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
            # Never move a task out of the TaskQ clients' queue, because EntroQ clients cannot read its binary value.
            if not row.queue.endswith(f"/{NUMBERED}"):
                change["queue"] = self.queue()
            document["changes"] = [target | change]
        if not self.has_keys:
            target["queue"] = row.queue
        await self.call("modify", document, tags=tags, key_probability=0.7)

    async def _renew(self, row: TaskRow, lease_ms: int) -> int | None:
        """Renew a lease, and return the task's new version, or None if the renewal was not confirmed."""
        target = {"id": row.id, "version": row.version}
        document = {"claimant": self.name, "tasks": [target], "lease_ms": lease_ms}
        call = await self.call("renew", document, key_probability=0.5)
        if isinstance(call.outcome, Renewed) and call.outcome.renewed:
            return call.outcome.renewed[0].version
        return None


class Poller(Worker):
    """A worker that claims with long polling."""

    wait_ms = 1_500


class Reader(TaggingClient):
    """Lists the tasks of a random queue on a random node."""

    think_s = 0.4

    async def step(self) -> None:
        self.choose_node(other=True)
        await self.call("tasks", {"queue": self.queue(), "limit": 20})


class TaskQClient(Client):
    """A client of the TaskQ protocol. It never retries, because the protocol has no idempotency keys."""

    def __init__(self, context: ClientContext, name: str, rng: Random, driver: TaskQ) -> None:
        super().__init__(context, name, rng)
        self.driver = driver

    @property
    def queue(self) -> str:
        """The queue that all TaskQ clients use."""
        return self.context.prefix + NUMBERED

    async def close(self) -> None:
        """Close the driver's connection."""
        await self.driver.close()


class TaskQProducer(TaskQClient):
    """Enqueues one tagged task per step."""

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
    """Dequeues and acknowledges tasks. It abandons a few, so that their leases expire."""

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
