"""The text channel against nodes that hang up, stay silent, talk nonsense, or answer in any order."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable

import pytest
import pytest_asyncio
import uvloop
from tests.support.client.scripted_node import (
    Call,
    HangUp,
    ScriptedNode,
    reply_fail,
    reply_ok,
    scripted,
    well_behaved,
)

import raftq
from free_ports import free_address
from raftq.transport.text import TextChannel
from raftq.transport.urls import parse_urls

TIMEOUT_S = 20.0
BODY = b'{"n":1}'


@pytest_asyncio.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    async with scripted() as node:
        yield node


class Wire:
    """What lies between a channel and its socket."""

    def __init__(self) -> None:
        self.writes: list[bytes] = []
        self.protocols: list[asyncio.Protocol] = []

    def spy_on(self, protocol: asyncio.Protocol) -> asyncio.Protocol:
        made = protocol.connection_made
        protocol.connection_made = lambda transport: made(SpyTransport(transport, self.writes))
        self.protocols.append(protocol)
        return protocol


class SpyTransport:
    """A transport that remembers what is written."""

    def __init__(self, transport: asyncio.Transport, writes: list[bytes]) -> None:
        self.transport, self.writes = transport, writes

    def write(self, data: bytes) -> None:
        self.writes.append(data)
        self.transport.write(data)

    def __getattr__(self, name: str) -> object:
        return getattr(self.transport, name)


@pytest_asyncio.fixture
async def wire(monkeypatch: pytest.MonkeyPatch) -> Wire:
    wire = Wire()
    loop = asyncio.get_running_loop()
    connect = loop.create_connection

    async def spied(factory, *args, **options):
        return await connect(lambda: wire.spy_on(factory()), *args, **options)

    monkeypatch.setattr(loop, "create_connection", spied)
    return wire


@pytest_asyncio.fixture
async def endless_connecting(monkeypatch: pytest.MonkeyPatch) -> None:
    async def never(*_args, **_options):
        await asyncio.Event().wait()

    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", never)


@pytest_asyncio.fixture
async def pass_s(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Lets seconds pass at once, for all timers of the event loop."""
    loop = asyncio.get_running_loop()
    now, passed = loop.time, list[float]()
    monkeypatch.setattr(loop, "time", lambda: now() + sum(passed))
    return passed.append


@pytest_asyncio.fixture
async def channel(node: ScriptedNode) -> AsyncIterator[TextChannel]:
    channel = TextChannel(*parse_urls(node.url))
    yield channel
    await channel.close()


async def lost(call: object) -> raftq.ConnectionLost:
    with pytest.raises(raftq.ConnectionLost) as raised:
        await call
    return raised.value


def hang_up(_: Call) -> bytes:
    raise HangUp


@pytest.mark.asyncio
async def test_text_channel_returns_response(channel, node):
    assert await channel.send("time", b"{}", TIMEOUT_S) == (0, b'{"now": 7}')
    assert [(call.verb, call.body) for call in node.calls] == [("time", b"{}")]


@pytest.mark.asyncio
async def test_text_channel_multiplexes_calls_on_one_connection(channel, node):
    answers = await asyncio.gather(*(channel.send("time", b"{}", TIMEOUT_S) for _ in range(100)))
    assert (len(answers), node.connections) == (100, 1)
    assert len({call.rid for call in node.calls}) == 100


@pytest.mark.asyncio
async def test_text_channel_coalesces_calls_into_one_write(wire, channel):
    await channel.send("time", b"{}", TIMEOUT_S)
    wire.writes.clear()
    await asyncio.gather(*(channel.send("time", b"{}", TIMEOUT_S) for _ in range(10)))
    assert [write.count(b" call ") for write in wire.writes] == [10]


@pytest.mark.asyncio
async def test_text_channel_matches_out_of_order_responses(channel, node):
    held: list[Call] = []

    def backwards(call: Call) -> bytes | None:
        held.append(call)
        if len(held) < 3:
            return None
        return b"".join(reply_ok(call, call.document) for call in reversed(held))

    node.script = backwards
    answers = await asyncio.gather(
        *(channel.send("time", b'{"n": %d}' % n, TIMEOUT_S) for n in range(3))
    )
    assert [answer[1] for answer in answers] == [b'{"n": %d}' % n for n in range(3)]


@pytest.mark.asyncio
async def test_text_channel_raises_error_of_fail_response(channel, node):
    node.script = lambda call: reply_fail(call, "task_not_found", detail="no such task", index=4)
    with pytest.raises(raftq.NotFound, match="no such task") as raised:
        await channel.send("task", BODY, TIMEOUT_S)
    assert raised.value.index == 4


