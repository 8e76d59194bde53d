"""Every protocol takes the admission path. The routes come from the server's own tables, so a new one is covered."""

import asyncio
import re
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

import pytest
from tests.support.auth.tokens import Tokens
from tests.support.in_process import http_node, text_node
from tests.support.in_process.http_node import JSON, Header, request
from tests.support.in_process.node import ManualClock, http_server, listening, running
from tests.support.in_process.shared_node import bearer
from tests.support.protocols.http2_peer import HEALTH, MODIFY, http2_peer

from raftq.testing.clock import settle
from raftq.wire.verbs import SPECS
from raftq_cluster import dialects
from raftq_cluster.dialects.entroq import grpc_connection, protobuf
from raftq_cluster.servers.http.admission import bearer_token
from raftq_cluster.servers.http.context import Dialect, Route
from raftq_cluster.servers.http.responses import Responses
from raftq_cluster.servers.http.routes import OPERATOR_ROUTES
from raftq_cluster.service.quotas.slow_requests import MAX_THREADS, ThreadScheduler
from raftq_cluster.service.refusals import Refusal

DIALECT_ROUTES: Final = [
    route._replace(path=f"{route.path}?{route.parameter}=") if route.parameter else route
    for dialect in dialects.ALL.over_http
    for route in dialect.routes(Responses("n1", lambda: 0))
]
# The method and a path of every route that needs a token.
PROTECTED: Final = [
    (route.method.replace("*", "POST"), re.sub(r"{\w+(?:[^{}]|{[^}]*})*}", "1", route.path))
    for route in list[Any](
        (
            *SPECS.values(),
            *(route for route in OPERATOR_ROUTES if route.needs_token),
            *(route for route in DIALECT_ROUTES if not route.is_public),
        )
    )
]
WITH_BODY: Final = [(method, path) for method, path in PROTECTED if method in {"POST", "PUT"}]


def with_bearer_tokens(dialect: Dialect) -> Dialect:
    def routes(responses: Responses) -> list[Route]:
        return [route._replace(secret_of=bearer_token) for route in dialect.routes(responses)]

    return dialect._replace(routes=routes)


@asynccontextmanager
async def serving(folder: Path) -> AsyncIterator[http_node.Node]:
    """Start a node all of whose dialects take bearer tokens."""
    tokens, clock = Tokens(folder, team=["all:/team/*"]), ManualClock()
    served = dialects.ALL._replace(over_http=tuple(map(with_bearer_tokens, dialects.ALL.over_http)))
    async with (
        running(clock, tokens=tokens.store) as node,
        listening(http_server(node.authenticator, dialects=served)) as server,
    ):
        yield http_node.Node(server, node.service, node.backend, clock)


async def announce(
    node: http_node.Node, method: str, path: str, size_bytes: int, *headers: Header
) -> http_node.Answer:
    """Announce a body and never send it. A route that waits for the body gets ``request_timeout``."""
    head = request(method, path, [JSON, *headers]).replace(b"Content-Length: 0\r\n", b"")
    async with node.peer() as peer:
        await peer.send(head[:-2] + b"Content-Length: %d\r\n\r\n" % size_bytes)
        return await peer.answer()


