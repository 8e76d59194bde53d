"""Calls of a synchronous client that wait in the caller's event loop, as ``aenqueue`` does."""

import asyncio
import gc
import os
import weakref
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
from raftq.client import loop_clients
from raftq.client.sync_client import Bridge, bridge_of
from raftq.testing.clock import settle
from raftq.transport import text

pytestmark = [pytest.mark.asyncio, pytest.mark.real_time]


@pytest_asyncio.fixture
async def node() -> AsyncIterator[ScriptedNode]:
    async with scripted() as node:
        yield node


@pytest_asyncio.fixture
async def client(node, monkeypatch) -> AsyncIterator[raftq.Client]:
    """A client after the one call of each loop that uses the background thread."""
    monkeypatch.setattr(loop_clients, "FIRST_CALLS", 1)
    client = raftq.Client(node.url, timeout=30)
    await put(client)
    yield client
    await asyncio.to_thread(client.close)


def put(client: raftq.Client) -> Awaitable[raftq.Task]:
    return bridge_of(client).acall(lambda client: client.put("q"))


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
    monkeypatch.delattr(Bridge, "_submit")
    await job.aenqueue()
    await job.aenqueue()
    assert (node.connections, len(node.calls)) == (2, 3)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
async def test_acall_does_not_connect_for_short_lived_loops(node, client, run):
    def use() -> None:
        for _ in range(2):
            run(put(client))
            client.put("q")

    await asyncio.to_thread(use)
    assert (node.connections, len(node.calls)) == (2, 5)


async def test_acall_updates_last_index(node, client):
    node.script = lambda call: reply_ok(call, {"tasks": [], "index": 41})
    await bridge_of(client).acall(lambda client: client.tasks("q"))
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


async def test_acall_after_cancelled_call_keeps_connection(node, client):
    call = await start_unanswered(node, client)
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await put(client)
    assert (node.connections, len(node.calls)) == (2, 3)


async def test_acall_in_flight_at_close_raises_outcome_unknown(node, client):
    call = await start_unanswered(node, client)
    await asyncio.to_thread(client.close)
    node.hang_up()
    with pytest.raises(raftq.OutcomeUnknown):
        await call
    with pytest.raises(raftq.MisuseError, match="closed"):
        await put(client)


async def test_acall_outlasts_loop_that_was_blocked_past_timeout(node, client, monkeypatch):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(text, "QUIET_S", 30.0)
    for _ in range(2):
        call = await start_unanswered(node, client)
        monkeypatch.setattr(loop, "time", lambda time=loop.time: time() + 100)
        await settle()  # timers fire before the reply is read
        node.say(well_behaved(node.calls[-1]))
        await call
    assert len(node.calls) == 3  # none was retried


async def test_acall_connects_without_default_executor_of_loop(client, monkeypatch):
    loop = asyncio.get_running_loop()
    with monkeypatch.context() as patched:
        patched.setattr(loop, "_default_executor", object())
        await put(client)


async def own_client(client: raftq.Client) -> raftq.AsyncClient:
    """Return the connected client of the running loop."""
    await put(client)
    await put(client)
    return await bridge_of(client).acall(lambda own: asyncio.sleep(0, own))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
async def test_acall_closes_client_with_its_loop(client, run):
    own = await asyncio.to_thread(run, own_client(client))
    assert own.claimant == client.claimant
    with pytest.raises(raftq.MisuseError, match="closed"):
        await own.time()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
async def test_acall_frees_client_of_loop_that_was_closed_without_shutdown(client):
    loop = asyncio.new_event_loop()
    # The thread returns only a weak reference, because it may still hold its result after the await.
    own = await asyncio.to_thread(lambda: weakref.ref(loop.run_until_complete(own_client(client))))
    loop.close()
    await put(client)
    gc.collect()
    assert own() is None


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
async def test_acall_frees_loop_that_was_dropped_without_close(client):
    def use() -> list[weakref.ref[object]]:
        loop = asyncio.new_event_loop()
        return [weakref.ref(loop), weakref.ref(loop.run_until_complete(own_client(client)))]

    references = await asyncio.to_thread(use)
    for _ in range(2):  # the finalizers run in the first round
        gc.collect()
    assert [reference() for reference in references] == [None, None]


@pytest.mark.slow
async def test_acall_closes_own_client_of_client_that_was_dropped(node, monkeypatch):
    monkeypatch.setattr(loop_clients, "FIRST_CALLS", 0)
    own = await own_client(raftq.Client(node.url))
    gc.collect()
    await settle()
    with pytest.raises(raftq.MisuseError, match="closed"):
        await own.time()


async def test_acall_keeps_url_after_environment_has_changed(node, monkeypatch):
    monkeypatch.setattr(loop_clients, "FIRST_CALLS", 0)
    monkeypatch.setenv("RAFTQ_URL", node.url)
    with raftq.Client() as client:
        monkeypatch.setenv("RAFTQ_URL", "invalid")
        await put(client)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_acall_in_forked_child_leaves_connection_of_parent_alone(node, client):
    def fork() -> None:
        with asyncio.Runner() as runner:
            runner.run(own_client(client))
            if not (pid := os.fork()):
                try:
                    asyncio.run(own_client(client))
                finally:
                    os._exit(0)
            os.waitpid(pid, 0)
            runner.run(put(client))

    await asyncio.to_thread(fork)
    keys = {call.document["idempotency_key"] for call in node.calls}
    assert (node.connections, len(keys)) == (4, 6)


@pytest.mark.parametrize("iterations", range(1, 5))
async def test_acall_works_after_application_has_cancelled_all_tasks(client, iterations):
    async def shut_down() -> None:
        await put(client)
        call = asyncio.ensure_future(put(client))
        for _ in range(iterations):
            await asyncio.sleep(0)
        tasks = {call, *asyncio.all_tasks()} - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        assert (await put(client)).queue == "q"

    await asyncio.to_thread(asyncio.run, shut_down())