@pytest.mark.asyncio
async def test_text_channel_keeps_error_code_of_unreadable_problem(channel, node):
    node.script = lambda call: b"%d fail too_busy 2 {]\n" % call.rid
    with pytest.raises(raftq.Overloaded):
        await channel.send("time", b"{}", TIMEOUT_S)
    node.script = lambda call: b"%d fail full_moon 0 \n" % call.rid
    with pytest.raises(raftq.InternalError):
        await channel.send("time", b"{}", TIMEOUT_S)


@pytest.mark.parametrize("words", [b"error no such verb", b"pong"])
@pytest.mark.asyncio
async def test_text_channel_raises_protocol_error_on_unexpected_response_kind(channel, node, words):
    node.script = lambda call: b"%d %b\n" % (call.rid, words)
    with pytest.raises(raftq.ProtocolError):
        await channel.send("time", b"{}", TIMEOUT_S)


# --- connections that end ------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_text_channel_treats_closed_port_as_not_done():
    channel = TextChannel(*parse_urls(f"raftq://{free_address()}"))
    assert not (await lost(channel.send("time", b"{}", TIMEOUT_S))).maybe_applied


@pytest.mark.asyncio
async def test_text_channel_treats_disconnect_after_request_as_maybe_applied(channel, node):
    node.script = hang_up
    assert (await lost(channel.send("time", b"{}", TIMEOUT_S))).maybe_applied


@pytest.mark.asyncio
async def test_text_channel_treats_disconnect_mid_response_as_maybe_applied(channel, node):
    def half(call: Call) -> bytes:
        raise HangUp(reply_ok(call, {"now": 7})[:-5])

    node.script = half
    assert (await lost(channel.send("time", b"{}", TIMEOUT_S))).maybe_applied


@pytest.mark.asyncio
async def test_text_channel_fails_in_flight_calls_and_reconnects(channel, node):
    node.script = lambda call: None
    calls = [asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S)) for _ in range(3)]
    while len(node.calls) < 3:
        await asyncio.sleep(0)
    node.hang_up()
    for call in calls:
        assert (await lost(call)).maybe_applied
    node.script = well_behaved
    await channel.send("time", b"{}", TIMEOUT_S)
    assert node.connections == 2


@pytest.mark.asyncio
async def test_text_channel_treats_unwritten_call_as_not_done(wire, channel):
    await channel.send("time", b"{}", TIMEOUT_S)
    call = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await asyncio.sleep(0)  # the request waits for the end of this turn
    wire.protocols[0].connection_lost(None)
    assert not (await lost(call)).maybe_applied


@pytest.mark.asyncio
async def test_text_channel_reports_nodes_closing_error(channel, node):
    node.script = lambda call: b"- error too many connections\n"
    call = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await node.called.wait()
    await asyncio.sleep(0)
    node.script = hang_up
    second = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    assert "too many connections" in str(await lost(call))
    await lost(second)


@pytest.mark.asyncio
async def test_text_channel_raises_protocol_error_on_initial_garbage(channel, node):
    node.script = lambda call: b"220 mail.example.org ESMTP\r\n"
    with pytest.raises(raftq.ProtocolError, match="not a reply"):
        await channel.send("time", b"{}", TIMEOUT_S)


@pytest.mark.parametrize(
    ("words", "maybe_applied"),
    [
        (b"220 mail.example.org ESMTP\r\n", False),
        (b"SSH-2.0-OpenSSH_9.2\r\n", False),
        (b"1 ok 2 {}\nnonsense\n", True),
        (b"1 ok 2 {}x", True),
    ],
)
@pytest.mark.asyncio
async def test_text_channel_treats_node_like_garbage_as_maybe_applied(
    channel, node, words, maybe_applied
):
    node.script = lambda call: words
    with pytest.raises(raftq.ProtocolError) as refused:
        await channel.send("time", b"{}", TIMEOUT_S)
    assert refused.value.maybe_applied is maybe_applied


@pytest.mark.asyncio
async def test_text_channel_recognizes_http_port(channel, node):
    node.script = lambda call: b"HTTP/1.1 400 Bad Request\r\n\r\n"
    with pytest.raises(raftq.ProtocolError, match="speaks HTTP, not the text protocol"):
        await channel.send("time", b"{}", TIMEOUT_S)


