"""Calls that a thread makes itself over a connection of its own, and what brings them back to the event loop."""

import asyncio
import errno
import os
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Callable

import pytest
import pytest_asyncio
from tests.support.client.scripted_node import (
    Call,
    HangUp,
    ScriptedNode,
    reply_fail,
    reply_ok,
    scripted,
    well_behaved,
)
from tests.support.thread_shortage import no_new_threads

import raftq
from raftq.client.calls import BATCH_KEYS
from raftq.transport import blocking_connection, failover, text
from raftq.transport.blocking_connection import MAX_BODY_BYTES, BlockingConnections
from raftq.transport.urls import parse_urls
from raftq.wire.text import Reply

pytestmark = pytest.mark.real_time

TIMEOUT_S = 30.0


@pytest_asyncio.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    async with scripted() as node:
        yield node


async def with_client(node: ScriptedNode, use: Callable[[raftq.Client], object]) -> object:
    """Use a client in a thread without an event loop, after its first call, which connects."""

    def run() -> object:
        with raftq.Client(node.url, timeout=TIMEOUT_S) as client:
            client.time()
            return use(client)

    return await asyncio.to_thread(run)


def answer_second(node: ScriptedNode, answer: Callable[[Call], bytes | None]) -> None:
    """Answer the second call in this way. The first one connects, and the event loop makes it."""
    node.script = lambda call: answer(call) if len(node.calls) == 2 else well_behaved(call)


@pytest.mark.asyncio
async def test_blocking_calls_reuse_connection(node):
    await with_client(node, lambda client: [client.time() for _ in range(3)])
    assert (node.connections, len(node.calls)) == (2, 4)  # the first one is the event loop's


@pytest.mark.parametrize(("max_calls", "connections"), [(2, 3), (1, 2)])
@pytest.mark.asyncio
async def test_blocking_calls_use_connection_per_thread_up_to_limit(
    node, monkeypatch, max_calls, connections
):
    monkeypatch.setattr(blocking_connection, "MAX_CONNECTIONS", max_calls)
    with raftq.Client(node.url, timeout=TIMEOUT_S) as client:
        await asyncio.to_thread(client.time)
        waiting: list[Call] = []
        others: list[asyncio.Task[int]] = []

        def let_the_first_wait_for_the_second(call: Call) -> bytes | None:
            waiting.append(call)
            if len(waiting) == 1:
                others.append(asyncio.create_task(asyncio.to_thread(client.time)))
                return None
            node._writers[1].write(reply_ok(waiting[0], {"now": 1}))
            return reply_ok(call, {"now": 2})

        node.script = let_the_first_wait_for_the_second
        assert await asyncio.to_thread(client.time) == 1
        assert await others[0] == 2
        await asyncio.to_thread(client.close)
    assert node.connections == connections


@pytest.mark.asyncio
async def test_blocking_call_raises_rejection_without_retry(node):
    answer_second(node, lambda call: reply_fail(call, "task_not_found"))
    with pytest.raises(raftq.NotFound):
        await with_client(node, lambda client: client.task("t1"))
    assert len(node.calls) == 2


@pytest.mark.asyncio
async def test_blocking_call_retries_with_same_key_after_disconnect(node):
    def hang_up(_: Call) -> bytes:
        raise HangUp

    answer_second(node, hang_up)
    await with_client(node, lambda client: client.put("q", 1))
    first, second = (call.document["idempotency_key"] for call in node.calls[1:])
    assert first == second


@pytest.mark.asyncio
async def test_blocking_call_retries_with_new_token_when_unauthenticated(node):
    answer_second(node, lambda call: reply_fail(call, "unauthenticated"))
    assert await with_client(node, lambda client: client.time()) == 7


@pytest.mark.asyncio
async def test_blocking_call_leaves_large_request_to_event_loop(node):
    await with_client(node, lambda client: client.put("q", "x" * MAX_BODY_BYTES))
    assert node.connections == 1


