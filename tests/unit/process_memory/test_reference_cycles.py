"""Failed requests and closed connections leave no reference cycle, not even in a library.

The tests run on uvloop, as a node does, because asyncio's own transports are in cycles.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

import pytest
import uvloop
from tests.support.in_process.http_node import JSON, Node, Peer, request, serving
from tests.support.reference_cycles import no_cyclic_garbage
from tests.support.virtual import peer_nodes

from free_ports import free_ports
from raftq_cluster.backends.raft.transport.api import PeerRequestError
from raftq_cluster.servers.http.limits import MAX_HEADER_BYTES
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.shards.scatter_gather import gather_responses

HEAD: Final = b"POST /v1/modify HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
CHUNKED: Final = HEAD + b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
HTTP2_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


async def let_tasks_end() -> None:
    """A task that is cancelled, and each task that waits for it, needs one iteration of the loop."""
    for _ in range(10):
        await asyncio.sleep(0)


async def malformed_chunk(peer: Peer) -> None:
    await peer.send(CHUNKED)
    assert (await peer.answer()).status == 100
    await peer.send(b"1\r\n{\r\nnonsense\r\n")
    assert (await peer.answer()).status == 400


async def unfinished_body(peer: Peer) -> None:
    await peer.send(CHUNKED)
    assert (await peer.answer()).status == 100
    await peer.send(b"1\r\n{\r\n")


async def refusal_before_the_body(peer: Peer) -> None:
    await peer.send(HEAD.replace(b"modify", b"nothing") + b"Content-Length: 100\r\n\r\n")
    assert (await peer.answer()).status == 404


async def large_invalid_body(peer: Peer) -> None:
    """A thread decodes it."""
    answer = await peer.ask("POST", "/v1/modify", JSON, body=b"{".ljust(3 << 20))
    assert answer.status == 400


async def oversized_header(peer: Peer) -> None:
    answer = await peer.ask("GET", "/livez", ("X-Long", "x" * (MAX_HEADER_BYTES + 1)))
    assert answer.code == "too_large"


async def reset_during_a_response(peer: Peer) -> None:
    """The node resets an event stream that it cannot serve, which raises the same error as a client's reset."""
    await peer.send(request("GET", "/v1/events", [("Accept", "text/event-stream")]))
    assert await peer.end() == b""


async def grpc_connection(peer: Peer) -> None:
    await peer.send(HTTP2_PREFACE)
    assert await peer.first_byte()


async def visit(node: Node, scenario: Callable[[Peer], Awaitable[None]]) -> None:
    async with node.peer() as peer:
        await scenario(peer)
    await node.until_served(0)
    await let_tasks_end()


@pytest.mark.parametrize(
    "scenario",
    [
        malformed_chunk,
        unfinished_body,
        refusal_before_the_body,
        large_invalid_body,
        oversized_header,
        reset_during_a_response,
        grpc_connection,
    ],
)
def test_http_connection_leaves_no_cycle(scenario: Callable[[Peer], Awaitable[None]]) -> None:
    async def run() -> None:
        async with serving() as node:
            node.service.shared.is_stopping = scenario is reset_during_a_response
            await visit(node, scenario)  # the first use imports modules
            with no_cyclic_garbage():
                await visit(node, scenario)

    uvloop.run(run())


@pytest.mark.parametrize("is_partial", [False, True])
@pytest.mark.parametrize("code", ["unavailable", "forbidden"])
def test_gather_responses_leaves_no_cycle_if_a_shard_refuses(code: str, is_partial: bool) -> None:
    async def refuse() -> None:
        raise Refusal(code, "no")

    async def is_refused() -> bool:
        requests = {"a": refuse(), "b": asyncio.sleep(0), "c": refuse()}
        try:
            await gather_responses(requests, is_partial=is_partial)
        except Refusal:
            return True
        return False

    async def run() -> None:
        with no_cyclic_garbage():
            assert await is_refused() == (code == "forbidden" or not is_partial)
            await let_tasks_end()

    uvloop.run(run())


@pytest.mark.parametrize("refused", ["connection", "secret", "question"])
def test_connector_leaves_no_cycle_if_a_peer_refuses(refused: str) -> None:
    async def is_refused(node: peer_nodes.Node, address: str) -> bool:
        try:
            await node.network.ask(address, b"bad", timeout_s=30)
        except PeerRequestError:
            return True
        return False

    async def run() -> None:
        secret = b"another secret" if refused == "secret" else peer_nodes.SECRET
        one = await peer_nodes.Node("n1").start()
        other = await peer_nodes.Node("n2", secret=lambda: secret).start()
        closed = f"127.0.0.1:{free_ports(1)[0]}"
        try:
            with no_cyclic_garbage():
                assert await is_refused(
                    one, closed if refused == "connection" else other.network.address
                )
                await let_tasks_end()
        finally:
            await one.network.stop()
            await other.network.stop()

    uvloop.run(run())
