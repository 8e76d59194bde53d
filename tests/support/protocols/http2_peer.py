"""A gRPC client that sends single HTTP/2 frames, for calls that a gRPC library would not leave unfinished."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import PingAckReceived, ResponseReceived, TrailersReceived

from tests.support.auth.tokens import secret_of
from tests.support.in_process.node import ANSWER_S

HEALTH: Final = "/grpc.health.v1.Health/Check"
MODIFY: Final = "/api.EntroQ/Modify"


class Http2Peer:
    """One connection. ``errors`` has the error message of each call that the node has ended, by stream id."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.errors: dict[int, str] = {}
        self.h2 = H2Connection(H2Configuration(header_encoding="latin-1"))
        self.h2.initiate_connection()
        self._reader = reader
        self._writer = writer

    async def begin(self, path: str, data: bytes, token: str = "", *, ends: bool = False) -> int:
        """Start a call, send ``data`` unless the node ends the call first, and return the stream id."""
        headers = {":method": "POST", ":scheme": "http", ":authority": "n", ":path": path}
        headers["content-type"] = "application/grpc"
        if token:
            headers["authorization"] = f"Bearer {secret_of(token)}"
        id_ = self.h2.get_next_available_stream_id()
        self.h2.send_headers(id_, list(headers.items()))
        await self.sync()
        size = self.h2.max_outbound_frame_size
        for start in range(0, len(data), size):
            if id_ not in self.errors:
                is_last = ends and start + size >= len(data)
                self.h2.send_data(id_, data[start : start + size], end_stream=is_last)
                await self.sync()
        return id_

    async def sync(self) -> None:
        """Wait until the node has handled all frames so far.

        This takes two pings, because the node ends a refused call one loop iteration after it reads the frame.
        """
        for _ in range(2):
            self.h2.ping(bytes(8))
            self._writer.write(self.h2.data_to_send())
            while not any(isinstance(event, PingAckReceived) for event in await self._receive()):
                pass

    async def _receive(self) -> list[Any]:
        async with asyncio.timeout(ANSWER_S):
            data = await self._reader.read(2**16)
        assert data, "the node has closed the connection"
        events = self.h2.receive_data(data)
        for event in events:
            if isinstance(event, ResponseReceived | TrailersReceived):
                headers: dict[Any, Any] = dict(event.headers)
                if "grpc-message" in headers:
                    self.errors[event.stream_id] = headers["grpc-message"]
        return events


@asynccontextmanager
async def http2_peer(address: tuple[str, int]) -> AsyncIterator[Http2Peer]:
    """Connect to a node's HTTP port."""
    reader, writer = await asyncio.open_connection(*address)
    try:
        yield Http2Peer(reader, writer)
    finally:
        writer.transport.abort()
