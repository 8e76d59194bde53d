"""Stall a node on PostgreSQL while the server has a large reply for it, and check that the other nodes keep writing.

The server sends the reply to an append before it commits, and so while it holds the lock of the log. A pause at a
random time would hardly ever meet a large one. So the node's proxy delays an append, the other nodes log large entries
that its reply must bring, and then the proxy passes it on without reading the reply.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from typing import Any, Final

from tests.chaos.starvation import patience
from tests.checkers.history import DONE
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.workloads.drivers import Address
from tests.workloads.text import V1Text

BLOCKED: Final = "blocked by a node"  # the kind of the violation
MAX_WRITE_S: Final = 10.0  # for one write at another node, with its retries
_QUEUE: Final = "/probe/gc=0"  # the cluster deletes its tasks
_LARGE_BYTES: Final = 900_000  # of the task that each of the other nodes logs
_SETUP_S: Final = 60.0
_PAUSE_S: Final = 0.2


class StalledNode:
    """The node ``name``, which reaches the database through ``proxy``."""

    def __init__(
        self, name: str, proxy: CuttingProxy, others: Collection[str], address: Address
    ) -> None:
        self.name, self.proxy = name, proxy
        self._others, self._address = sorted(others), address

    @asynccontextmanager
    async def before_large_reply(self) -> AsyncIterator[Callable[[], Awaitable[None]]]:
        """Delay an append of the node. Yield a function that passes it on, once its reply would be large.

        Raises:
            TimeoutError: a node accepts no writes, although none is stalled yet.
        """

        async def send_reply() -> None:
            async with asyncio.timeout(_SETUP_S * patience()):
                await asyncio.gather(*(self._write(it, "x" * _LARGE_BYTES) for it in self._others))
            hold.may_pass.set()
            await asyncio.sleep(_PAUSE_S)  # for the proxy to pass on the whole statement

        async def write_marker() -> None:
            while True:  # the proxy misses a marker that it receives in two pieces
                await self._write(self.name, marker)

        marker = secrets.token_hex(8)
        with self.proxy.holding(marker.encode()) as hold:
            writing = asyncio.create_task(write_marker())
            try:
                await asyncio.wait_for(hold.has_arrived.wait(), _SETUP_S * patience())
            finally:
                writing.cancel()
            yield send_reply

    async def check_others(self, seconds: float) -> str:
        """Write through each other node for this long. Return a violation message, or "" if no write was blocked."""
        end_s = time.monotonic() + seconds

        async def keeps_writing(node: str) -> bool:
            while time.monotonic() < end_s:
                try:
                    await asyncio.wait_for(self._write(node, "small"), MAX_WRITE_S)
                except TimeoutError:
                    return False
                await asyncio.sleep(_PAUSE_S)
            return True

        results = await asyncio.gather(*map(keeps_writing, self._others))
        if blocked := [it for it, is_ok in zip(self._others, results, strict=True) if not is_ok]:
            return f"{BLOCKED}: {self.name} kept {', '.join(blocked)} from writing for {MAX_WRITE_S:g} s"
        return ""

    async def _write(self, node: str, value: str) -> None:
        document: dict[str, Any] = {"inserts": [{"queue": _QUEUE, "value": value}]}
        driver = V1Text(self._address)
        try:
            while (await driver.call(node, "modify", document)).status != DONE:
                await asyncio.sleep(_PAUSE_S)
        finally:
            await driver.close()
