"""Register and queue workloads whose histories are short enough for a full linearizability check.

A register is a task that is never claimed. Clients read its value, and update it by compare-and-set on its version. A
small queue has a few tasks, whose leases outlast the test. After ``MAX_CALLS`` calls, the clients move on to a new
register or queue.
"""

from random import Random
from typing import Any, Final

from raftq_cluster.core.outcomes import Claimed, Modified
from tests.checkers.history import DONE, REFUSED
from tests.checkers.linearizability import FOREVER_NS
from tests.workloads.client import ClientContext, DocumentClient
from tests.workloads.drivers import Driver, Response

LONG_MS: Final = 3_600_000
MAX_CALLS: Final = 24  # the maximum length of the history of one register or queue

Step = tuple[Any, bool] | None
"""A call to record, as a pair: the operation with its result, and whether the call's outcome is known.

None means that there is nothing to record, because the call had no effect and no result.
"""


class SharedTarget:
    """Names the register or queue that a group of clients is currently using."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self.number = 0
        self.calls = MAX_CALLS

    def take(self) -> str:
        """Return the name to use for the next call. The name changes after every ``MAX_CALLS`` calls."""
        self.calls += 1
        if self.calls > MAX_CALLS:
            self.calls = 1
            self.number += 1
        return f"{self._prefix}{self.number}"


class LinearizableClient(DocumentClient):
    """A client that shares a register or queue with others. It sends each call to a random node, without retries."""

    think_s = 0.3

    def __init__(
        self, context: ClientContext, name: str, rng: Random, driver: Driver, shared: SharedTarget
    ) -> None:
        super().__init__(context, name, rng, driver)
        self.shared = shared

    async def call_once(self, verb: str, document: dict[str, Any]) -> Response:
        """Send a request to a random node, without retries."""
        response = await self.driver.call(self.choose_node(other=True), verb, document)
        self.context.count(self.driver.dialect, verb, response.code or response.status)
        return response


class RegisterClient(LinearizableClient):
    """Creates and reads a register, and updates it by compare-and-set on the last version that it has seen."""

    _name = ""
    _version = 0

    async def step(self) -> None:
        name = self.context.prefix + self.shared.take()
        record = self.history.registers.setdefault(name, [])
        began_ns = self.context.now_ns()
        if self.shared.calls == 1 or self.rng.random() < 0.1:
            step = await self._create(name)
        elif self._name != name or self.rng.random() < 0.5:
            step = await self._read(name)
        else:
            step = await self._write(name, self._version)
        if step is not None:
            record.append((began_ns, self.context.now_ns() if step[1] else FOREVER_NS, step[0]))

    async def _create(self, name: str) -> Step:
        value = self.new_key()
        queue = self.context.prefix + "registers"
        part = {"queue": queue, "id": _id(name), "value": value}
        return await self._modify({"inserts": [part]}, ("create", value))

    async def _write(self, name: str, version: int) -> Step:
        value = self.new_key()
        step = await self._modify(self._change(name, version, value), ("write", version, value))
        is_done = step is not None and step[0][-1] is True
        self._name, self._version = (name, version + 1) if is_done else ("", 0)
        return step

    def _change(self, name: str, version: int, value: str) -> dict[str, Any]:
        return {"changes": [{"id": _id(name), "version": version, "value": value}]}

    async def _look_up(self, name: str) -> Response:
        return await self.call_once("tasks", {"id": [_id(name)]})

    async def _modify(self, document: dict[str, Any], step: tuple[Any, ...]) -> Step:
        response = await self.call_once("modify", {"claimant": self.name} | document)
        if response.status == REFUSED:
            return None
        is_known = response.status == DONE
        return (
            *step,
            isinstance(response.outcome, Modified) if is_known else None,
        ), is_known

    async def _read(self, name: str) -> Step:
        response = await self._look_up(name)
        if response.status != DONE:
            return None
        row = response.outcome[0] if response.outcome else None
        self._name, self._version = ("", 0) if row is None else (name, row.version)
        return (
            "read",
            None if row is None else (row.version, row.value.strip(b'"').decode()),
        ), True


class SmallQueueClient(LinearizableClient):
    """Inserts tasks into a small queue, and claims them with leases that outlast the test."""

    async def step(self) -> None:
        name = self.context.prefix + "small/" + self.shared.take()
        record = self.history.small_queues.setdefault(name, [])
        began_ns = self.context.now_ns()
        if self.rng.random() < 0.5:
            id_ = _id(self.new_key())
            part = {"queue": name, "id": id_, "value": "small|"}
            response = await self.call_once("modify", {"claimant": self.name, "inserts": [part]})
            step: Any = ("insert", id_)
        else:
            claim = {"queues": [name], "claimant": self.name, "lease_ms": LONG_MS}
            response = await self.call_once("claim", claim)
            rows = response.outcome.tasks if isinstance(response.outcome, Claimed) else ()
            step = ("claim", None if response.status != DONE else rows[0].id if rows else "")
        if response.status != REFUSED:
            ended_ns = self.context.now_ns() if response.status == DONE else FOREVER_NS
            record.append((began_ns, ended_ns, step))


def _id(name: str) -> str:
    """Convert a name to a task id, which has no slashes."""
    return name.strip("/").replace("/", "-")
