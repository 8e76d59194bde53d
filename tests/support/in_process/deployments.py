"""Interchangeable deployments for client tests: the in-memory test double, and text and HTTP servers on each store.

    async with DEPLOYMENTS["text"]() as cluster:
        client = cluster.client("me")
        await cluster.pass_time(30_000)

Time stands still until the test moves it; clients are closed at the end.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

from raftq import AsyncClient, Client
from raftq.testing import ManualClock, MemoryQueue
from raftq_cluster.servers.server import Server
from raftq_cluster.service.access.authentication import Authenticator
from tests.support.in_process.node import (
    ELSEWHERE,
    MEMORY,
    POSTGRES,
    RAFT,
    http_server,
    listening,
    running,
    stored_in,
    text_server,
)
from tests.support.samples import bounded

STOP_S: Final = 5.0


class Cluster:
    """One deployment. ``open_client`` creates a client with a given claimant, or with the default one for None."""

    def __init__(
        self,
        clock: ManualClock,
        open_client: Callable[[str | None], AsyncClient],
        open_blocking: Callable[[str | None], Client],
        after_time: Callable[[], None],
        url: str = "",
    ) -> None:
        self.url = url
        self.clock = clock
        self._open_client = open_client
        self._open_blocking = open_blocking
        self._after_time = after_time
        self._clients: list[AsyncClient] = []
        self._blocking: list[Client] = []

    def client(self, claimant: str | None = None) -> AsyncClient:
        """Make an async client."""
        client = self._open_client(claimant)
        self._clients.append(client)
        return client

    def blocking_client(self, claimant: str | None = None) -> Client:
        """Make a synchronous client."""
        client = self._open_blocking(claimant)
        self._blocking.append(client)
        return client

    async def pass_time(self, ms: int) -> None:
        """Advance the clock, and fire the timers that are due."""
        await self.clock.advance(ms)
        self._after_time()

    async def close(self) -> None:
        """Close all clients."""
        for client in self._clients:
            await client.close()
        for blocking in self._blocking:
            await asyncio.to_thread(blocking.close)


@asynccontextmanager
async def double() -> AsyncIterator[Cluster]:
    """The in-memory double."""
    clock = ManualClock()
    queue = MemoryQueue(clock=clock, seed=1)
    cluster = Cluster(clock, queue.async_client, queue.client, lambda: None)
    try:
        yield cluster
    finally:
        await cluster.close()


def over(
    scheme: str, make: Callable[[Authenticator], Server], store: str = MEMORY
) -> Callable[[], AbstractAsyncContextManager[Cluster]]:
    @asynccontextmanager
    async def deployed() -> AsyncIterator[Cluster]:
        clock = ManualClock()
        with stored_in(store):
            async with (
                running(clock.time_ms) as node,
                listening(make(node.authenticator), STOP_S) as server,
            ):
                host, port = server.address
                url = f"{scheme}://{host}:{port}"
                cluster = Cluster(
                    clock,
                    lambda claimant: AsyncClient(url, claimant=claimant),
                    lambda claimant: Client(url, claimant=claimant),
                    node.service.check_due,
                    url,
                )
                try:
                    yield cluster
                finally:
                    await cluster.close()

    return deployed


DEPLOYMENTS: Final[dict[str, Callable[[], AbstractAsyncContextManager[Cluster]]]] = {
    "double": double,
    "text": over("raftq", text_server),
    "http": over("http", http_server),
    "text-elsewhere": over("raftq", text_server, ELSEWHERE),
    "text-postgres": over("raftq", text_server, POSTGRES),
    **bounded(
        {},
        {
            "http-postgres": over("http", http_server, POSTGRES),
            "text-raft": over("raftq", text_server, RAFT),
        },
    ),
}
