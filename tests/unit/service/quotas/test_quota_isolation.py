"""For each quota: a greedy tenant does not starve another one. A limit without a greedy client fails a test."""

import re
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import pytest
from tests.support.in_process import text_node
from tests.support.in_process.http_node import request
from tests.support.in_process.shared_node import (
    GREEDY,
    HONEST,
    SharedNode,
    bearer,
    shared_node,
    text_call,
)
from tests.support.protocols.http2_peer import MODIFY, http2_peer
from tests.support.waiting import until

import raftq_cluster
from raftq.testing.clock import settle
from raftq_cluster.core.tables import docs, idempotency
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.tenants import Quotas

pytestmark = pytest.mark.asyncio

LIMITS = Limits(
    max_connections=40,
    max_waiters=40,
    max_readers=40,
    max_receiving_bytes=2**20,
    max_sending_bytes=16 * 2**20,
    max_stored_bytes=8 * 2**20,
)
MAX_KEY_BYTES = 100_000
MAX_EMPTY_SETS = 200
SOCKET_BUFFER_BYTES = 2**16

Greedy = Callable[[SharedNode], Awaitable[None]]


async def repeat(node: SharedNode, call: bytes, refused: bytes) -> None:
    """Send a call on one connection, repeatedly, until it is refused for this limit."""
    peer, _ = await node.text_peer(GREEDY)
    await peer.send(call * 60)
    while refused not in (line := await peer.line()):
        assert b" ok " in line, line


async def open_connections(node: SharedNode) -> None:
    """Over both protocols."""
    for _ in range(60):
        _, said = await node.text_peer(GREEDY)
        peer = await node.http_peer()
        answer = await peer.ask("GET", "/v1/time", bearer(GREEDY))
    assert b"too_busy" in said
    assert answer.status == 429


async def wait_for_tasks(node: SharedNode) -> None:
    await repeat(node, text_call("claim", queues=["/none"], wait_ms=300_000), b"max_waiters")


async def watch_a_task(node: SharedNode) -> None:
    peer, _ = await node.text_peer(GREEDY)
    await peer.ask_line(text_call("modify", inserts=[{"queue": "/watched", "id": "watched"}]))
    watch = text_call("task", id="watched", newer_than=9, wait_ms=300_000)
    await repeat(node, watch, b"max_waiters")


async def follow_events(node: SharedNode) -> None:
    await repeat(node, text_call("events", wait_ms=300_000), b"max_readers")


async def send_halves(node: SharedNode) -> None:
    """Begin large requests over both protocols, and end none."""
    received = node.service.quotas.received
    head = request("POST", "/v1/modify", [bearer(GREEDY), ("Content-Type", "application/json")])
    head = head.replace(b"Content-Length: 0", b"Content-Length: 200000")
    for _ in range(8):
        peer, _ = await node.text_peer(GREEDY)
        await peer.send(b"2 enq /a 200000 " + b"x" * 150_000)
        await (await node.http_peer()).send(head + b"x")
    await until(lambda: received.used >= received.limit_for(GREEDY) - 200_000)


async def leave_answers_unread(node: SharedNode) -> None:
    """Ask for long lists, and read nothing.

    The socket buffers get fixed sizes, because the system would otherwise grow them until they hold a whole list.
    """
    for listening in node.text_sockets:
        listening.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SOCKET_BUFFER_BYTES)
    peer, _ = await node.text_peer(GREEDY)
    # Within the token's share of max_receiving_bytes, which applies only if a request arrives in pieces.
    insert = text_call("modify", inserts=[{"queue": "/large", "value": "x" * 250_000}])
    for _ in range(20):
        assert (await peer.ask_line(insert)).startswith(b"7 ok ")
    unread = node.service.quotas.unread
    # Sequentially, because concurrent responses can use up each other's capacity and all be refused.
    # The margin allows for a response, and for a write buffer that the node has not counted yet.
    while unread.used < unread.limit_for(GREEDY) - 5_500_000:
        peer, said = await node.text_peer(GREEDY)
        assert said == b"1 authed\n"
        connected = peer.writer.get_extra_info("socket")
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SOCKET_BUFFER_BYTES)
        assert await peer.ask(text_call("tasks", queue="/large"), 5) == b"7 ok "
        peer.stop_reading()
        await settle()  # until the system takes no more


