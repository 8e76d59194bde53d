"""A node that was paused for longer than keys live applies no old copy of a request, and a healthy node refuses none.

A test pauses a node by moving its clock without yielding to the event loop. Meanwhile it sends requests on blocking
sockets, which the kernel keeps for the node. ``tests/simulation`` pauses the members of a cluster.
"""

import asyncio
import json
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from typing import Any

import pytest
from tests.support.in_process.held_backend import HeldBackend
from tests.support.in_process.node import (
    ANSWER_S,
    MEMORY,
    RAFT,
    ManualClock,
    http_server,
    listening,
    running,
    stored_in,
    text_server,
)
from tests.support.in_process.pauses import PAUSE_MS, guarded
from tests.support.in_process.shard_pair import do, ids_in, joined_backends
from tests.support.state_machine.task_table import claim, modify
from tests.support.waiting import until

from raftq import testing
from raftq_cluster.backends import uploads
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.queries import Tasks
from raftq_cluster.servers.server import Server
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
Send = Callable[[Server, bytes], socket.socket]


def insert(id_: str, key: str = "k", queue: str = "/pay", value: bytes = b"1") -> op.Modify:
    """Return a copy of a request. Each node generates another id for it."""
    return modify(inserts=[op.Insert(queue, id_, value=value)], key=key, fingerprint=b"12345678")


def text_request(verb: str, **document: Any) -> bytes:
    body = json.dumps(document).encode()
    return b"1 call %b %d %b\n" % (verb.encode(), len(body), body)


def http_request(verb: str, **document: Any) -> bytes:
    body = json.dumps(document).encode()
    head = b"POST /v1/%b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    return head % verb.encode() + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


def payment(request: Callable[..., bytes], key: str = "k") -> bytes:
    return request("modify", inserts=[{"queue": "/pay"}], idempotency_key=key)


each_protocol = pytest.mark.parametrize(
    ("make_server", "request_of"),
    [(text_server, text_request), (http_server, http_request)],
    ids=["text", "http"],
)


@pytest.fixture
def send() -> Iterator[Send]:
    """Return a function that sends bytes on a new connection, without letting the node run."""
    with ExitStack() as stack:

        def on_new_connection(server: Server, data: bytes) -> socket.socket:
            connection = stack.enter_context(socket.create_connection(server.address))
            connection.sendall(data)
            connection.setblocking(False)
            return connection

        yield on_new_connection


async def response(connection: socket.socket) -> bytes:
    """Return the next bytes, or b"" if the node has closed the connection."""
    try:
        async with asyncio.timeout(ANSWER_S):
            return await asyncio.get_running_loop().sock_recv(connection, 2**16)
    except ConnectionResetError:
        return b""


async def until_closed(connection: socket.socket) -> None:
    while await response(connection):
        pass


@asynccontextmanager
async def held_node() -> AsyncIterator[tuple[HeldBackend, Service, Callable[[], Any]]]:
    backend = HeldBackend()
    service = Service(backend)
    await service.start()
    async with guarded(service) as checked:
        yield backend, service, checked
    await service.stop()


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploads, "LARGE_BYTES", 10)
    monkeypatch.setattr(uploads, "PART_BYTES", 4)


# --- paused nodes -----------------------------------------------------------------------------------


@each_protocol
@pytest.mark.parametrize("store", [MEMORY, RAFT])
async def test_paused_node_does_not_apply_the_retry_in_its_socket(
    store: str, make_server: Any, request_of: Any, send: Send
) -> None:
    clock = ManualClock()
    with stored_in(store):
        async with (
            running(clock) as node,
            guarded(node.service) as checked,
            listening(make_server(node.authenticator)) as server,
        ):
            connection = send(server, payment(request_of))
            await response(connection)
            connection.sendall(payment(request_of))
            clock.now_ms += PAUSE_MS
            await checked()
            assert len(await ids_in(node.service, "/pay")) == 1
            await until_closed(connection)
            await response(send(server, payment(request_of, "new")))
            assert len(await ids_in(node.service, "/pay")) == 2


async def test_paused_node_does_not_apply_writes_behind_a_backlog_of_reads(send: Send) -> None:
    clock, is_reading, is_resumed = ManualClock(), asyncio.Event(), asyncio.Event()

    class SlowReads(MemoryBackend):
        async def read(self, query: Any, *, stale: bool = False) -> Any:
            if isinstance(query, Tasks):
                is_reading.set()
                await is_resumed.wait()
            return await super().read(query, stale=stale)

    async with (
        running(clock, memory=lambda: SlowReads(clock)) as node,
        guarded(node.service) as checked,
        listening(text_server(node.authenticator)) as server,
    ):
        connection = send(server, payment(text_request))
        await response(connection)
        connection.sendall(text_request("tasks", queue="/other") * 1_000)
        await is_reading.wait()  # the node reads no more from this socket until it has responded
        connection.sendall(payment(text_request))
        connection.shutdown(socket.SHUT_WR)
        clock.now_ms += PAUSE_MS
        await checked()
        is_resumed.set()
        await until_closed(connection)
        assert len(await ids_in(node.service, "/pay")) == 1


@each_protocol
async def test_paused_node_closes_the_connections_that_it_has_not_accepted(
    make_server: Any, request_of: Any, send: Send
) -> None:
    clock = ManualClock()
    async with (
        running(clock) as node,
        guarded(node.service) as checked,
        listening(make_server(node.authenticator)) as server,
    ):
        await response(send(server, payment(request_of)))
        connections = [send(server, payment(request_of)) for _ in range(100)]
        clock.now_ms += PAUSE_MS
        await checked()
        for connection in connections:
            await response(connection)
        assert len(await ids_in(node.service, "/pay")) == 1


