"""An HTTP server on a port of its own, and a peer that sends raw bytes.

    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", "/v1/time")

The node has a manual clock. The peer implements just enough of HTTP to read a response.
"""

import asyncio
import json
import re
import ssl
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple, Self

from raftq_cluster import dialects
from raftq_cluster.auth.store import TokenStore
from raftq_cluster.core.machine import Machine
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.servers.http.server import HttpServer
from raftq_cluster.service.limits import Limits
from tests.support.in_process.node import (
    ANSWER_S,
    ManualClock,
    ServedNode,
    http_server,
    listening,
    running,
)

JSON: Final = ("Content-Type", "application/json")

Header = tuple[str, str]


class Answer(NamedTuple):
    """One response, with header names in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    def document(self) -> Any:
        """Decode the body."""
        return json.loads(self.body)

    @property
    def code(self) -> str:
        """The code of a problem document."""
        assert "/problem+" in self.headers["content-type"], self
        code = self.document()["code"]
        assert isinstance(code, str)
        return code


class Peer:
    """One connection. Every read has a timeout, so that a silent server fails a test."""

    def __init__(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        self._address = (host, port)
        self._tls = tls

    async def __aenter__(self) -> Self:
        self._reader, self._writer = await asyncio.open_connection(*self._address, ssl=self._tls)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._writer.transport.abort()

    async def send(self, raw: bytes) -> None:
        """Send bytes."""
        self._writer.write(raw)
        await self._writer.drain()

    async def ask(
        self,
        method: str,
        path: str,
        *headers: Header,
        document: Any = None,
        body: bytes = b"",
    ) -> Answer:
        """Send a request, and return the response."""
        await self.send(request(method, path, headers, document=document, body=body))
        return await self.answer(with_body=method != "HEAD")

    async def answer(self, *, with_body: bool = True) -> Answer:
        """Return the next response."""
        async with asyncio.timeout(ANSWER_S):
            head = (await self._reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
            fields = (line.partition(": ") for line in head[1:] if line)
            headers = {name.lower(): value for name, _, value in fields}
            length = int(headers.get("content-length", "0")) if with_body else 0
            body = await self._reader.readexactly(length)
        return Answer(int(head[0].split()[1]), headers, body)

    async def chunk(self) -> bytes:
        """Return the next chunk of a chunked response."""
        async with asyncio.timeout(ANSWER_S):
            length = int((await self._reader.readuntil(b"\r\n")), 16)
            return (await self._reader.readexactly(length + 2))[:-2]

    def stop_reading(self) -> None:
        """Stop reading."""
        self._writer.transport.pause_reading()  # type: ignore[attr-defined] # it is bidirectional

    async def first_byte(self) -> bytes:
        """Return the first byte that the server sends; none if it closes the connection."""
        async with asyncio.timeout(ANSWER_S):
            try:
                return await self._reader.read(1)
            except ConnectionResetError:
                return b""

    async def end(self) -> bytes:
        """Wait until the server closes the connection; return the remaining bytes."""
        async with asyncio.timeout(ANSWER_S):
            try:
                return await self._reader.read()
            except ConnectionResetError:
                return b""


def samples_of(metrics: bytes) -> list[str]:
    """Return the lines of a Prometheus scrape, without the ``cluster`` label."""
    return re.sub(r'{cluster="[^"]*"}|cluster="[^"]*",', "", metrics.decode()).splitlines()


def request(
    method: str,
    path: str,
    headers: Iterable[Header] = (),
    *,
    document: Any = None,
    body: bytes = b"",
) -> bytes:
    """Return the bytes of a request. A ``document`` is sent as JSON, which is then the default Content-Type."""
    fields = dict(headers)
    if document is not None:
        fields.setdefault(*JSON)
        body = json.dumps(document).encode()
    lines = [f"{method} {path} HTTP/1.1", "Host: localhost"]
    lines += [f"{name}: {value}" for name, value in fields.items()]
    if body or method in {"POST", "PUT"}:
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "\r\n"]).encode() + body


class Node(ServedNode[HttpServer]):
    def peer(self, tls: ssl.SSLContext | None = None) -> Peer:
        """Return a peer that connects in ``async with``, over TLS if ``tls`` is given."""
        return Peer(*self.server.address, tls)


@asynccontextmanager
async def serving(
    *,
    limits: Limits | None = None,
    timeouts: Timeouts | None = None,
    tokens: TokenStore | None = None,
    tls: ssl.SSLContext | None = None,
    sqs_origin: str = "",
    state: Machine | None = None,
) -> AsyncIterator[Node]:
    """Start a node, and stop it on exit."""
    context = None if tls is None else lambda: tls
    clock = ManualClock()
    async with running(clock, limits=limits, tokens=tokens, state=state) as node:
        server = http_server(
            node.authenticator,
            tls=context,
            timeouts=timeouts,
            dialects=dialects.configured(sqs_origin=sqs_origin),
        )
        async with listening(server):
            yield Node(server, node.service, node.backend, clock)
