"""A network that can be partitioned without root: every connection to a node goes through a TCP proxy.

Nodes listen on loopback, and advertise the address of their proxy. The proxy identifies a connecting peer by its
handshake. During a partition, the proxy holds back the data in the affected direction, and delivers it after healing.
The sender gets no error. The closing of a connection is held back too, so a node that crashes during a partition leaves
half-open connections.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.backends.raft.transport.framing import LENGTH_BYTES, FrameReader
from raftq_cluster.backends.raft.transport.handshake import read_hello
from raftq_cluster.config.settings import Address

CLIENTS: Final = "clients"  # the host of everything that is not a node
PEER: Final = "peer"
_CHUNK_BYTES: Final = 1 << 16
_HELLO_S: Final = 5.0

Link = tuple[str, str]
"""A directed link: (source host, destination host)."""


class Route(NamedTuple):
    """The addresses of one listener of a node."""

    proxy: Address  # where others connect
    node: Address  # where the node listens


class Proxies:
    """One TCP proxy in front of each listener of each node. ``routes`` is keyed by host, and then by listener."""

    def __init__(self, routes: Mapping[str, Mapping[str, Route]]) -> None:
        self.routes = routes
        self._servers: dict[str, list[asyncio.Server]] = {host: [] for host in routes}
        self._tasks: set[asyncio.Task[None]] = set()
        self._gates: dict[Link, asyncio.Event] = {}
        self._host_by_address = {str(routes[host][PEER].proxy): host for host in routes}

    async def listen(self, host: str) -> None:
        """Start the proxies of a host."""
        for listener, route in self.routes[host].items():
            server = await asyncio.start_server(partial(self._accept, host, listener), *route.proxy)
            self._servers[host].append(server)

    def stop_listening(self, host: str) -> None:
        """Refuse new connections to a host, as its kernel does while no node runs there."""
        while self._servers[host]:
            self._servers[host].pop().close()

    async def close(self) -> None:
        """Close every connection and listener."""
        for host in self.routes:
            self.stop_listening(host)
        await run_pending_callbacks()  # let newly accepted connections register their tasks
        while tasks := list(self._tasks):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await run_pending_callbacks()  # let the aborted transports close their sockets

    def flags(self, host: str) -> tuple[str, ...]:
        """Return the flags that make a node listen on its own ports, and advertise its proxy to its peers."""
        routes = self.routes[host]
        pairs = [(f"--{listener}", route.node) for listener, route in routes.items()]
        pairs.append(("--peer-advertise", routes[PEER].proxy))
        return tuple(str(word) for pair in pairs for word in pair)

    async def set_cuts(self, cuts: Collection[Link]) -> None:
        """Stop forwarding data on these links, and resume on all other links."""
        for link in {*self._gates, *cuts}:
            gate = self._gate(link)
            if link in cuts:
                gate.clear()
            else:
                gate.set()

    def _gate(self, link: Link) -> asyncio.Event:
        if link not in self._gates:
            self._gates[link] = asyncio.Event()
            self._gates[link].set()
        return self._gates[link]

    # --- connections ----------------------------------------------------------------------------

    async def _accept(
        self, host: str, listener: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            source = CLIENTS
            first = b""
            if listener == PEER:
                source, first = await self._identify_peer(reader)
            await self._relay(source, host, listener, first, reader, writer)
        except (OSError, PeerError, TimeoutError, asyncio.IncompleteReadError):
            pass
        except asyncio.CancelledError:
            # ``close`` has cancelled this task. If the exception propagated, asyncio would log it as an error.
            pass
        finally:
            writer.transport.abort()
            self._tasks.discard(task)

    async def _identify_peer(self, reader: asyncio.StreamReader) -> tuple[str, bytes]:
        """Read a peer's handshake. Return the peer's host, and the consumed bytes, which must still be forwarded."""
        async with asyncio.timeout(_HELLO_S):
            head = await reader.readexactly(LENGTH_BYTES)
            body = await reader.readexactly(int.from_bytes(head))
        (frame,) = FrameReader().feed(head + body)
        return self._host_by_address.get(read_hello(frame).address, CLIENTS), head + body

    async def _relay(
        self, source: str, target: str, listener: str, first: bytes,
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter,
    ) -> None:  # fmt: skip
        await self._gate((source, target)).wait()  # do not connect until the link is healed
        node = self.routes[target][listener].node
        upstream_reader, upstream_writer = await asyncio.open_connection(*node)
        try:
            upstream_writer.write(first)
            await asyncio.gather(
                self._pump((source, target), partial(reader.read, _CHUNK_BYTES), upstream_writer),
                self._pump((target, source), partial(upstream_reader.read, _CHUNK_BYTES), writer),
            )
        finally:
            upstream_writer.transport.abort()

    async def _pump(
        self, link: Link, read: Callable[[], Awaitable[bytes]], writer: asyncio.StreamWriter
    ) -> None:
        """Forward one direction of a connection, and then its end. The other direction may go on."""
        gate = self._gate(link)
        # Make ``drain`` wait for the last byte, because ``abort`` discards the buffer.
        writer.transport.set_write_buffer_limits(0)
        with suppress(OSError):
            while chunk := await read():
                await gate.wait()
                writer.write(chunk)
                await writer.drain()
        await gate.wait()  # a partition also holds back the end of the stream
        with suppress(OSError):
            writer.write_eof()


async def run_pending_callbacks() -> None:
    """Yield to the event loop five times, so that the handlers of newly accepted connections have started.

    asyncio needs four iterations of the loop to get from ``accept`` to the handler.
    """
    for _ in range(5):
        await asyncio.sleep(0)