@pytest.mark.asyncio
async def test_blocking_call_leaves_polling_to_event_loop(node):
    queue = {
        "name": "q", "tasks": 1, "ready": 1, "claimed": 0, "delayed": 0, "max_claims": 0,
        "oldest_ready_at": 1, "order": "random", "paused": False,
    }  # fmt: skip
    answers = iter([{"now": 7}, {"queues": [queue]}, {"queues": []}])
    node.script = lambda call: reply_ok(call, next(answers))
    assert await with_client(node, lambda client: client.wait_empty("q"))


@pytest.mark.parametrize(("pause_s", "connections"), [(60.0, 2), (0.0, 4)])
@pytest.mark.asyncio
async def test_blocking_calls_fall_back_to_shared_connection_if_connect_fails(
    node, monkeypatch, pause_s, connections
):
    monkeypatch.setattr(blocking_connection, "CONNECT_S", 0.01)
    monkeypatch.setattr(blocking_connection, "PAUSE_S", pause_s)
    node.pongs = False
    await with_client(node, lambda client: [client.time() for _ in range(3)])
    assert (node.connections, len(node.calls)) == (connections, 4)


@pytest.mark.asyncio
@pytest.mark.slow
async def test_blocking_calls_forget_completed_keys(node):
    def put_many_times(client: raftq.Client) -> None:
        for _ in range(BATCH_KEYS):
            client.put("q")
        while all(call.verb != "forget" for call in node.calls):
            client.time()

    await with_client(node, put_many_times)
    used = [call.document["idempotency_key"] for call in node.calls if call.verb == "modify"]
    assert [call.document["keys"] for call in node.calls if call.verb == "forget"] == [used]


async def close_during(
    node: ScriptedNode, use: Callable[[raftq.Client], object]
) -> tuple[raftq.Client, asyncio.Task[object]]:
    """Close a client while another thread waits for the answer to a call."""
    client = raftq.Client(node.url, timeout=TIMEOUT_S)
    await asyncio.to_thread(client.time)
    node.called.clear()
    node.script = lambda call: None
    call = asyncio.create_task(asyncio.to_thread(use, client))
    await node.called.wait()
    await asyncio.to_thread(client.close)
    return client, call


@pytest.mark.asyncio
async def test_blocking_call_in_flight_completes_after_close(node):
    client, call = await close_during(node, lambda client: client.time())
    node.say(reply_ok(node.calls[-1], {"now": 8}))
    assert await call == 8
    with pytest.raises(raftq.MisuseError, match="closed"):
        client.time()


@pytest.mark.asyncio
async def test_blocking_wait_ends_on_close(node):
    _, waiting = await close_during(node, lambda client: client.task("t1", wait=20))
    with pytest.raises(raftq.MisuseError, match="closed"):
        await waiting


@pytest.mark.asyncio
async def test_blocking_write_in_flight_at_close_raises_outcome_unknown(node):
    _, call = await close_during(node, lambda client: client.put("q"))
    node.hang_up()
    with pytest.raises(raftq.OutcomeUnknown) as unknown:
        await call
    assert unknown.value.idempotency_key == node.calls[-1].document["idempotency_key"]


