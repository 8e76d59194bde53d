"""A text server on a port of its own, and a peer that sends raw bytes.

    async with serving() as node, node.peer() as peer:
        assert await peer.ask(b"1 ping\\n", 7) == b"1 pong\\n"

The node has a manual clock. The peer does not parse the protocol.
"""

import asyncio
import socket
import ssl
import struct
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Self

from raftq_cluster.auth.store import TokenStore
from raftq_cluster.backends.api import Sink
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core.operations import Operation
from raftq_cluster.servers.text.connection import AckTerminator
from raftq_cluster.servers.text.limits import Timeouts
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.limits import Limits
from tests.support.in_process.node import (
    ANSWER_S,
    ManualClock,
    ServedNode,
    listening,
    running,
    text_server,
)


class HeldBackend(MemoryBackend):
    """A memory backend that holds operations until it is released, like one that waits for a disk."""

    def __init__(self, clock: ManualClock) -> None:
        super().__init__(clock=clock, seed=1)
        self.is_holding = False
        self._held: deque[tuple[Sequence[Operation], Sink]] = deque()

    @property
    def held(self) -> int:
        """How many submissions wait."""
        return len(self._held)

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        """Buffer operations while holding."""
        if self.is_holding:
            self._held.append((operations, sink))
        else:
            super().submit(operations, sink)

    def release(self) -> None:
        """Apply the buffered operations, and stop holding."""
        self.is_holding = False
        while self._held:
            super().submit(*self._held.popleft())


class Peer:
    """One connection. Every read has a timeout, so that a silent server fails a test."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self._address = (host, port)
        self._tls = tls

    async def __aenter__(self) -> Self:
        self.reader, self.writer = await asyncio.open_connection(*self._address, ssl=self._tls)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.transport.abort()

    async def send(self, text: bytes) -> None:
        """Send bytes."""
        self.writer.write(text)
        await self.writer.drain()

    async def ask(self, text: bytes, reply_bytes: int) -> bytes:
        """Send bytes, and return the next ``reply_bytes`` bytes from the server."""
        await self.send(text)
        return await self.read(reply_bytes)

    async def ask_line(self, text: bytes) -> bytes:
        """Send bytes and return the next line."""
        await self.send(text)
        return await self.line()

    async def read(self, reply_bytes: int) -> bytes:
        """Return the next bytes; fewer if the server closes the connection."""
        async with asyncio.timeout(ANSWER_S):
            try:
                return await self.reader.readexactly(reply_bytes)
            except asyncio.IncompleteReadError as error:
                return error.partial

    async def some(self) -> bytes:
        """Return the available bytes, as soon as there are any."""
        async with asyncio.timeout(ANSWER_S):
            return await self.reader.read(2**16)

    async def line(self) -> bytes:
        """Return the next line."""
        async with asyncio.timeout(ANSWER_S):
            return await self.reader.readline()

    async def lines(self, count: int) -> list[bytes]:
        """Return the next lines."""
        return [await self.line() for _ in range(count)]

    async def end(self) -> bytes:
        """Wait until the server closes the connection; return the remaining bytes."""
        async with asyncio.timeout(ANSWER_S):
            try:
                return await self.reader.read()
            except ConnectionResetError:
                return b""

    def stop_reading(self) -> None:
        """Stop reading, which applies backpressure to the server."""
        self.writer.transport.pause_reading()  # type: ignore[attr-defined] # it is bidirectional

    def die(self) -> None:
        """Reset the connection, as a killed process does."""
        connected = self.writer.get_extra_info("socket")
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.writer.transport.abort()

    async def half_close(self) -> None:
        """Half-close the connection."""
        self.writer.write_eof()


class Node(ServedNode[TextServer]):
    def peer(self, tls: ssl.SSLContext | None = None) -> Peer:
        """Return a peer that connects in ``async with``, over TLS if ``tls`` is given."""
        return Peer(*self.server.address, tls)


@asynccontextmanager
async def serving(
    *,
    limits: Limits | None = None,
    timeouts: Timeouts | None = None,
    ack_terminator: AckTerminator = "auto",
    ids: Callable[[], str] | None = None,
    tokens: TokenStore | None = None,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[Node]:
    """Start a node, and stop it on exit."""
    context = None if tls is None else lambda: tls
    clock = ManualClock()
    async with running(
        clock, limits=limits, ids=ids, tokens=tokens, memory=lambda: HeldBackend(clock)
    ) as node:
        server = text_server(
            node.authenticator, tls=context, ack_terminator=ack_terminator, timeouts=timeouts
        )
        async with listening(server):
            yield Node(server, node.service, node.backend, clock)
