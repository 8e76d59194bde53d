"""One node with both servers and two tokens: one is greedy, the other behaves normally.

async with shared_node(tmp_path, limits) as node:
    while await node.text("greedy", "claim", queues=["/a"], wait_ms=60_000): ...
    await node.work("honest")
"""

import json
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final

from raftq_cluster import dialects
from raftq_cluster.servers.http.server import HttpServer
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service
from tests.support.auth.tokens import Tokens, secret_of
from tests.support.in_process import http_node, text_node
from tests.support.in_process.http_node import Answer
from tests.support.in_process.node import ManualClock, http_server, listening, running, text_server

GREEDY: Final = "greedy"
HONEST: Final = "honest"


def text_call(verb: str, **fields: Any) -> bytes:
    """Return the bytes of a ``call`` request of the text protocol."""
    body = json.dumps(fields).encode()
    return b"7 call %b %d %b\n" % (verb.encode(), len(body), body)


def bearer(token: str) -> tuple[str, str]:
    """Return the HTTP header that authenticates with the token of this name."""
    return "Authorization", f"Bearer {secret_of(token)}"


class SharedNode:
    """The node, and the connections that a test has opened. They stay open until the end."""

    def __init__(self, service: Service, http: HttpServer, text: TextServer) -> None:
        self.service = service
        self.opened = AsyncExitStack()
        self.http_address = http.address
        self.text_address = text.address
        assert text._listener is not None
        self.text_sockets: Sequence[Any] = text._listener.sockets

    async def text_peer(self, token: str) -> tuple[text_node.Peer, bytes]:
        """Connect to the text port, and return the node's response to the token."""
        peer = await self.opened.enter_async_context(text_node.Peer(*self.text_address))
        return peer, await peer.ask_line(f"1 auth {secret_of(token)}\n".encode())

    async def http_peer(self) -> http_node.Peer:
        """Connect to the HTTP port."""
        return await self.opened.enter_async_context(http_node.Peer(*self.http_address))

    async def work(self, token: str) -> list[Answer]:
        """Send a typical client's requests, over HTTP and the text protocol. Return the HTTP responses."""
        http = await self.http_peer()
        text, reply = await self.text_peer(token)
        assert reply == b"1 authed\n"

        async def ask(method: str, path: str, document: Any = None) -> Answer:
            return await http.ask(method, path, bearer(token), document=document)

        insert = {"inserts": [{"queue": "/work", "id": "w", "value": "x" * 20_000}]}
        answers = [
            await ask("POST", "/v1/modify", {**insert, "dry_run": True}),
            await ask("POST", "/v1/modify", {**insert, "idempotency_key": "insert"}),
            await ask("GET", "/v1/tasks?queue=/work"),
            await ask("GET", "/v1/tasks/w?newer_than=0&wait_ms=1"),
            await ask("GET", "/v1/events?after=0&prefix=/work&wait_ms=1"),
            await ask("GET", "/v1/tasks/w/events"),
            await ask("POST", "/v1/claim", {"queues": ["/work"], "wait_ms": 60_000}),
            await ask("POST", "/v1/renew", {"tasks": [{"id": "w", "version": 1}]}),
            await ask("POST", "/v1/docs/claim", {"sets": [{"namespace": "/work", "key": "k"}]}),
            await ask("POST", "/v1/claim", {"queues": ["/none"], "wait_ms": 1}),
        ]
        deleted = text_call("modify", deletes=[{"id": "w", "version": 2}], idempotency_key="end")
        reply = await text.ask_line(deleted)
        assert reply.startswith(b"7 ok "), reply
        return answers


@asynccontextmanager
async def shared_node(folder: Path, limits: Limits) -> AsyncIterator[SharedNode]:
    """Start a node, and stop it on exit."""
    # Do not grant "all", because such a token is exempt from the limit on idempotency keys.
    permissions = ["read,insert,claim,change,delete:*", "admin:/greedy/*"]
    tokens = Tokens(folder, **{GREEDY: permissions, HONEST: permissions})
    async with (
        running(ManualClock(), limits=limits, tokens=tokens.store) as node,
        listening(http_server(node.authenticator, dialects=dialects.ALL)) as http,
        listening(text_server(node.authenticator)) as text,
    ):
        shared = SharedNode(node.service, http, text)
        async with shared.opened:
            yield shared