@pytest.mark.asyncio
async def test_text_channel_treats_later_garbage_as_maybe_applied(channel, node):
    await channel.send("time", b"{}", TIMEOUT_S)
    node.script = lambda call: b"\x00\x01garbage\n"
    assert (await lost(channel.send("time", b"{}", TIMEOUT_S))).maybe_applied


@pytest.mark.asyncio
async def test_text_channel_ignores_unsolicited_response(channel, node):
    node.script = lambda call: b"999999 ok 2 {}\n" + well_behaved(call)
    assert (await channel.send("time", b"{}", TIMEOUT_S))[1] == b'{"now": 7}'


@pytest.mark.asyncio
async def test_text_channel_parses_response_byte_by_byte(channel, node):
    node.script = lambda call: None
    call = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await node.called.wait()
    for byte in reply_ok(node.calls[0], {"now": 8}):
        node.say(bytes([byte]))
        await asyncio.sleep(0)
    assert (await call)[1] == b'{"now": 8}'


# --- time ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_text_channel_timeout_fails_only_that_call(channel, node, pass_s):
    held: list[Call] = []
    node.script = lambda call: held.append(call) if call.verb == "claim" else well_behaved(call)
    late = asyncio.create_task(channel.send("claim", b"{}", 3_600.0))
    await node.called.wait()
    await channel.send("time", b"{}", TIMEOUT_S)  # the node goes on talking meanwhile
    pass_s(3_600.0)
    error = await lost(late)
    assert error.maybe_applied
    assert "no response in time" in str(error)
    assert isinstance(error.__cause__, TimeoutError)
    node.say(reply_ok(held[0], {"tasks": []}))  # too late, and no harm
    await channel.send("time", b"{}", TIMEOUT_S)
    assert node.connections == 1


@pytest.mark.asyncio
async def test_text_channel_disconnects_from_silent_node(channel, node):
    node.script = lambda call: None
    patient = asyncio.create_task(channel.send("claim", b"{}", TIMEOUT_S))
    await node.called.wait()
    await lost(channel.send("time", b"{}", 0.05))
    assert "silent" in str(await lost(patient))
    node.script = well_behaved
    await channel.send("time", b"{}", TIMEOUT_S)
    assert node.connections == 2


@pytest.mark.asyncio
async def test_text_channel_fails_all_calls_timing_out_on_silent_node(channel, node):
    mishaps: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, mishap: mishaps.append(mishap))
    node.script = lambda call: None
    await asyncio.gather(*[lost(channel.send("time", b"{}", 0.05)) for _ in range(3)])
    assert mishaps == []


@pytest.mark.asyncio
async def test_text_channel_drops_node_that_ignores_pings_before_call_timeout(node):
    node.script, node.pongs = lambda call: None, False
    channel = TextChannel(*parse_urls(node.url), quiet_s=0.02, pong_s=0.04)
    error = await lost(channel.send("claim", b"{}", 3600.0))
    assert error.maybe_applied
    assert "silent" in str(error)
    await node.pinged(1)
    assert node.pings == 1
    await channel.close()


@pytest.mark.asyncio
async def test_text_channel_waits_for_node_that_responds_to_pings(node):
    held: list[Call] = []
    node.script = held.append
    channel = TextChannel(*parse_urls(node.url), quiet_s=0.01, pong_s=0.6)
    waiting = asyncio.create_task(channel.send("claim", BODY, 3600.0))
    async with asyncio.timeout(TIMEOUT_S):
        await node.pinged(3)
    node.say(reply_ok(held[0], {"tasks": []}))
    await waiting
    assert node.connections == 1
    await channel.close()