async def leave_exports_unread(node: SharedNode) -> None:
    """Begin exports as an administrator does, and take only the first piece."""
    exports = [node.service.export(tenant=GREEDY) for _ in range(LIMITS.max_exports)]
    for pieces in exports[:-1]:
        node.opened.push_async_callback(pieces.aclose)  # type: ignore[attr-defined] # it is a generator
        await anext(pieces)
    with pytest.raises(Exception, match="max_exports"):
        await anext(exports[-1])
    other = node.service.export(tenant=HONEST)
    assert await anext(other)
    await other.aclose()  # type: ignore[attr-defined] # it is a generator


async def read_for_long(node: SharedNode) -> None:
    """Send dry runs faster than they can be answered."""
    dry_run = text_call("modify", dry_run=True, inserts=[{"queue": "/a"}] * 200)
    for _ in range(4):
        peer, _ = await node.text_peer(GREEDY)
        await peer.send(dry_run * 16)


async def change_many_tasks(node: SharedNode) -> None:
    """Send changes with many parts over both protocols."""
    deletes = [{"id": f"{number:060}", "version": 1} for number in range(500)]
    for _ in range(3):
        peer, _ = await node.text_peer(GREEDY)
        await peer.send(text_call("modify", deletes=deletes) * 16)
        change = request("POST", "/v1/modify", [bearer(GREEDY)], document={"deletes": deletes})
        await (await node.http_peer()).send(change * 16)


async def search_events(node: SharedNode) -> None:
    """Ask for all events, repeatedly."""
    peers = [(await node.text_peer(GREEDY))[0] for _ in range(4)]
    for peer in peers:
        await peer.send(text_call("events", after="0") * 16)


async def use_keys(node: SharedNode) -> None:
    """Store idempotency records, with a request that changes nothing."""
    peer, _ = await node.text_peer(GREEDY)
    deletes = [{"id": f"{number:060}", "version": 1} for number in range(100)]
    for number in range(60):
        said = await peer.ask_line(
            text_call("modify", idempotency_key=f"k{number}", deletes=deletes)
        )
        if b"max_stored_key_bytes" in said:
            return
    pytest.fail("the keys of one token have no limit")


async def lock_empty_sets(node: SharedNode) -> None:
    peer, _ = await node.text_peer(GREEDY)
    for number in range(60):
        sets = [{"namespace": "/a", "key": f"{number}-{place}"} for place in range(10)]
        if b"max_empty_sets" in await peer.ask_line(text_call("claim_docs", sets=sets)):
            return
    pytest.fail("the locks of one token have no limit")


async def send_halves_over_grpc(node: SharedNode) -> None:
    peer = await node.opened.enter_async_context(http2_peer(node.http_address))
    for _ in range(8):
        await peer.begin(MODIFY, bytes(150_000), GREEDY)
    assert "max_receiving_bytes" in str(peer.errors)


async def send_without_token(node: SharedNode) -> None:
    """Begin large requests, and leave responses unread."""
    for _ in range(8):
        peer = await node.opened.enter_async_context(text_node.Peer(*node.text_address))
        await peer.send(b"2 enq /a 200000 " + b"x" * 150_000)
        http = await node.http_peer()
        http.stop_reading()
        await http.send(request("GET", "/openapi.json") * 4)
    await until(lambda: node.service.quotas.received_unauthenticated.used >= 2**19)
    assert node.service.quotas.received.used == node.service.quotas.unread.used == 0