@pytest.mark.asyncio
async def test_every_route_refuses_anonymous_client_before_its_body(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        for method, path in PROTECTED:
            answer = await announce(node, method, path, 100)
            assert answer.status in {401, 403}, (method, path, answer)
        assert node.service.quotas.received.used == 0


@pytest.mark.parametrize("is_quota_used", [False, True], ids=["too large", "over quota"])
@pytest.mark.asyncio
async def test_every_route_refuses_body_before_it_arrives(
    tmp_path: Path, is_quota_used: bool
) -> None:
    async with serving(tmp_path) as node:
        size_bytes, received = node.service.limits.max_body_bytes + 1, node.service.quotas.received
        if is_quota_used:
            size_bytes = 100_000
            received.count("team", received.total * 7 // 8)
        for method, path in WITH_BODY:
            answer = await announce(node, method, path, size_bytes, bearer("team"))
            assert answer.status >= 400, (method, path, answer)
            assert b"did not arrive" not in answer.body, (method, path)


def test_dialects_reach_service_only_through_admission() -> None:
    assert {route.method for route in DIALECT_ROUTES if route.is_public} == {"*"}  # 404 and 405
    bypass = re.compile(
        r"\b(Authenticator|Context|to_thread|run_in_executor)\b|import .*\bService\b"
        r"|request\.(content|read|text|post)\b"
    )
    for path in Path(dialects.__file__).parent.rglob("*.py"):
        assert not bypass.search(path.read_text()), path


@pytest.mark.asyncio
async def test_sign_in_body_is_small_and_uses_no_request_memory(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        answer = await announce(node, "POST", "/ui/sign-in", 100_000)
        assert answer.document()["limit_name"] == "max_anonymous_body_bytes"
        async with node.peer() as peer:
            await peer.send(request("POST", "/ui/sign-in", body=b"x" * 10_000)[:-1])
            await announce(node, "GET", "/livez", 0)
            assert node.service.quotas.received.used == 0


@pytest.mark.asyncio
async def test_grpc_health_checks_use_no_request_memory(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, http2_peer(node.server.address) as peer:
        large = await peer.begin(HEALTH, bytes(100_000))
        assert "max_anonymous_body_bytes" in peer.errors[large]
        for _ in range(grpc_connection.MAX_ANONYMOUS_STREAMS):
            assert await peer.begin(HEALTH, bytes(1_000)) not in peer.errors
        assert "max_anonymous_streams" in peer.errors[await peer.begin(HEALTH, b"")]
        assert node.service.quotas.received.used == 0


@pytest.mark.asyncio
async def test_grpc_charges_call_without_message(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, http2_peer(node.server.address) as peer:
        await peer.begin(MODIFY, b"", "team")
        assert node.service.quotas.received.used > grpc_connection.STREAM_BYTES


@pytest.mark.parametrize(
    ("message", "data"),
    [
        ("ModifyRequest", b"\x12\x00" * 20_000),  # empty inserts
        ("DocsRequest", b"\x0a\x80\x80\x02" + b"\x32\x00" * 2**14),  # empty ids, one level down
    ],
    ids=["top level", "nested"],
)
def test_protobuf_read_counts_items_before_converting_them(message: str, data: bytes) -> None:
    with pytest.raises(Refusal) as refused:
        protobuf.read(message, data)
    assert refused.value.limit_name == "max_items"


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_thread_scheduler_holds_cancelled_call_until_its_thread_ends() -> None:
    scheduler, release = ThreadScheduler(), threading.Event()
    greedy = [
        asyncio.create_task(scheduler.run("greedy", release.wait)) for _ in range(MAX_THREADS + 1)
    ]
    try:
        for _ in range(2):  # a reset of the stream, then of the connection
            await settle()
            greedy[0].cancel()
        assert await scheduler.run("honest", lambda: "done") == "done"
        assert not any(task.done() for task in greedy)
    finally:
        release.set()
    await asyncio.wait(greedy)
    assert greedy[0].cancelled()


@pytest.mark.asyncio
async def test_text_call_of_anonymous_client_is_not_decoded(tmp_path: Path) -> None:
    async with text_node.serving(tokens=Tokens(tmp_path).store) as node, node.peer() as peer:
        assert b"unauthenticated" in await peer.ask_line(b"1 call modify 1 {\n")


@pytest.mark.asyncio
async def test_error_response_quotes_header_that_is_not_utf8() -> None:
    async with http_node.serving() as node, node.peer() as peer:
        await peer.send(
            request("POST", "/v1/modify", [("Content-Type", "?")]).replace(b"?", b"\xff")
        )
        assert (await peer.answer()).code == "unsupported_media_type"