@pytest.mark.asyncio
@pytest.mark.usefixtures("endless_connecting")
async def test_text_channel_enforces_connect_timeout():
    channel = TextChannel(*parse_urls("raftq://127.0.0.1:9"), connect_s=0.01)
    assert not (await lost(channel.send("time", b"{}", TIMEOUT_S))).maybe_applied


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_text_channel_falls_back_to_other_address_of_name(
    node: ScriptedNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    look_up, connect = socket.getaddrinfo, loop.sock_connect
    port = parse_urls(node.url)[0].port

    def both(_host: str, *args: object, **options: object) -> list[object]:
        return [
            *look_up("127.0.0.77", *args, **options),
            *look_up("127.0.0.1", *args, **options),
        ]

    async def silent_at_77(sock: object, address: tuple[str, int]) -> None:
        if address[0] == "127.0.0.77":
            await asyncio.Event().wait()
        await connect(sock, address)

    monkeypatch.setattr(socket, "getaddrinfo", both)
    monkeypatch.setattr(loop, "sock_connect", silent_at_77)
    channel = TextChannel(*parse_urls(f"raftq://queue.test:{port}"))
    assert await channel.send("time", BODY, TIMEOUT_S)
    await channel.close()


@pytest.mark.asyncio
@pytest.mark.usefixtures("endless_connecting")
async def test_text_channel_call_timeout_bounds_connect():
    channel = TextChannel(*parse_urls("raftq://127.0.0.1:9"), connect_s=60.0)
    assert not (await lost(channel.send("time", b"{}", 0.01))).maybe_applied
    await channel.close()


# --- cancelling, pressure, closing ---------------------------------------------------------------


@pytest.mark.asyncio
async def test_text_channel_cancel_keeps_connection_and_other_calls(channel, node):
    node.script = lambda call: None if call.verb == "claim" else well_behaved(call)
    gone = asyncio.create_task(channel.send("claim", b"{}", TIMEOUT_S))
    await node.called.wait()
    gone.cancel()
    await asyncio.wait({gone})
    node.say(reply_ok(node.calls[0], {"tasks": []}))
    assert (await channel.send("time", b"{}", TIMEOUT_S))[1] == b'{"now": 7}'
    assert node.connections == 1


@pytest.mark.asyncio
async def test_text_channel_cancel_of_connecting_call_keeps_other_calls(channel, node):
    first = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    second = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await asyncio.sleep(0)
    first.cancel()
    assert (await second)[1] == b'{"now": 7}'
    assert first.cancelled()
    assert node.connections == 1


@pytest.mark.asyncio
async def test_text_channel_waits_on_write_backpressure(wire, channel, node):
    await channel.send("time", b"{}", TIMEOUT_S)
    wire.protocols[0].pause_writing()
    waiting = [asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S)) for _ in range(3)]
    waiting[0].cancel()
    await some_turns()
    assert len(node.calls) == 1
    wire.protocols[0].resume_writing()
    assert [answer[1] for answer in await asyncio.gather(*waiting[1:])] == [b'{"now": 7}'] * 2
    wire.protocols[0].pause_writing()
    assert not (await lost(channel.send("time", b"{}", 0.01))).maybe_applied


async def some_turns() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_text_channel_close_fails_in_flight_and_later_calls(channel, node):
    node.script = lambda call: None
    call = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await node.called.wait()
    await channel.close()
    await channel.close()
    await lost(call)
    with pytest.raises(raftq.MisuseError):
        await channel.send("time", b"{}", TIMEOUT_S)


@pytest.mark.asyncio
@pytest.mark.usefixtures("endless_connecting")
async def test_text_channel_close_while_connecting_fails_call():
    channel = TextChannel(*parse_urls("raftq://127.0.0.1:9"))
    call = asyncio.create_task(channel.send("time", b"{}", TIMEOUT_S))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    await channel.close()
    with pytest.raises(raftq.MisuseError):
        await call


@pytest.mark.asyncio
async def test_text_channel_close_racing_connect_leaks_no_socket(node, monkeypatch):
    """``create_connection(happy_eyeballs_delay=…)`` leaks a socket (CPython 3.8 to 3.13, ``asyncio/staggered.py``).

    The race has a winner by then, and the cancelled caller never learns of it. Of 400 connections to this machine that
    were cancelled in one of their first twelve turns, 231 left a socket to the garbage collector.
    """
    loop = asyncio.get_running_loop()
    connect = loop.sock_connect
    channel = TextChannel(*parse_urls(node.url))
    opened, closing = [], []

    async def connect_and_close(sock: socket.socket, address: object) -> None:
        opened.append(sock)
        await connect(sock, address)
        closing.append(asyncio.ensure_future(channel.close()))

    monkeypatch.setattr(loop, "sock_connect", connect_and_close)
    with pytest.raises(raftq.MisuseError):
        await channel.send("time", b"{}", TIMEOUT_S)
    await closing[0]
    assert [sock.fileno() for sock in opened] == [-1]


def test_text_channel_works_on_uvloop():
    async def main() -> int:
        async with scripted() as node:
            channel = TextChannel(*parse_urls(node.url))
            await asyncio.gather(*(channel.send("time", b"{}", TIMEOUT_S) for _ in range(50)))
            node.hang_up()
            await channel.close()
            return len(node.calls)

    assert uvloop.run(main()) == 50
