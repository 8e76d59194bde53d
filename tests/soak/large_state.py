"""Tasks that wait for the whole run, and queues that come and go beside them.

A node with a large state runs no regular full garbage collection (``raftq_cluster.process_memory``). So only there does
it show if a deleted queue leaves a reference cycle behind.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import raftq
from tests.soak.application import LEASE_S
from tests.soak.events import Counted
from tests.soak.traffic import NoProgressError, Traffic

WAITING: Final = "/waiting/all"
_BATCH_TASKS: Final = 1_000
_GROUPS: Final = 1_000  # of the waiting tasks
_QUEUES_PER_VISIT: Final = 20
_VISIT_S: Final = 300.0
_LINGER_S: Final = 60.0  # objects that die young are collected even in a large state


class LargeState:
    """``waiting`` is the number of tasks that nobody claims."""

    def __init__(self, traffic: Traffic, client: raftq.AsyncClient, waiting: int) -> None:
        self._traffic, self._client, self._waiting = traffic, client, waiting

    async def fill(self) -> None:
        for start in range(0, self._waiting, _BATCH_TASKS):
            numbers = range(start, min(start + _BATCH_TASKS, self._waiting))
            inserts = [raftq.Insert(WAITING, it, group=f"tenant-{it % _GROUPS}") for it in numbers]
            await self._write(self._client.modify, inserts=inserts)

    async def visit_queues(self, item: str) -> None:
        """Create new queues, half of them with a group and one with a plan, and empty them."""
        queues = [f"/{item}/{number}" for number in range(_QUEUES_PER_VISIT)]
        inserts = [raftq.Insert(it, group="acme" if at % 2 else "") for at, it in enumerate(queues)]
        await self._write(self._client.modify, inserts=inserts)
        await self._write(
            self._client.groups.configure, queues[1], "acme", max_running=1, rate="5/s"
        )
        await self._traffic.pause(_LINGER_S)
        left, deadline_s = set(queues), time.monotonic() + _VISIT_S
        while left:
            if time.monotonic() > deadline_s:
                raise NoProgressError(f"{sorted(left)} were not emptied within {_VISIT_S:g} s")
            await asyncio.sleep(1)
            if tasks := await self._write(
                self._client.claim, *left, lease=LEASE_S, limit=len(left)
            ):
                with suppress(raftq.DependencyError):  # the lease has expired
                    await self._write(self._client.modify, deletes=tasks)
                    left -= {task.queue for task in tasks}
        await self._write(self._client.groups.configure, queues[1], "acme")

    async def verify(self) -> None:
        read = partial(self._client.queues, exact=WAITING)
        found = sum(it.ready for it in await self._traffic.request("queues", "list", read))
        if found != self._waiting:
            self._traffic.report(f"wrong backlog: {found} of {self._waiting} tasks are waiting")
        self._traffic.record(Counted("waiting tasks", found))

    async def _write(self, method: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        key = self._client.new_key()
        send = partial(method, *args, **kwargs, idempotency_key=key)
        return await self._traffic.request("queues", method.__name__, send)
