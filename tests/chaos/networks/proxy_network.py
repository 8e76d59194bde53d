"""The network for machines without namespaces: the proxies of ``raftqd dev``, with latency and bandwidth limits."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from free_ports import free_address
from raftq_cluster.commands.dev.proxies import PEER, Link, Proxies, Route
from raftq_cluster.config.settings import Address
from tests.chaos.networks.api import HTTP, TEXT, Impairment

_CHUNKS_IN_FLIGHT: Final = 64


class ProxyNetwork(Proxies):
    """A ``Network`` of TCP proxies on free ports."""

    name = "TCP proxies"

    def __init__(self, hosts: Sequence[str]) -> None:
        super().__init__({host: _free_routes() for host in hosts})
        self._slow: dict[str, Impairment] = {}

    async def open(self) -> None:
        """Start the proxies."""
        for host in self.routes:
            await self.listen(host)

    def namespace(self, host: str) -> str:
        """Return "", because all nodes share this machine's network namespace."""
        del host
        return ""

    def peer_address(self, host: str) -> str:
        """Return the HOST:PORT of the proxy for a node's peer listener."""
        return str(self.routes[host][PEER].proxy)

    def client_address(self, host: str, listener: str) -> tuple[str, int]:
        """Return the IP address and port of the proxy for a node's client listener."""
        return self.routes[host][listener].proxy

    async def set_slow(self, hosts: Mapping[str, Impairment]) -> None:
        """Delay and throttle the data that these hosts send and receive."""
        self._slow = dict(hosts)

    async def _pump(
        self, link: Link, read: Callable[[], Awaitable[bytes]], writer: asyncio.StreamWriter
    ) -> None:
        """The bandwidth limit applies to one chunk after another, whereas the latencies of several chunks overlap."""
        loop = asyncio.get_running_loop()
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(_CHUNKS_IN_FLIGHT)

        async def read_ahead() -> None:
            with suppress(OSError):
                while chunk := await read():
                    slow = max(self._slow.get(host, Impairment()) for host in link)
                    if slow.rate_kbit:
                        await asyncio.sleep(len(chunk) * 8 / (slow.rate_kbit * 1_000))
                    await in_flight.put((loop.time() + slow.delay_ms / 1_000, chunk))
            await in_flight.put((0.0, b""))

        async def read_when_due() -> bytes:
            due_s, chunk = await in_flight.get()
            await asyncio.sleep(due_s - loop.time())
            return chunk

        async with asyncio.TaskGroup() as group:
            reading = group.create_task(read_ahead())
            await super()._pump(link, read_when_due, writer)
            reading.cancel()


def _free_routes() -> dict[str, Route]:
    return {
        listener: Route(Address.parse(free_address()), Address.parse(free_address()))
        for listener in (PEER, HTTP, TEXT)
    }
