"""The HTTP channel against peers that answer with whatever the test says."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp
import pytest

import raftq
from raftq.system.real_clock import monotonic
from raftq.transport import http
from raftq.transport.failure_detector import FailureDetector
from raftq.transport.http import HttpChannel
from raftq.transport.urls import parse_urls

TIMEOUT_S = 20.0
OK = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nX-Raftq-Index: 12\r\n"


def answer(head: str, body: bytes = b"{}") -> bytes:
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


class Peer:
    """Answers each request with the next of its answers; None hangs up."""

    def __init__(self, *answers: bytes | None) -> None:
        self.answers = list(answers)
        self.requests: list[tuple[str, bytes]] = []
        self.connections = 0
        self.port = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        try:
            while True:
                head = (await reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
                fields = {line.partition(":")[0].lower(): line.partition(":")[2] for line in head}
                body = await reader.readexactly(int(fields.get("content-length", "0")))
                self.requests.append((head[0], body))
                reply = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
                if reply is None:
                    return
                writer.write(reply)
        except (asyncio.IncompleteReadError, ConnectionError):
            return
        finally:
            writer.close()


@asynccontextmanager
async def peer_of(*answers: bytes | None) -> AsyncIterator[tuple[Peer, HttpChannel]]:
    peer = Peer(*answers)
    server = await asyncio.start_server(peer.serve, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()[:2]
    peer.port = port
    channel = HttpChannel(*parse_urls(f"http://{host}:{port}"))
    try:
        yield peer, channel
    finally:
        await channel.close()
        server.close()
        await server.wait_closed()


async def send(channel: HttpChannel, verb: str = "time", body: bytes = b"{}") -> tuple[int, bytes]:
    return await channel.send(verb, body, TIMEOUT_S)


@pytest.mark.asyncio
async def test_http_channel_returns_log_index():
    async with peer_of(answer(OK, b'{"now":7}')) as (_, channel):
        assert await send(channel) == (12, b'{"now":7}')


@pytest.mark.asyncio
async def test_http_channel_caches_cluster_id_until_disconnect():
    async with peer_of(answer(OK), answer(OK), None) as (_, channel):
        await send(channel)
        channel.cluster_id = "a"
        await send(channel)
        assert channel.cluster_id == "a"
        with pytest.raises(raftq.ConnectionLost):
            await send(channel, "modify")
        assert channel.cluster_id is None


@pytest.mark.asyncio
async def test_http_channel_drops_cluster_id_after_idle_timeout(monkeypatch):
    async with peer_of(answer(OK)) as (_, channel):
        await send(channel)
        channel.cluster_id = "a"
        monkeypatch.setattr(http, "monotonic", lambda: monotonic() + 15.0)
        assert channel.cluster_id is None


@pytest.mark.parametrize("index", ["9" * 5_000, "-1", "\u0663", "x"])
@pytest.mark.asyncio
async def test_http_channel_ignores_invalid_index_header(index):
    head = f"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nX-Raftq-Index: {index}\r\n"
    async with peer_of(answer(head, b'{"now":7}')) as (_, channel):
        assert await send(channel) == (0, b'{"now":7}')


@pytest.mark.parametrize(
    ("status", "maybe_applied"), [("200 OK", True), ("500 Oops", True), ("404 Not Found", False)]
)
@pytest.mark.asyncio
async def test_http_channel_derives_maybe_applied_from_proxy_status(status, maybe_applied):
    head = f"HTTP/1.1 {status}\r\nContent-Type: text/html\r\n"
    async with peer_of(answer(head, b"<html>")) as (_, channel):
        with pytest.raises(raftq.ProtocolError) as refused:
            await send(channel, "modify")
        assert refused.value.maybe_applied is maybe_applied


@pytest.mark.parametrize(
    ("verb", "document", "line"),
    [
        ("claim", {"queues": ["q"]}, "POST /v1/claim"),
        ("modify", {}, "POST /v1/modify"),
        ("renew", {}, "POST /v1/renew"),
        ("forget", {}, "POST /v1/forget"),
        ("configure", {"pattern": "q"}, "PUT /v1/settings"),
        ("settings", {}, "GET /v1/settings"),
        ("time", {}, "GET /v1/time"),
        ("cluster", {}, "GET /v1/cluster"),
        ("queues", {"prefix": ["a/", "b c"], "limit": 3}, "GET /v1/queues?prefix=a%2F&prefix=b+c&limit=3"),
        ("tasks", {"queue": "q", "omit_values": True}, "GET /v1/tasks?queue=q&omit_values=true"),
        ("task", {"id": "a/b?", "consistency": "stale"}, "GET /v1/tasks/a%2Fb%3F?consistency=stale"),
    ],
)  # fmt: skip
@pytest.mark.asyncio
async def test_http_channel_maps_verbs_to_method_and_path(verb, document, line):
    body = json.dumps(document).encode()
    async with peer_of(answer(OK)) as (peer, channel):
        await send(channel, verb, body)
    assert peer.requests == [(f"{line} HTTP/1.1", b"" if line.startswith("GET") else body)]


@pytest.mark.asyncio
async def test_http_channel_raises_error_of_problem_document():
    problem = {"type": "", "title": "t", "status": 404, "detail": "no such task",
               "code": "task_not_found", "retryable": False}  # fmt: skip
    head = "HTTP/1.1 404 Not Found\r\nContent-Type: application/problem+json\r\n"
    async with peer_of(answer(head, json.dumps(problem).encode())) as (_, channel):
        with pytest.raises(raftq.NotFound, match="no such task"):
            await send(channel, "task", b'{"id":"x"}')


@pytest.mark.parametrize(
    "reply",
    [
        answer("HTTP/1.1 404 Not Found\r\nContent-Type: text/html\r\n", b"<h1>nginx</h1>"),
        answer("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n", b"<h1>hello</h1>"),
        answer("HTTP/1.1 302 Found\r\nLocation: http://127.0.0.1:1/\r\n", b""),
        answer("HTTP/1.1 400 Bad\r\nContent-Type: application/problem+json\r\n", b"{]"),
    ],
    ids=["foreign 404", "foreign 200", "redirect", "broken problem"],
)
@pytest.mark.asyncio
async def test_http_channel_raises_protocol_error_on_foreign_response(reply):
    async with peer_of(reply) as (_, channel):
        with pytest.raises(raftq.ProtocolError):
            await send(channel)


@pytest.mark.parametrize("content_type", ["text/html", "application/problem+json"])
@pytest.mark.parametrize("status", [502, 503, 504])
@pytest.mark.asyncio
async def test_http_channel_treats_bad_gateway_as_maybe_applied(status, content_type):
    head = f"HTTP/1.1 {status} Bad Gateway\r\nContent-Type: {content_type}\r\n"
    async with peer_of(answer(head, b"")) as (_, channel):
        with pytest.raises(raftq.ConnectionLost) as lost:
            await send(channel, "modify")
    assert lost.value.maybe_applied


@pytest.mark.parametrize("reply", [None, b"HTTP/1.1 200 OK\r\nContent-Le", answer(OK, b"{}")[:-1]])
@pytest.mark.asyncio
async def test_http_channel_treats_disconnect_before_response_as_maybe_applied(reply):
    async with peer_of(*([reply, None] if reply else [None])) as (peer, channel):
        sending = asyncio.create_task(send(channel, "modify"))
        while not peer.requests:
            await asyncio.sleep(0)
        if reply:  # what was said is not all; then the peer goes
            await channel.close()
        with pytest.raises(raftq.ConnectionLost) as lost:
            await sending
    assert lost.value.maybe_applied


@pytest.mark.asyncio
async def test_http_channel_reports_non_http_peer_in_one_line():
    async with peer_of(b"220 mail.example.org ESMTP\r\n") as (_, channel):
        with pytest.raises(raftq.ConnectionLost, match="does not speak HTTP") as lost:
            await send(channel)
    assert lost.value.maybe_applied
    assert "\n" not in lost.value.detail


@pytest.mark.asyncio
async def test_http_channel_recognizes_text_port():
    async with peer_of(b"- error a request starts with its id, a number\n") as (_, channel):
        with pytest.raises(raftq.ProtocolError, match="raftq:// for a text port"):
            await send(channel)


@pytest.mark.asyncio
async def test_http_channel_reports_refused_connection_as_not_done():
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{nobody.getsockname()[1]}"
        (address,) = parse_urls(url)
        channel = HttpChannel(address)
        try:
            with pytest.raises(raftq.ConnectionLost, match=f"^{url}: Connection refused$") as lost:
                await send(channel)
        finally:
            await channel.close()
    assert not lost.value.maybe_applied


@pytest.mark.asyncio
async def test_http_channel_treats_timeout_as_maybe_applied():
    async with peer_of(b"") as (_, channel):
        with pytest.raises(raftq.ConnectionLost, match="no response in time") as lost:
            await channel.send("modify", b"{}", 0.05)
    assert lost.value.maybe_applied


@pytest.mark.asyncio
async def test_http_channel_treats_closed_port_as_not_done():
    async with peer_of(b"") as (_, channel):
        pass
    fresh = HttpChannel(*parse_urls(channel._base))
    with pytest.raises(raftq.ConnectionLost) as lost:
        await send(fresh)
    assert not lost.value.maybe_applied
    await fresh.close()


@pytest.mark.asyncio
async def test_http_channel_reuses_connection_and_rejects_calls_after_close():
    async with peer_of(answer(OK)) as (peer, channel):
        for _ in range(3):
            await send(channel)
        assert peer.connections == 1
        await channel.close()
        await channel.close()
        with pytest.raises(raftq.MisuseError):
            await send(channel)


@pytest.mark.asyncio
async def test_http_channel_sends_large_body_unchanged():
    body = b'{"x":"%b"}' % (b"y" * 2_000_000)
    async with peer_of(answer(OK)) as (peer, channel):
        await send(channel, "modify", body)
    assert peer.requests[0][1] == body


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_http_channel_resolves_name_for_each_connection(monkeypatch):
    look_up, names = socket.getaddrinfo, list[str]()

    def recorded(host, *args, **options):
        names.append(host)
        return look_up("127.0.0.1", *args, **options)

    monkeypatch.setattr(socket, "getaddrinfo", recorded)
    async with peer_of(answer(f"{OK}Connection: close\r\n")) as (peer, _):
        channel = HttpChannel(*parse_urls(f"http://queue.test:{peer.port}"))
        await send(channel)
        await send(channel)
        await channel.close()
    assert names == ["queue.test"] * 2


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "end",
    [
        aiohttp.ServerDisconnectedError(),
        aiohttp.ClientOSError(104, "Connection reset by peer"),
        aiohttp.ClientConnectionResetError("Cannot write to closing transport"),
    ],
    ids=["closed", "reset after the request", "closed before the request"],
)
async def test_http_channel_hints_at_client_cert_on_tls_disconnect(end, monkeypatch):
    """With TLS 1.3 a node checks the client's certificate after the client has finished its handshake."""

    def request(*_arguments: object, **_options: object) -> None:
        raise end

    monkeypatch.setattr(aiohttp.ClientSession, "request", request)
    channel = HttpChannel(*parse_urls("https://127.0.0.1:1"))
    with pytest.raises(raftq.ConnectionLost, match="RAFTQ_CERT"):
        await send(channel)
    await channel.close()


@pytest.mark.asyncio
async def test_http_channel_gives_up_a_node_that_answers_no_ping(monkeypatch):
    monkeypatch.setattr(http, "QUIET_S", 0.001)
    monkeypatch.setattr(http, "PONG_S", 0.001)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        (address,) = parse_urls(f"http://127.0.0.1:{silent.getsockname()[1]}")
        channel = HttpChannel(address, detector=FailureDetector())
        with pytest.raises(raftq.ConnectionLost) as raised:
            await asyncio.wait_for(channel.send("modify", b"{}", 3_600), TIMEOUT_S)
        await channel.close()
    assert raised.value.maybe_applied
