"""The server starts and stops without losing a reply, and isolates a misbehaving client."""

import asyncio
import gc
from collections.abc import Awaitable, Callable

import pytest
import uvloop
from tests.support.in_process.node import ANSWER_S
from tests.support.in_process.text_node import Node, serving
from tests.support.waiting import until

from raftq_cluster.core.queries import Queues
from raftq_cluster.servers.text.connection import Connection
from raftq_cluster.servers.text.limits import Timeouts
from raftq_cluster.servers.text.server import TextServer
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.limits import Limits

Scene = Callable[[], Awaitable[None]]
Loop = Callable[[], asyncio.AbstractEventLoop]
LONG_BATCH_S = 600.0  # a drain that ends because all is answered, not because its time is over

on_both_loops = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])


def play(scene: Scene, loop: Loop) -> None:
    async def in_time() -> None:
        async with asyncio.timeout(2 * ANSWER_S):
            await scene()

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(in_time())


@on_both_loops
def test_stop_completes_in_flight_requests_ends_waits_and_closes(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as peer, node.peer() as idle:
            await peer.send(b'1 call claim 32 {"queues":["z"],"wait_ms":60000}\n')
            await node.until_waiting()
            node.backend.is_holding = True
            await peer.send(b"2 enq q 1 x\n")
            await until(lambda: node.backend.held == 1)
            stopping = asyncio.create_task(node.server.stop(LONG_BATCH_S))
            assert await idle.end() == b""
            assert await peer.line() == b'1 ok 22 {"index":0,"tasks":[]}\n'
            assert not stopping.done()
            node.backend.release()
            assert await peer.end() == b"2 enqed q 1\n"
            idle.writer.close()
            peer.writer.close()
            await stopping

    play(scene, loop)


@pytest.mark.slow
@on_both_loops
def test_closed_connection_is_freed_without_gc(
    loop: Loop,
) -> None:
    def connections() -> int:
        return sum(type(item) is Connection for item in gc.get_objects())

    async def scene() -> None:
        async with serving() as node:
            async with node.peer() as peer, node.peer() as other:
                await peer.send(b'1 call claim 32 {"queues":["z"],"wait_ms":60000}\n')
                await node.until_waiting()
                assert await other.ask(b"2 ping\n", 7) == b"2 pong\n"
                assert connections() == 2
            await until(lambda: connections() == 0)

    gc.collect()
    gc.disable()
    try:
        play(scene, loop)
    finally:
        gc.enable()


@on_both_loops
def test_stop_aborts_requests_after_drain_timeout(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as peer:
            node.backend.is_holding = True
            await peer.send(b"2 enq q 1 x\n")
            await until(lambda: node.backend.held == 1)
            await node.server.stop(drain_s=0.01)
            assert await peer.end() == b""
            node.backend.release()

    play(scene, loop)


@on_both_loops
def test_text_server_tolerates_client_dying_mid_batch(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as other:
            node.backend.is_holding = True
            async with node.peer() as peer:
                await peer.send(b"".join(b"%d enq q 1 x\n" % rid for rid in range(1_000)))
                await until(lambda: node.backend.held == 1)
                peer.die()
            await until(lambda: node.server.served == 1)
            node.backend.release()
            assert await other.ask(b"1 deq q\n", 16) == b"1 deqed q 1 1 x\n"

    play(scene, loop)


@on_both_loops
def test_text_server_tolerates_replies_to_disconnected_client(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as other:
            node.backend.is_holding = True
            async with node.peer() as peer:
                await peer.send(b"".join(b"%d enq q 1 x\n" % rid for rid in range(1_000)))
                await until(lambda: node.backend.held == 1)
            node.backend.release()
            assert await other.ask(b"1 deq q\n", 16) == b"1 deqed q 1 1 x\n"
            await until(lambda: node.server.served == 1)

    play(scene, loop)


@on_both_loops
def test_text_server_applies_backpressure_and_serves_others(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as greedy, node.peer() as other:
            body = b"x" * 100_000
            await greedy.send(b"1 enq q %d %b\n" % (len(body), body))
            await greedy.line()
            greedy.reader._transport.pause_reading()  # the test acts as the peer's kernel
            cycle = b"2 deq q\n3 nack q 1\n"
            sent = asyncio.create_task(greedy.send(cycle * 20_000))  # 2 GB of replies
            await until_stalled(node)
            (stats,) = (await node.service.read(Queues((), ("q",), 1))).value
            assert 0 < stats.max_claims < 2_000
            assert await other.ask(b"1 ping\n", 7) == b"1 pong\n"
            sent.cancel()

    play(scene, loop)


async def until_stalled(node: Node) -> None:
    """Return once requests have been applied, and then none for several event loop iterations."""
    quiet_turns, before = 0, node.service.status().index
    index = before
    while quiet_turns < 200 or index == before:
        await asyncio.sleep(0)
        quiet_turns = quiet_turns + 1 if node.service.status().index == index else 0
        index = node.service.status().index


@on_both_loops
def test_text_server_responds_fully_after_half_close(loop: Loop) -> None:
    async def scene() -> None:
        async with serving() as node, node.peer() as peer:
            count = 3_000
            await peer.send(b"".join(b"%d enq q 1 x\n" % rid for rid in range(count)))
            await peer.half_close()
            assert len((await peer.end()).splitlines()) == count

    play(scene, loop)


@on_both_loops
def test_text_server_explains_rejected_connection(loop: Loop) -> None:
    async def scene() -> None:
        async with serving(limits=Limits(max_connections=1)) as node, node.peer():
            await until(lambda: node.server.served == 1)
            async with node.peer() as peer:
                await peer.send(b"1 ping\n")
                assert (await peer.end()).startswith(b"- error too_busy: too many connections")

    play(scene, loop)


@on_both_loops
def test_text_server_aborts_lingering_peer(loop: Loop) -> None:
    async def scene() -> None:
        timeouts = Timeouts(linger_s=0.0, sweep_s=0.01)
        async with serving(timeouts=timeouts) as node, node.peer() as peer:
            await peer.send(b"what?\n")
            await until(lambda: node.server.served == 0)

    play(scene, loop)


@pytest.mark.asyncio
async def test_start_raises_os_error_for_port_in_use() -> None:
    async with serving() as node:
        with pytest.raises(OSError, match="address already in use"):
            await TextServer(Authenticator(node.service), *node.server.address).start()


@pytest.mark.asyncio
async def test_stop_is_idempotent() -> None:
    async with serving() as node:
        await node.server.stop(LONG_BATCH_S)
        await node.server.stop(LONG_BATCH_S)
        assert node.server.served == 0
