"""Clients without a token share one budget of CPU time, on every port and under both event loops."""

import asyncio
import itertools
import ssl
from collections.abc import Iterator
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from unittest.mock import Mock

import pytest
import uvloop
from h2.connection import H2Connection
from tests.support.auth.tokens import Tokens
from tests.support.in_process import http_node, text_node
from tests.support.in_process.http_node import request

from raftq.cli.certificates import CertificateAuthority
from raftq_cluster.net import anonymous_budget
from raftq_cluster.net.anonymous_budget import TURN_S, AnonymousBudget, Gate
from raftq_cluster.servers.tls import TlsFiles, context_of

# Of all flooding connections together, while a client makes three requests. Each of them has sent about 250 KB.
MAX_PARSED_BYTES: Final = 24 * 2**10
TOKEN: Final = ("Authorization", "Bearer rq_team")
Contexts = tuple[ssl.SSLContext | None, ssl.SSLContext | None]  # of the server and of the client


def http2_frames() -> bytes:
    client = H2Connection()
    client.initiate_connection()
    preface = client.data_to_send()
    client.ping(bytes(8))
    return preface + client.data_to_send() * 15_000


FLOODS: Final = {
    "text": b"1 auth x\n" * 28_000,
    "http": b"GET /v1/time HTTP/1.1\r\nHost: localhost\r\n\r\n" * 7_000,
    "grpc": http2_frames(),
}


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=request.param) as made:
        yield made


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes of the pieces that gates pass to protocols. The budget's clock advances only when it is read."""
    sizes, deliver = list[int](), Gate._deliver

    def counted(gate: Gate, size_bytes: int) -> None:
        sizes.append(min(size_bytes, len(gate._plaintext)))
        deliver(gate, size_bytes)

    monkeypatch.setattr(Gate, "_deliver", counted)
    monkeypatch.setattr(anonymous_budget, "thread_time", itertools.count(0, TURN_S / 4).__next__)
    return sizes


@pytest.fixture(params=["plain", "tls"])
def contexts(request: pytest.FixtureRequest, tmp_path: Path) -> Contexts:
    if request.param == "plain":
        return None, None
    authority = CertificateAuthority(tmp_path, datetime.now(UTC))
    node = authority.issue_node_cert("n1", ["127.0.0.1"], 1)
    trusting = ssl.create_default_context(cafile=authority.pair.cert)
    return context_of(TlsFiles(node.cert, node.key, None)), trusting


async def flood(
    opened: AsyncExitStack, address: tuple[str, int], tls: ssl.SSLContext | None, data: bytes
) -> None:
    count = 50 if tls is None else 8  # handshakes are slow
    writers = [(await asyncio.open_connection(*address, ssl=tls))[1] for _ in range(count)]
    for writer in writers:
        opened.callback(lambda it=writer: it.transport.abort())  # keeps the writer alive
        writer.transport.pause_reading()  # type: ignore[attr-defined] # it can read too
        writer.write(data)


async def count_from_first_piece(parsed: list[int]) -> None:
    """Wait until the flood reaches a protocol through a gate. With TLS, the first turns only decrypt."""
    parsed.clear()
    async with asyncio.timeout(60):
        while not parsed:
            await asyncio.sleep(0)


def test_text_flood_without_token_hardly_delays_client(
    runner: asyncio.Runner, parsed: list[int], contexts: Contexts, tmp_path: Path
) -> None:
    async def scenario() -> None:
        tokens, (server, client) = Tokens(tmp_path, team=["all:/team/*"]), contexts
        serving = text_node.serving(tokens=tokens.store, tls=server)
        async with serving as node, node.peer(client) as peer, AsyncExitStack() as opened:
            await peer.ask_line(b"1 auth rq_team\n")
            await flood(opened, node.server.address, client, FLOODS["text"])
            await count_from_first_piece(parsed)
            for _ in range(3):
                assert await peer.ask_line(b"2 ping\n") == b"2 pong\n"
            assert sum(parsed) < MAX_PARSED_BYTES

    runner.run(scenario())