async def test_operation_that_is_held_on_its_way_to_the_log_is_refused() -> None:
    async with held_node() as (backend, service, _checked):
        await do(service, insert("first"))
        backend.hold_everything = True
        retry = service.run([insert("second")])
        backend.clock_ms += PAUSE_MS
        backend.apply()
        assert (await retry)[1][0].code == "unavailable"
        assert await ids_in(service, "/pay") == ["first"]


@pytest.mark.usefixtures("small_parts")
async def test_paused_node_drops_its_uploads_and_what_follows_them() -> None:
    async with held_node() as (backend, service, checked):
        backend.hold_everything = True
        sending = service.run([insert("a", "a", value=b"1" * 30), insert("b", "b")])
        waiting = service.run([insert("c", "c", value=b"1" * 30)])
        backend.clock_ms += PAUSE_MS
        await checked()
        backend.hold_everything = False
        backend.apply()
        outcomes = [*(await sending)[1], *(await waiting)[1]]
        assert [getattr(outcome, "code", "") for outcome in outcomes] == ["unavailable"] * 3
        assert await ids_in(service, "/pay") == []


@pytest.mark.usefixtures("small_parts")
async def test_upload_has_a_deadline_for_its_last_entry() -> None:
    async with held_node() as (backend, service, _checked):
        backend.hold_everything = True
        sending = service.run([insert("a", value=b"1" * 30)])
        while backend.kinds()[-1] != op.UPLOADED:
            backend.apply()
        backend.clock_ms += 40_000  # its parts are kept for longer
        backend.apply()
        assert getattr((await sending)[1][0], "code", "") == "unavailable"


async def test_paused_node_closes_the_connections_of_other_shards() -> None:
    clock = ManualClock()
    backends = {"main": MemoryBackend(), "pay": MemoryBackend(clock)}
    async with (
        joined_backends(backends, pay="pay") as shards,
        guarded(shards.own("pay")) as checked,
    ):
        await do(shards["main"], insert("first"))
        waiting = asyncio.ensure_future(shards["main"].wait_claim(claim("/pay/idle"), PAUSE_MS))
        await until(lambda: shards.own("pay").waiting() == 1)
        retry = shards["main"].run([insert("second")])
        clock.now_ms += PAUSE_MS
        await checked()
        await retry
        assert await ids_in(shards.own("pay"), "/pay") == ["first"]
        assert shards.own("pay").waiting() == 0
        await waiting


# --- healthy nodes ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("step_ms", "closes"), [(600_000, 1), (29_000, 0), (-600_000, 0)])
async def test_step_of_the_clock_closes_connections_at_most_once(
    step_ms: int, closes: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with held_node() as (backend, service, checked):
        await do(service, insert("before", "before"))
        backend.clock_ms += step_ms
        for number in range(3):
            await checked()
            assert isinstance(await do(service, insert(f"t{number}", f"k{number}")), Modified)
            backend.clock_ms += 20_000
    assert caplog.text.count("closing all client connections") == closes


@pytest.mark.parametrize("hands_over", [True, False])
@pytest.mark.parametrize("key", ["", "wait"])
async def test_long_poll_outlasts_the_deadline(key: str, hands_over: bool) -> None:
    async with held_node() as (backend, service, checked):
        backend.hands_over = hands_over
        waiting = asyncio.ensure_future(service.wait_claim(claim("/pay", key=key), PAUSE_MS))
        for _ in range(5):
            await checked()
            backend.clock_ms += 20_000
        await do(service, insert("t"))
        assert [row.id for row in (await waiting)[1].tasks] == ["t"]


@pytest.mark.usefixtures("small_parts")
async def test_upload_may_take_longer_than_keys_live() -> None:
    async with held_node() as (backend, service, checked):
        backend.hold_everything, began_ms = True, backend.clock_ms
        sending = service.run([insert("a", value=b"1" * 60), insert("b", "b")])
        while not sending.done():
            backend.clock_ms += 20_000
            await checked()
            backend.apply()
        assert backend.clock_ms - began_ms > PAUSE_MS
        assert await ids_in(service, "/pay") == ["a", "b"]


@pytest.mark.parametrize("offset_ms", [3_600_000, -3_600_000])
async def test_forwarded_operation_gets_the_deadline_of_the_other_shard(offset_ms: int) -> None:
    clock = ManualClock()
    backends = {"main": MemoryBackend(clock), "pay": MemoryBackend(lambda: clock() + offset_ms)}
    async with (
        joined_backends(backends, pay="pay") as shards,
        guarded(shards.own("main")),
        guarded(shards.own("pay")),
    ):
        assert isinstance(await do(shards["main"], insert("there")), Modified)
        assert isinstance(await do(shards["pay"], insert("back", "other", "/a")), Modified)


async def test_memory_queue_serves_right_after_a_jump_of_its_fake_clock() -> None:
    queue = testing.MemoryQueue(clock=testing.ManualClock())
    async with queue.async_client() as client:
        await client.put("/pay", 1)
        queue.clock.jump(3 * 86_400_000)
        await client.put("/pay", 2)
        assert len(await client.claim("/pay", limit=5)) == 2
