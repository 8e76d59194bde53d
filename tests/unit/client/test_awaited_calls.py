"""Calls of a synchronous client that wait in the caller's event loop, as ``aenqueue`` does."""

import asyncio
import errno
import gc
import select
import socket
from collections.abc import AsyncIterator, Awaitable

import pytest
import pytest_asyncio
import uvloop
from tests.support.client.scripted_node import (
    Call,
    HangUp,
    ScriptedNode,
    reply_ok,
    scripted,
    well_behaved,
)

import raftq
from raftq.transport import blocking_connection

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    async with scripted() as node:
        yield node


@pytest_asyncio.fixture
async def client(node) -> AsyncIterator[raftq.Client]:
    """A client after its first call, which connects in the background thread."""
    client = raftq.Client(node.url, timeout=30)
    await put(client)
    yield client
    await asyncio.to_thread(client.close)


def put(client: raftq.Client) -> Awaitable[raftq.Task]:
    return client._acall(lambda client: client.put("q"))


async def start_unanswered(node: ScriptedNode, client: raftq.Client) -> asyncio.Future[raftq.Task]:
    """Start a call, and return when the node has it. The node answers only later calls."""
    node.called.clear()
    node.script = lambda call: None
    call = asyncio.ensure_future(put(client))
    await node.called.wait()
    node.script = well_behaved
    return call


async def test_aenqueue_does_not_use_background_thread(node, client, monkeypatch):
    job = raftq.App("/shop", client).job(name="nothing")(lambda: None)
    monkeypatch.delattr(raftq.Client, "_submit")
    await job.aenqueue()
    await job.aenqueue()
    assert (node.connections, len(node.calls)) == (2, 3)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
async def test_acall_shares_connection_among_event_loops_and_threads(node, client, run):
    def use() -> None:
        for _ in range(2):
            run(put(client))
            client.put("q")

    await asyncio.to_thread(use)
    assert (node.connections, len(node.calls)) == (2, 5)


async def test_acall_updates_last_index(node, client):
    node.script = lambda call: reply_ok(call, {"tasks": [], "index": 41})
    await client._acall(lambda client: client.tasks("q"))
    assert client.last_index == 41


async def test_acall_sends_concurrent_calls_over_shared_connection(node, client):
    first = await start_unanswered(node, client)
    await asyncio.gather(put(client), put(client))
    node.say(well_behaved(node.calls[1]))
    await first
    assert node.connections == 2


async def test_acall_retries_with_same_key_after_disconnect(node, client):
    def hang_up_once(_: Call) -> bytes:
        node.script = well_behaved
        raise HangUp

    node.script = hang_up_once
    await put(client)
    first, second = (call.document["idempotency_key"] for call in node.calls[1:])
    assert first == second


async def test_acall_falls_back_to_shared_connection_if_connect_fails(node, client, monkeypatch):
    class NeverConnected(socket.socket):
        def connect(self, _address) -> None:
            raise BlockingIOError(errno.EINPROGRESS, "Operation now in progress")

    monkeypatch.setattr(blocking_connection.socket, "socket", NeverConnected)
    await put(client)
    assert (node.connections, len(node.calls)) == (1, 2)


async def test_acall_after_cancelled_call_uses_new_connection(node, client):
    call = await start_unanswered(node, client)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await put(client)
    assert (node.connections, len(node.calls)) == (3, 3)


async def test_acall_in_flight_at_close_raises_outcome_unknown(node, client):
    call = await start_unanswered(node, client)
    await asyncio.to_thread(client.close)
    node.hang_up()
    with pytest.raises(raftq.OutcomeUnknown):
        await call
    with pytest.raises(raftq.MisuseError, match="closed"):
        await put(client)


async def test_acall_reads_reply_that_came_while_loop_was_blocked_past_timeout(
    node, client, monkeypatch
):
    await put(client)
    waits: list[tuple[int, asyncio.Future[None]]] = []
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "add_reader", lambda fd, _, woken: waits.append((fd, woken)))
    call = await start_unanswered(node, client)
    node.say(well_behaved(node.calls[2]))
    descriptor, woken = waits[-1]
    select.select([descriptor], [], [])
    monkeypatch.setattr(blocking_connection, "monotonic", lambda: float("inf"))
    woken.set_result(None)  # as the timer does
    assert (await call).queue == "q"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed <socket:ResourceWarning")
async def test_acall_abandoned_with_its_loop_leaves_client_usable(node, client):
    await put(client)
    node.script = lambda call: None

    def abandon() -> None:
        loop = asyncio.new_event_loop()
        loop.set_exception_handler(lambda *_: None)  # "Task was destroyed but it is pending"
        call = loop.create_task(put(client))
        loop.run_until_complete(asyncio.sleep(0))
        assert not call.done()
        loop.close()

    node.called.clear()
    await asyncio.to_thread(abandon)
    await node.called.wait()
    gc.collect()
    node.script = well_behaved
    await put(client)
    assert node.connections == 3
