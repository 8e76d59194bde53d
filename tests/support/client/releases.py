"""Releases of one app, and a fleet that starts and stops their workers while it publishes messages."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import asdict

import raftq
from raftq.errors import error_of
from raftq.testing import MemoryQueue
from raftq.transport.clock import SYSTEM_CLOCK
from raftq.wire.formats import decode, encode
from raftq.wire.raw_values import with_raw_values
from raftq_cluster.apis.verbs import VERBS, call
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.refusals import Refusal
from tests.support.in_process.node import running

PAID: Final = "/shop/raftq-topics/paid"
SETTLED: Final = "/shop/raftq-topics/settled"
TAKEOVER_S: Final = 20


class Connection(MemoryQueue[Any]):
    """Calls a service, counts the requests, and raises ``refusals[verb]`` instead if there is one."""

    def __init__(self, service: Any) -> None:
        super().__init__()
        self.service = service
        self.verbs = Counter[str]()
        self.refusals: dict[str, raftq.RaftqError] = {}

    async def _call(self, verb: str, document: Any) -> Any:
        self.verbs[verb] += 1
        if verb in self.refusals:
            raise self.refusals[verb]
        checked = decode(encode(document), with_raw_values(type(document)))
        try:
            return await call(self.service, VERBS[verb], checked)
        except Refusal as refusal:
            raise error_of(refusal.problem()) from None


class Process:
    """A running worker."""

    def __init__(self, app: raftq.App, service: Any, name: str | None, **options: Any) -> None:
        self.connection = Connection(service)
        self._client = self.connection.async_client(name)
        self._worker = app.worker(client=self._client, **options)
        self.serving = asyncio.create_task(self._worker.serve())

    async def stop(self) -> None:
        self._worker.stop_now()
        await self.serving
        await self._client.close()

    async def crash(self) -> None:
        """Let no further request reach the node."""
        self.connection.refusals = dict.fromkeys(VERBS, raftq.Unavailable("crashed"))
        await self.stop()


class Fleet:
    """The workers of ``/shop``. ``jobs[function][number]`` has the ids of the jobs that have got that message."""

    def __init__(self, service: Any) -> None:
        self.service = service
        self.client = Connection(service).async_client()
        self.processes: list[Process] = []
        self.published = 0
        self.skipped_ms = 0  # with ``fleet_in_memory``, how far the node's clock is ahead
        self.jobs = defaultdict[str, dict[int, set[str]]](lambda: defaultdict(set))

    def release(self, module: str = "shop", **functions: dict[str, Any]) -> raftq.App:
        """Make an app with these functions and their options. ``uses`` has the options of the limit ``crm``."""
        app = raftq.App("/shop")
        for name, options in functions.items():

            async def function(number: int = 0, *, name: str = name) -> None:
                self.jobs[name][number].add(raftq.current_job().task.id)

            function.__module__ = options.get("module", module)
            uses = app.limit("crm", **options["uses"]) if "uses" in options else None
            others = {key: options[key] for key in options.keys() - {"module", "uses"}}
            app.job(name=name, uses=uses, **others)(function)
        return app

    async def start(
        self, app: raftq.App, service: Any = None, name: str | None = None, **options: Any
    ) -> Process:
        self.processes.append(Process(app, service or self.service, name, **options))
        await asyncio.sleep(0.5)
        return self.processes[-1]

    async def publish_for(self, seconds: int, *, every_s: int = 1) -> None:
        for _ in range(seconds // every_s):
            await self.client.put(PAID, {"number": self.published})
            self.published += 1
            await asyncio.sleep(every_s)

    def missed(self, function: str, first: int = 0) -> list[int]:
        """Return the messages that have not given the function exactly one job."""
        jobs = self.jobs[function]
        return [number for number in range(first, self.published) if len(jobs[number]) != 1]

    async def settings(self, name: str) -> dict[str, Any]:
        rows = [row for row in await self.client.settings() if row.pattern == f"/shop/{name}"]
        values = asdict(rows[0]) if rows else {}
        return {key: it for key, it in values.items() if it is not UNSET and key != "pattern"}

    async def subscribers(self) -> list[str]:
        found = await self.client.subscriptions.list()
        return [it.queue.removeprefix("/shop/") for it in found if it.topic == PAID]


@asynccontextmanager
async def fleet_on(service: Any) -> AsyncIterator[Fleet]:
    fleet = Fleet(service)
    try:
        yield fleet
    finally:
        for process in fleet.processes:
            with suppress(raftq.RaftqError):
                await process.stop()
        await fleet.client.close()


@asynccontextmanager
async def fleet_in_memory(
    log_format: int | None = None, limits: Limits | None = None
) -> AsyncIterator[Fleet]:
    started: list[Fleet] = []

    def time_ms() -> int:
        return SYSTEM_CLOCK.time_ms() + sum(fleet.skipped_ms for fleet in started)

    backend = MemoryBackend(time_ms)
    if log_format is not None:
        backend._machine.rules = log_format
    async with (
        running(time_ms, limits=limits, memory=lambda: backend) as node,
        fleet_on(node.service) as fleet,
    ):
        started.append(fleet)
        yield fleet