@pytest.mark.parametrize("protocol", ["http", "grpc"])
def test_http_flood_without_token_hardly_delays_client(
    runner: asyncio.Runner, parsed: list[int], contexts: Contexts, tmp_path: Path, protocol: str
) -> None:
    async def scenario() -> None:
        tokens, (server, client) = Tokens(tmp_path, team=["all:/team/*"]), contexts
        serving = http_node.serving(tokens=tokens.store, tls=server)
        async with serving as node, node.peer(client) as peer, AsyncExitStack() as opened:
            await peer.ask("GET", "/v1/time", TOKEN)
            await flood(opened, node.server.address, client, FLOODS[protocol])
            await count_from_first_piece(parsed)
            for _ in range(3):
                assert (await peer.ask("GET", "/v1/time", TOKEN)).status == 200
            assert sum(parsed) < MAX_PARSED_BYTES

    runner.run(scenario())


def test_new_clients_are_served_during_flood(tmp_path: Path) -> None:
    async def scenario() -> None:
        serving = http_node.serving(tokens=Tokens(tmp_path, team=["all:/team/*"]).store)
        async with serving as node, AsyncExitStack() as opened:
            await flood(opened, node.server.address, None, FLOODS["grpc"])
            async with node.peer() as probe, node.peer() as client:
                answers = await asyncio.gather(
                    probe.ask("GET", "/livez"), client.ask("GET", "/v1/time", TOKEN)
                )
            assert [answer.status for answer in answers] == [200, 200]

    asyncio.run(scenario())


def test_gate_loses_nothing_that_follows_the_token(
    runner: asyncio.Runner, contexts: Contexts, tmp_path: Path
) -> None:
    async def scenario() -> None:
        tokens, (server, client) = Tokens(tmp_path, team=["all:/team/*"]), contexts
        async with (
            text_node.serving(tokens=tokens.store, tls=server) as text,
            http_node.serving(tokens=tokens.store, tls=server) as http,
            text.peer(client) as text_peer,
            http.peer(client) as http_peer,
        ):
            replies = b"1 pong\n" * 1_000 + b"2 authed\n" + b"3 pong\n" * 5_000
            requests = b"1 ping\n" * 1_000 + b"2 auth rq_team\n" + b"3 ping\n" * 5_000
            assert await text_peer.ask(requests, len(replies)) == replies
            insert = {"inserts": [{"queue": "/team/a", "value": "x" * 500_000}]}
            await http_peer.send(request("POST", "/v1/modify", [TOKEN], document=insert) * 2)
            assert [(await http_peer.answer()).status for _ in range(2)] == [200, 200]

    runner.run(scenario())


@pytest.mark.parametrize("first", [b"1 ping\n", b"1 auth rq_team\n"])
def test_gate_passes_on_end_of_stream_after_the_requests(
    runner: asyncio.Runner, tmp_path: Path, first: bytes
) -> None:
    async def scenario() -> None:
        async with text_node.serving(tokens=Tokens(tmp_path, team=["all:*"]).store) as node:
            reader, writer = await asyncio.open_connection(*node.server.address)
            writer.write(first + b"2 ping\n" * 2_000)
            writer.write_eof()
            assert (await reader.read()).endswith(b"2 pong\n" * 2_000)
            writer.close()

    runner.run(scenario())


@pytest.mark.asyncio
async def test_gate_forgets_connection_that_is_reset_while_it_waits(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Seen with uvloop 0.24: after a reset, ``resume_reading`` raises although ``is_closing`` returns False."""
    transport, protocol = Mock(), Mock()
    transport.get_extra_info.return_value = None
    transport.is_closing.return_value = False
    transport.resume_reading.side_effect = RuntimeError("the handler is closed")
    gate = Gate(AnonymousBudget(), protocol)
    gate.connection_made(transport)
    gate.buffer_updated(1)
    await asyncio.sleep(0)
    assert transport.resume_reading.called
    assert not caplog.records
    assert not protocol.data_received.called


@pytest.mark.asyncio
async def test_gate_aborts_connection_whose_handshake_is_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Seen with uvloop 0.24: if the handshake has just ended, a cancelled ``start_tls`` leaves the socket open."""
    start_tls = Mock(side_effect=asyncio.CancelledError)
    monkeypatch.setattr(asyncio.get_running_loop(), "start_tls", start_tls)
    transport, gate = Mock(), Gate(AnonymousBudget(), None)
    transport.get_extra_info.return_value = None
    transport.is_closing.return_value = False
    gate.connection_made(transport)
    with pytest.raises(asyncio.CancelledError):
        await gate.start_tls(Mock(), Mock())
    assert transport.abort.called
