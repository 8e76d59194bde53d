"""Slow, idle, abusive and vanishing clients are bounded, and do not affect others."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest
import uvloop
from tests.support.in_process.http_node import Peer, request, serving
from tests.support.in_process.node import ANSWER_S
from tests.support.waiting import until

from raftq_cluster.core import operations as op
from raftq_cluster.observability.metrics import Metrics
from raftq_cluster.servers.connection_limits import MAX_REFUSED
from raftq_cluster.servers.http.connection import Connection
from raftq_cluster.servers.http.limits import Timeouts
from raftq_cluster.servers.http.server import HttpServer
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.limits import Limits

SLOW_HEAD_ONLY = Timeouts(head_s=0.05, sweep_s=0.01)
HEAD = b"POST /v1/claim HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"


@pytest.mark.asyncio
async def test_header_timeout_returns_408_and_closes() -> None:
    async with serving(timeouts=SLOW_HEAD_ONLY) as node, node.peer() as peer:
        await peer.send(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX-Slow: ")
        answer = await peer.answer()
        rest = await peer.end()
    assert (answer.status, answer.code) == (408, "request_timeout")
    assert answer.headers["connection"] == "close"
    assert rest == b""


@pytest.mark.asyncio
async def test_header_timeout_is_not_extended_by_trickled_bytes() -> None:
    async with serving(timeouts=SLOW_HEAD_ONLY) as node, node.peer() as peer:
        await peer.send(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nX-Slow: ")
        answering = asyncio.create_task(peer.answer())
        while not answering.done():
            with suppress(ConnectionError):
                await peer.send(b"x")
            async with node.peer():  # lets a little time pass
                pass
        answer = answering.result()
    assert answer.code == "request_timeout"


@pytest.mark.asyncio
async def test_body_timeout_returns_408_and_closes() -> None:
    timeouts = Timeouts(body_s=0.05, linger_s=0.05)
    async with serving(timeouts=timeouts) as node, node.peer() as peer:
        await peer.send(HEAD + b"Content-Length: 100\r\n\r\n{")
        answer = await peer.answer()
        rest = await peer.end()
    assert (answer.status, answer.code) == (408, "request_timeout")
    assert rest == b""


@pytest.mark.asyncio
async def test_disconnect_drops_a_large_request(monkeypatch: pytest.MonkeyPatch) -> None:
    body = b'{"inserts":[{"queue":"q","value":"%b"}]}' % (b"x" * 2**20)
    head = HEAD.replace(b"claim", b"modify") + b"Content-Length: %d\r\n\r\n" % len(body)
    parts: list[Any] = []
    async with serving() as node:
        monkeypatch.setattr(node.service.shared.uploader, "_submit", lambda *it: parts.append(it))
        async with node.peer() as peer:
            await peer.send(head + body)
            await until(lambda: bool(parts))
        await until(lambda: not node.service.quotas.received.used)
        node.backend.submit(*parts.pop())
        assert not parts


@pytest.mark.asyncio
async def test_idle_timeout_closes_silent_connection() -> None:
    async with serving(timeouts=Timeouts(idle_s=0.05, sweep_s=0.01)) as node, node.peer() as peer:
        said = await peer.end()
    assert said == b""


@pytest.mark.asyncio
async def test_keep_alive_lasts_between_requests_until_idle_timeout() -> None:
    async with serving() as node, node.peer() as peer:
        answers = [await peer.ask("GET", "/livez") for _ in range(3)]
        ending = asyncio.create_task(peer.end())
        while not ending.done():
            node.sweep_connections(later_s=Timeouts().idle_s + 1)
            await asyncio.sleep(0)
        rest = ending.result()
    assert [answer.status for answer in answers] == [200, 200, 200]
    assert rest == b""


@pytest.mark.asyncio
@pytest.mark.slow
async def test_long_poll_is_exempt_from_timeouts() -> None:
    claim = {"queues": ["/a"], "wait_ms": 200}
    async with serving() as node, node.peer() as peer:
        answering = asyncio.create_task(peer.ask("POST", "/v1/claim", document=claim))
        await node.until_waiting()
        node.sweep_connections(later_s=1_000_000)
        node.pass_time(200)
        answer = await answering
    assert answer.document() == {"tasks": []}


@pytest.mark.asyncio
async def test_idle_timeout_closes_peer_that_does_not_read() -> None:
    async with serving(timeouts=Timeouts(idle_s=0.05, sweep_s=0.01)) as node:
        for number in range(20):
            insert = op.Insert("/big", f"t{number}", value=b"1" * 2**20)
            await node.service.run([op.Modify(None, "", (insert,), (), (), ())])
        for connection in ("keep-alive", "close"):
            async with node.peer() as peer:
                peer.stop_reading()
                headers = [("Connection", connection)]
                await peer.send(request("GET", "/v1/tasks?queue=/big", headers))
                await node.until_served(1)
                await node.until_served(0)


@pytest.mark.asyncio
async def test_connection_over_limit_gets_error_response() -> None:
    limits = Limits(max_connections=1)
    async with serving(limits=limits) as node, node.peer() as first, node.peer() as second:
        served = await first.ask("GET", "/livez")
        refused = await second.answer()
        rest = await second.end()
        first.close()
        await node.until_served(0)
        async with node.peer() as third:
            after = await third.ask("GET", "/livez")
    assert served.status == 200
    assert (refused.status, refused.code) == (429, "too_busy")
    assert refused.document()["limit_name"] == "max_connections"
    assert refused.headers["retry-after"] == "1"
    assert rest == b""
    assert after.status == 200


@pytest.mark.asyncio
async def test_rejected_connection_is_aborted_after_linger() -> None:
    limits = Limits(max_connections=0)
    async with serving(limits=limits) as node, node.peer() as peer:
        assert (await peer.answer()).code == "too_busy"
        async with asyncio.timeout(ANSWER_S):
            while await can_talk(peer):
                node.sweep_connections(later_s=Timeouts().linger_s + 1)
                await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_rejected_connections_get_response_only_up_to_limit() -> None:
    timeouts = Timeouts(linger_s=3_600)  # no connection frees a slot meanwhile
    async with serving(limits=Limits(max_connections=0), timeouts=timeouts) as node:
        peers = [node.peer() for _ in range(MAX_REFUSED + 3)]
        for peer in peers:
            await peer.__aenter__()
        said = [await peer.first_byte() for peer in peers]
        for peer in peers:
            peer.close()
    assert sum(bool(words) for words in said) == MAX_REFUSED


@pytest.mark.asyncio
async def test_expect_continue_rejects_oversized_body_before_upload() -> None:
    async with serving(limits=Limits(max_body_bytes=10)) as node, node.peer() as peer:
        await peer.send(HEAD + b"Content-Length: 11\r\nExpect: 100-continue\r\n\r\n")
        answer = await peer.answer()
    assert (answer.status, answer.code) == (413, "too_large")


@pytest.mark.asyncio
async def test_expect_continue_is_ignored_in_http_1_0() -> None:
    head, body = HEAD.replace(b"HTTP/1.1", b"HTTP/1.0"), b'{"queues":["/a"]}'
    async with serving() as node, node.peer() as peer:
        await peer.send(head + b"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n" % len(body))
        await peer.send(body)
        assert (await peer.answer()).status == 200


@pytest.mark.asyncio
async def test_expect_continue_accepts_body_within_limit() -> None:
    body = b'{"queues":["/a"]}'
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n" % len(body))
        ask = await peer.answer()
        await peer.send(body)
        answer = await peer.answer()
    assert ask.status == 100
    assert answer.document() == {"tasks": []}


@pytest.mark.parametrize("size", [10, 300_000])
@pytest.mark.asyncio
async def test_chunked_body_is_accepted(size: int) -> None:
    body = b'{"queues":["/a"]' + b" " * size + b"}"
    chunks = b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in (body[:7], body[7:]))
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + chunks + b"0\r\n\r\n")
        answer = await peer.answer()
    assert answer.document() == {"tasks": []}


@pytest.mark.asyncio
async def test_chunked_body_over_limit_is_rejected_in_single_read() -> None:
    chunks = b"6\r\n      \r\n" * 2 + b"0\r\n\r\n"
    async with serving(limits=Limits(max_body_bytes=10)) as node, node.peer() as peer:
        await peer.send(HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + chunks)
        answer = await peer.answer()
    assert (answer.status, answer.code) == (413, "too_large")


@pytest.mark.asyncio
async def test_malformed_chunk_returns_400_and_closes(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n")
        assert (await peer.answer()).status == 100
        await peer.send(b"1\r\n{\r\nnonsense\r\n")
        answer = await peer.answer()
        assert await peer.end() == b""
    assert (answer.status, answer.code) == (400, "bad_request")
    assert caplog.records == []


@pytest.mark.asyncio
async def test_pipelined_requests_get_responses_in_order() -> None:
    paths = ["/livez", "/v1/time", "/nowhere", "/v1/tasks/x", "/livez"] * 20
    async with serving() as node, node.peer() as peer:
        await peer.send(b"".join(request("GET", path) for path in paths))
        answers = [await peer.answer() for _ in paths]
    assert [answer.status for answer in answers] == [200, 200, 404, 404, 200] * 20


@pytest.mark.asyncio
async def test_disconnect_mid_body_leaves_no_state_or_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with serving() as node, node.peer() as bystander:
        for sent in (b"", b"{", b"x" * 300_000):
            async with node.peer() as peer:
                await peer.send(HEAD + b"Content-Length: 1000000\r\n\r\n" + sent)
                await node.until_served(2)
            await node.until_served(1)
        answer = await bystander.ask("GET", "/livez")
    assert answer.status == 200
    assert caplog.records == []


@pytest.mark.asyncio
async def test_drain_ends_long_polls_and_closes_idle_connections() -> None:
    async with serving() as node, node.peer() as waiting, node.peer() as idle:
        await idle.ask("GET", "/livez")
        claim = {"queues": ["/a"], "wait_ms": 60_000}
        await waiting.send(request("POST", "/v1/claim", document=claim))
        await node.until_waiting()
        async with asyncio.timeout(ANSWER_S):
            await node.server.stop(drain_s=3_600)
        answer = await waiting.answer()
        assert await waiting.end() == b""
        assert await idle.end() == b""
    assert answer.document() == {"tasks": []}
    assert answer.headers["connection"] == "close"


@pytest.mark.asyncio
async def test_drain_responds_503_to_partially_received_request() -> None:
    body = b'{"queues":["/a"]}'
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"Content-Length: %d\r\nExpect: 100-continue\r\n\r\n" % len(body))
        assert (await peer.answer()).status == 100
        stopping = asyncio.create_task(node.server.stop(drain_s=20))
        await asyncio.sleep(0)
        await peer.send(body)
        answer = await peer.answer()
        await stopping
    assert (answer.status, answer.code) == (503, "unavailable")
    assert answer.headers["retry-after"] == "1"


@pytest.mark.asyncio
async def test_drain_makes_node_not_ready() -> None:
    async with serving() as node, node.peer() as peer, node.peer() as other:
        await peer.send(b"GET /readyz HTTP/1.1\r\n")
        await other.ask("GET", "/livez")  # what was sent before it has been received
        stopping = asyncio.create_task(node.server.stop(drain_s=ANSWER_S))
        await asyncio.sleep(0)
        await peer.send(b"Host: localhost\r\n\r\n")
        answer = await peer.answer()
        await stopping
    assert (answer.status, answer.code) == (503, "unavailable")
    assert "stopping" in answer.document()["detail"]


@pytest.mark.asyncio
async def test_drain_does_not_wait_long_for_partial_headers() -> None:
    timeouts = Timeouts(head_s=3_600, linger_s=0.05, sweep_s=0.01)
    async with serving(timeouts=timeouts) as node, node.peer() as peer, node.peer() as other:
        await peer.send(b"GET /livez HT")
        await other.ask("GET", "/livez")  # what was sent before it has been received
        async with asyncio.timeout(ANSWER_S):
            await node.server.stop(drain_s=3_600)
        assert (await peer.answer()).code == "unavailable"


@pytest.mark.asyncio
async def test_drain_closes_connections_at_timeout() -> None:
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"Content-Length: 100\r\nExpect: 100-continue\r\n\r\n")
        assert (await peer.answer()).status == 100
        async with asyncio.timeout(30):
            await node.server.stop(drain_s=0.05)
        assert await peer.end() == b""


@pytest.mark.asyncio
async def test_stopped_server_refuses_connections() -> None:
    async with serving() as node:
        peer = node.peer()
        await node.server.stop(drain_s=1)
        with pytest.raises(ConnectionRefusedError):
            await peer.__aenter__()


@pytest.mark.asyncio
async def test_start_raises_os_error_for_port_in_use() -> None:
    async with serving() as node:
        host, port = node.server.address
        second = HttpServer(Authenticator(node.service), host, port, metrics=Metrics("0"))
        with pytest.raises(OSError, match="address already in use"):
            await second.start()
        await second.stop(drain_s=0)


@pytest.mark.asyncio
async def test_error_outside_handlers_returns_internal_and_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(Connection, "request_started", fail)
    async with serving() as node, node.peer() as peer:
        answer = await peer.ask("GET", "/livez")
    assert (answer.status, answer.code) == (500, "internal")
    assert [record.message for record in caplog.records] == ["unhandled error while responding"]


@pytest.mark.asyncio
async def test_disconnect_during_response_is_not_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def find_no_peer(*_: object) -> None:
        raise ConnectionResetError("Cannot write to closing transport")

    monkeypatch.setattr(Connection, "request_started", find_no_peer)
    async with serving() as node, node.peer() as peer:
        await peer.send(HEAD + b"\r\n")
        assert await peer.end() == b""
    assert not caplog.records


@pytest.mark.asyncio
async def test_stop_is_idempotent() -> None:
    async with serving() as node:
        await node.server.stop(drain_s=1)
        await node.server.stop(drain_s=1)


async def can_talk(peer: Peer) -> bool:
    """Send a byte; return False once the server has closed the connection."""
    try:
        await peer.send(b"x")
    except ConnectionError:
        return False
    return True


@pytest.mark.parametrize(
    "scenario",
    [
        test_header_timeout_returns_408_and_closes,
        test_body_timeout_returns_408_and_closes,
        test_idle_timeout_closes_silent_connection,
        test_idle_timeout_closes_peer_that_does_not_read,
        test_connection_over_limit_gets_error_response,
        test_rejected_connection_is_aborted_after_linger,
        test_rejected_connections_get_response_only_up_to_limit,
        test_pipelined_requests_get_responses_in_order,
        test_drain_ends_long_polls_and_closes_idle_connections,
        test_drain_closes_connections_at_timeout,
    ],
    ids=lambda scenario: scenario.__name__.removeprefix("test_"),
)
def test_http_server_works_on_uvloop(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    uvloop.run(scenario())