@pytest.mark.asyncio
async def test_blocking_calls_fall_back_without_file_descriptors(node, monkeypatch):
    def refuse(*_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    def use(client: raftq.Client) -> int:
        with monkeypatch.context() as patched:
            patched.setattr(blocking_connection.socket, "socket", refuse)
            return client.time()

    assert await with_client(node, use) == 7


@pytest.mark.asyncio
async def test_blocking_call_passes_remaining_timeout_to_event_loop(monkeypatch):
    asked: list[float] = []

    class Connection:
        blocking = write_pause = None
        is_closed = False

        async def request(self, _verb: str, _body: bytes, timeout_s: float) -> Reply:
            asked.append(timeout_s)
            return Reply(1, "ok", "", b"{}")

    (address,) = parse_urls("raftq://127.0.0.1:1")
    channel = text.TextChannel(address)
    channel._connection = Connection()
    monkeypatch.setattr(text, "monotonic", iter([100.0, 104.0]).__next__)
    call = channel.send("time", b"{}", 10.0)
    await asyncio.to_thread(call.send, None)
    await asyncio.create_task(call)
    assert asked == [6.0]


def test_call_timeouts_are_immune_to_time_freezing_libraries():
    for module in (text, failover, blocking_connection):
        assert time.monotonic not in vars(module).values()  # it looks for this function


# --- the connection ------------------------------------------------------------------------------


async def ask(node: ScriptedNode, quiet_s: float, pong_s: float, timeout_s: float) -> bytes:
    """Make a call in a thread. The node answers no call by itself."""
    node.script = lambda call: None

    def run() -> bytes:
        host, _, port = node.url.removeprefix("raftq://").partition(":")
        with socket.create_connection((host, int(port))) as connected:
            connections = BlockingConnections("n1", connected, "", TIMEOUT_S, TIMEOUT_S)
        try:
            # The short timeouts apply only after the handshake, which a busy machine delays.
            connection = connections._slots[-1] = connections._connect(TIMEOUT_S)
            assert connection is not None
            connection._quiet_s, connection._pong_s = quiet_s, pong_s
            reply = connections.request("time", b"{}", timeout_s)
            assert reply is not None
            return reply.body
        finally:
            connections.close()

    return await asyncio.to_thread(run)


@pytest.mark.asyncio
async def test_blocking_connection_drops_node_that_ignores_pings(node):
    asking = asyncio.create_task(ask(node, 0.01, 0.02, TIMEOUT_S))
    await node.pinged(1)  # as it connects
    node.pongs = False
    with pytest.raises(raftq.ConnectionLost) as lost:
        await asking
    assert lost.value.maybe_applied


@pytest.mark.asyncio
async def test_blocking_connection_waits_for_node_that_responds_to_pings(node):
    asking = asyncio.create_task(ask(node, 0.01, TIMEOUT_S, TIMEOUT_S))
    await node.pinged(4)
    node.say(reply_ok(node.calls[0], {"now": 7}))
    assert await asking == b'{"now": 7}'


@pytest.mark.asyncio
async def test_blocking_connection_enforces_call_timeout(node):
    with pytest.raises(raftq.ConnectionLost, match="timed out"):
        await ask(node, 0.01, TIMEOUT_S, 0.05)


# --- programs ------------------------------------------------------------------------------------


async def run_program(node: ScriptedNode, program: str) -> str:
    """Run a program that must not complain, such as of a socket that it left open."""
    # Python 3.12 warns of a fork with threads.
    quiet = ("-W", "error", "-W", "ignore:This process:DeprecationWarning")
    process = await asyncio.create_subprocess_exec(
        sys.executable, *quiet, "-c", program, node.url,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    return output.decode()


@pytest.mark.parametrize("error", ["KeyboardInterrupt", "TimeoutError", "ConnectionError"])
@pytest.mark.asyncio
@pytest.mark.slow
async def test_blocking_call_interrupted_by_signal_does_not_desync_next(node, error):
    def interrupt(call: Call) -> bytes:
        os.kill(call.document["inserts"][0]["value"], signal.SIGALRM)
        return b""

    answer_second(node, interrupt)
    program = f"""
import os, signal, sys, raftq
def end(*_):
    raise {error}("of the program")
signal.signal(signal.SIGALRM, end)
with raftq.Client(sys.argv[1]) as client:
    client.time()
    try:
        client.put("q", os.getpid())
    except {error} as error:
        print(error, client.time())
"""
    assert await run_program(node, program) == "of the program 7\n"


@pytest.mark.asyncio
@pytest.mark.slow
async def test_blocking_connections_are_not_shared_after_fork(node):
    program = """
import os, sys, raftq
client = raftq.Client(sys.argv[1])
client.time(), client.time()
pid = os.fork()
client.time(), client.time()
if pid:
    print(os.waitpid(pid, 0)[1])
"""
    assert await run_program(node, program) == "0\n"
    assert node.connections == 4


@pytest.mark.asyncio
async def test_client_is_unavailable_only_while_its_thread_cannot_start(node):
    def use() -> int:
        with raftq.Client(node.url, timeout=TIMEOUT_S) as client:
            with no_new_threads(), pytest.raises(raftq.Unavailable, match="can't start new thread"):
                client.put("q")
            assert node.calls == []
            return client.time()

    assert await asyncio.to_thread(use) == 7