async def decode_in_threads(node: SharedNode) -> None:
    """Send gRPC messages with too many items, and cancel each call."""
    peer = await node.opened.enter_async_context(http2_peer(node.http_address))
    message = b"\x12\x00" * 20_000
    for _ in range(8):
        data = b"\0" + len(message).to_bytes(4, "big") + message
        if (id_ := await peer.begin(MODIFY, data, GREEDY, ends=True)) not in peer.errors:
            peer.h2.reset_stream(id_)
    await peer.sync()


async def store_values(node: SharedNode) -> None:
    peer, _ = await node.text_peer(GREEDY)
    insert = text_call("modify", inserts=[{"queue": "/greedy/a", "value": "x" * 200_000}])
    for _ in range(60):
        if b"max_stored_bytes" in await peer.ask_line(insert):
            return
    pytest.fail("the values of one prefix have no limit")


# The greedy clients of each limit: an attribute of ``Quotas``, or the name in a ``store_full`` refusal.
CLIENTS: Final[dict[str, tuple[Greedy, ...]]] = {
    "max_connections": (open_connections,),
    "waiters": (wait_for_tasks,),
    "watches": (watch_a_task,),
    "readers": (follow_events, search_events),
    "received": (send_halves, send_halves_over_grpc),
    "received_unauthenticated": (send_without_token,),
    "anonymous_budget": (send_without_token,),
    "unread": (leave_answers_unread,),
    "unread_unauthenticated": (send_without_token,),
    "exports": (leave_exports_unread,),
    "slow_reads": (read_for_long,),
    "read_scheduler": (read_for_long,),
    "write_scheduler": (change_many_tasks,),
    "thread_scheduler": (decode_in_threads,),
    "max_stored_key_bytes": (use_keys,),
    "max_empty_sets": (lock_empty_sets,),
    "max_stored_bytes": (store_values,),
}
# The limits that this node cannot reach, or that its honest client does not use.
TESTED_ELSEWHERE: Final = {
    *(
        "min_disk_free_bytes",
        "max_database_bytes",
        "max_settings",
        "max_tasks",
    ),  # test_storage_quotas
    "max_plans",  # test_plans_have_share_for_each_prefix
    "max_sqs_queues",  # the share of one prefix: test_queue_settings
    "max_paused_groups",  # test_pauses_and_snoozes_have_share_for_each_prefix
}
# Each tenant or workflow has its own. The senders in ``journal_watches`` count as ``watches``.
NOT_SHARED: Final = {"journal_watches", "long_journals", "max_unread_bytes"}
NOT_SHARED |= {"read_journals", "audit_lines"}  # an eviction costs only time, or a repeated line
GREEDY_CLIENTS: Final = list(dict.fromkeys(take for each in CLIENTS.values() for take in each))


async def test_every_shared_limit_has_greedy_client() -> None:
    source = "".join(path.read_text() for path in Path(raftq_cluster.__file__).parent.rglob("*.py"))
    limits = {*re.findall(r'store_full\(\s*"(\w+)"', source), *vars(Quotas(LIMITS))}
    in_quotas = {getattr(quota, "name", "") for quota in vars(Quotas(LIMITS)).values()}
    limits |= set(re.findall(r'\bQuota\(\s*"(\w+)"', source)) - in_quotas
    assert limits == {*CLIENTS, *TESTED_ELSEWHERE, *NOT_SHARED}, (
        "give the new limit a quota and a client"
    )


@pytest.mark.parametrize("take", GREEDY_CLIENTS)
@pytest.mark.slow
async def test_quotas_keep_other_client_working_beside_greedy_one(
    take: Greedy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "MAX_KEY_BYTES", MAX_KEY_BYTES)
    monkeypatch.setattr(docs, "MAX_EMPTY_SETS", MAX_EMPTY_SETS)
    async with shared_node(tmp_path, LIMITS) as node:
        await take(node)
        answers = await node.work(HONEST)
        assert [answer.status for answer in answers] == [200] * len(answers), answers
