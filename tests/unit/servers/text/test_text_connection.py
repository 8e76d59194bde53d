"""One connection: batching, write coalescing, backpressure and graceful close."""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

import pytest
from tests.support.in_process.node import ManualClock
from tests.support.in_process.text_node import HeldBackend
from tests.support.in_process.text_transport import FakeTransport
from tests.support.waiting import until

from raftq.wire.documents import ProblemDetails
from raftq.wire.formats import decode
from raftq.wire.text import ReplyParser
from raftq_cluster.backends.api import Sink
from raftq_cluster.core.operations import Operation
from raftq_cluster.core.outcomes import Done, NotDone, Outcome
from raftq_cluster.servers.connection_limits import MAX_REFUSED, ConnectionLimits
from raftq_cluster.servers.text import batch_pacer
from raftq_cluster.servers.text.connection import Connection
from raftq_cluster.servers.text.limits import (
    COUNTED_BYTES,
    MAX_BATCH_REQUESTS,
    MAX_CONCURRENT_QUERIES,
    MAX_IN_FLIGHT,
    MAX_IN_FLIGHT_BYTES,
    WRITE_HIGH_BYTES,
    Timeouts,
)
from raftq_cluster.service.access.authentication import Authenticator
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service

PATIENCE = Timeouts(unread_s=30, linger_s=2)
LATER_S = 1_000_000_000.0  # after every deadline that a connection may have set


@pytest.fixture(autouse=True)
def _nothing_takes_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, any request can take so long that the next one is queued as a slow request."""
    monkeypatch.setattr(batch_pacer, "LONG_BATCH_S", 3_600.0)


class Recorder(HeldBackend):
    """Remembers how many operations came in each submission."""

    def __init__(self) -> None:
        super().__init__(ManualClock())
        self.sizes: list[int] = []
        self.answers: Outcome | None = None  # to everything, whatever it is

    def submit(self, operations: Sequence[Operation], sink: Sink) -> None:
        self.sizes.append(len(operations))
        if self.answers is not None:
            sink(1, [self.answers] * len(operations))
        else:
            super().submit(operations, sink)


class Room(NamedTuple):
    """The service and limits that the test's connections share."""

    backend: Recorder
    service: Service
    limits: ConnectionLimits[Timeouts]

    def connect(self) -> tuple[Connection, FakeTransport]:
        connection = Connection(Authenticator(self.service), self.limits, "auto")
        return connection, FakeTransport(connection)


@asynccontextmanager
async def room(max_connections: int = 100, limits: Limits | None = None) -> AsyncIterator[Room]:
    backend = Recorder()
    service = Service(backend, limits)
    await service.start()
    yield Room(backend, service, ConnectionLimits(max_connections, PATIENCE))
    await service.stop()


def enqs(count: int, body: bytes = b"x", first: int = 0) -> bytes:
    return b"".join(b"%d enq q %d %b\n" % (first + i, len(body), body) for i in range(count))


@pytest.mark.asyncio
async def test_connection_handles_one_chunk_with_one_submit_and_write() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(enqs(200) + b"7 ping\n8 deq q\n9 ack q 1\n")
        assert here.backend.sizes == [202]
        assert len(transport.writes) == 1
        assert transport.said.endswith(b"8 deqed q 1 1 x\n9 acked q 1\n")


@pytest.mark.asyncio
async def test_connection_coalesces_deferred_replies() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(200))
        assert transport.writes == []
        here.backend.release()
        assert len(transport.writes) == 1


@pytest.mark.asyncio
async def test_connection_splits_large_chunk_into_yielding_batches() -> None:
    async with room() as here:
        connection, transport = here.connect()
        other, its_transport = here.connect()
        connection.data_received(enqs(3 * MAX_BATCH_REQUESTS))
        assert transport.is_reading_paused
        await asyncio.sleep(0)
        other.data_received(b"1 ping\n")
        assert its_transport.said == b"1 pong\n"
        await until(lambda: len(transport.said.splitlines()) == 3 * MAX_BATCH_REQUESTS)
        assert here.backend.sizes == [MAX_BATCH_REQUESTS] * 3
        assert not transport.is_reading_paused


@pytest.mark.asyncio
async def test_connection_limits_in_flight_requests() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(2 * MAX_IN_FLIGHT))
        await until(lambda: sum(here.backend.sizes) >= MAX_IN_FLIGHT)
        for _ in range(10):
            await asyncio.sleep(0)
        assert sum(here.backend.sizes) == MAX_IN_FLIGHT
        assert transport.is_reading_paused
        here.backend.release()
        await until(lambda: len(transport.said.splitlines()) == 2 * MAX_IN_FLIGHT)
        ids = [int(line.split()[3]) for line in transport.said.splitlines()]
        assert ids == sorted(ids)
        assert not transport.is_reading_paused


@pytest.mark.asyncio
async def test_connection_pauses_reading_at_in_flight_byte_limit() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        value = b"x" * 2**19
        for number in range(MAX_IN_FLIGHT_BYTES // len(value) - 1):
            connection.data_received(enqs(1, value, first=number))
            assert not transport.is_reading_paused
        connection.data_received(enqs(1, value))
        assert transport.is_reading_paused
        here.backend.release()
        assert not transport.is_reading_paused


@pytest.mark.asyncio
async def test_connection_lets_no_request_overtake_a_large_one() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(1, b"x" * (2**20 + 1)) + b"2 deq q\n")
        assert transport.is_reading_paused


LARGE_CALL = b'{"inserts":[{"queue":"q","value":"%b"}]}' % (b"x" * 2**20 + b"x")
LARGE_REQUESTS = pytest.mark.parametrize("start", [b"1 enq q", b"1 call modify"])


@LARGE_REQUESTS
@pytest.mark.asyncio
async def test_connection_answers_only_pings_during_a_large_request(start: bytes) -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(b"%b %d %b\n2 ping\n" % (start, len(LARGE_CALL), LARGE_CALL))
        await until(lambda: here.backend.held > 0 and transport.said == b"2 pong\n")
        assert not transport.is_reading_paused
        connection.data_received(b"3 deq q\n")
        here.backend.release()
        await until(lambda: b"\n3 deqed " in transport.said)


@LARGE_REQUESTS
@pytest.mark.asyncio
async def test_connection_drops_a_large_request_whose_client_has_left(start: bytes) -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(b"%b %d %b\n" % (start, len(LARGE_CALL), LARGE_CALL))
        await until(lambda: here.backend.held > 0)
        submissions = len(here.backend.sizes)
        transport.end()
        here.backend.release()
        await until(transport.is_closing)
        assert len(here.backend.sizes) == submissions
        assert b"a large request" in transport.said


@pytest.mark.asyncio
async def test_connection_starts_no_requests_while_peer_is_not_reading() -> None:
    async with room() as here:
        connection, transport = here.connect()
        transport.stop_reading()
        connection.data_received(b"1 enq q 100000 %b\n" % (b"x" * 100_000))
        connection.data_received(b"2 deq q\n3 nack q 1\n" * 3)
        assert transport.is_reading_paused
        begun = len(here.backend.sizes)
        connection.data_received(enqs(MAX_BATCH_REQUESTS + 1))
        await asyncio.sleep(0)
        assert transport.get_write_buffer_size() < 2 * WRITE_HIGH_BYTES
        assert len(here.backend.sizes) == begun
        transport.read_all_but(0)
        await until(lambda: transport.said.count(b" enqed ") == MAX_BATCH_REQUESTS + 2)
        assert not transport.is_reading_paused


@pytest.mark.asyncio
async def test_connection_limits_concurrent_queries_and_honors_backpressure() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(b"1 enq q 100000 %b\n" % (b"x" * 100_000))
        transport.stop_reading()
        query = b'2 call tasks 13 {"queue":"q"}\n'
        connection.data_received(query * 10 * MAX_CONCURRENT_QUERIES)
        await until(lambda: transport.is_reading_paused)
        for _ in range(20):
            await asyncio.sleep(0)
        assert transport.said.count(b" ok ") < 2 * MAX_CONCURRENT_QUERIES
        for _ in range(10 * MAX_CONCURRENT_QUERIES):
            transport.read_all_but(0)
            for _ in range(5):
                await asyncio.sleep(0)
        assert transport.said.count(b" ok ") == 10 * MAX_CONCURRENT_QUERIES


@pytest.mark.asyncio
@pytest.mark.slow
async def test_connection_produces_replies_at_peer_read_speed() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(b"1 enq q 100000 %b\n" % (b"x" * 100_000))
        transport.stop_reading()
        cycles = 500
        connection.data_received(b"2 deq q\n3 nack q 1\n" * cycles)
        assert here.backend.sizes == [1, 2 * cycles]
        assert transport.get_write_buffer_size() < WRITE_HIGH_BYTES + 16 * 101_000
        for _ in range(cycles):
            transport.read_all_but(0)
        assert transport.said.count(b"2 deqed ") == transport.said.count(b"3 nacked ") == cycles


@pytest.mark.asyncio
async def test_sweep_aborts_stalled_peer_but_not_slow_one() -> None:
    async with room() as here:
        _, transport = here.connect()
        transport.stop_reading()
        for now_s, unread_bytes in ((0, 1_000), (29, 999), (58, 998), (87, 998)):
            transport.read_all_but(unread_bytes)
            here.limits.sweep(now_s)
        assert not transport.was_aborted
        here.limits.sweep(88)
        assert transport.was_aborted


@pytest.mark.asyncio
async def test_sweep_keeps_idle_connection() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.limits.sweep(LATER_S)
        connection.data_received(b"1 ping\n")
        assert transport.said == b"1 pong\n"
        assert not transport.was_aborted


@pytest.mark.asyncio
async def test_connection_enables_tcp_keepalive() -> None:
    async with room() as here:
        _, transport = here.connect()
        assert transport.options.chosen[socket.SOL_SOCKET, socket.SO_KEEPALIVE] == 1


@pytest.mark.asyncio
async def test_connection_reports_broken_stream_and_half_closes() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(1) + b"5 foo\n6 ping\n")
        connection.data_received(b"7 ping\n")
        assert transport.said == b""
        here.backend.release()
        assert transport.said == b"0 enqed q 1\n5 error unknown verb; RID help lists all verbs\n"
        assert transport.has_ended
        assert not transport.is_reading_paused
        connection.data_received(b"8 ping\n")
        assert connection.eof_received() is False
        assert not transport.was_aborted


@pytest.mark.asyncio
async def test_sweep_aborts_peer_that_does_not_close() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(b"x")
        here.limits.sweep(asyncio.get_running_loop().time())
        assert not transport.was_aborted
        here.limits.sweep(LATER_S)
        assert transport.was_aborted


@pytest.mark.asyncio
async def test_linger_timeout_starts_after_final_error_is_read() -> None:
    async with room() as here:
        connection, transport = here.connect()
        transport.stop_reading()
        connection.data_received(b"x")
        now_s = asyncio.get_running_loop().time()
        here.limits.sweep(now_s + 10)
        transport.read_all_but(0)
        here.limits.sweep(now_s + 20)
        here.limits.sweep(now_s + 21)
        assert not transport.was_aborted
        here.limits.sweep(now_s + 22)
        assert transport.was_aborted


@pytest.mark.asyncio
async def test_connection_responds_then_closes_after_peer_eof() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(2))
        assert connection.eof_received() is True
        assert not transport.is_closing()
        here.backend.release()
        assert transport.said == b"0 enqed q 1\n1 enqed q 2\n"
        assert transport.is_closing()
        assert not transport.was_aborted


WAITING_CLAIM = b'1 call claim 32 {"queues":["q"],"wait_ms":60000}\n'


@pytest.mark.asyncio
async def test_connection_ends_long_poll_on_peer_eof() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(WAITING_CLAIM)
        assert here.service.waiting() == 1
        connection.eof_received()
        assert transport.said == b'1 ok 22 {"index":0,"tasks":[]}\n'
        assert here.service.waiting() == 0
        assert transport.is_closing()


@pytest.mark.asyncio
async def test_connection_lost_cancels_waits_and_drops_in_flight_replies() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(WAITING_CLAIM)
        here.backend.is_holding = True
        connection.data_received(enqs(1) + b"2 call time 2 {}\n")
        transport.lose()
        assert here.service.waiting() == 0
        here.backend.release()
        await asyncio.sleep(0)
        assert transport.writes == []
        other, its_transport = here.connect()
        other.data_received(b"3 deq q\n")
        assert its_transport.said == b"3 deqed q 1 1 x\n"


@pytest.mark.asyncio
async def test_connection_lost_discards_pending_requests() -> None:
    async with room() as here:
        connection, transport = here.connect()
        connection.data_received(enqs(MAX_BATCH_REQUESTS + 1))
        transport.lose()
        await asyncio.sleep(0)
        assert here.backend.sizes == []


@pytest.mark.asyncio
async def test_connection_drops_replies_to_closing_transport() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.is_holding = True
        connection.data_received(enqs(1))
        transport.close()
        here.backend.release()
        assert transport.writes == []


@pytest.mark.asyncio
@pytest.mark.slow
async def test_internal_error_ends_only_that_connection() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.answers = Done()
        connection.data_received(enqs(1))
        here.backend.answers = None
        assert transport.was_aborted
        other, its_transport = here.connect()
        other.data_received(enqs(1))
        assert its_transport.said == b"0 enqed q 1\n"


@pytest.mark.asyncio
async def test_internal_error_in_call_fails_only_that_call() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.answers = Done()
        connection.data_received(
            b'1 call claim 16 {"queues":["q"]}\n2 call claim 16 {"queues":["q"]}\n'
        )
        assert [line.split()[:3] for line in transport.said.splitlines()] == [
            [b"1", b"fail", b"internal"], [b"2", b"fail", b"internal"],
        ]  # fmt: skip


@pytest.mark.asyncio
async def test_internal_error_in_query_fails_only_that_query(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with room() as here:
        monkeypatch.setattr(here.backend, "read", None)
        connection, transport = here.connect()
        connection.data_received(b"1 call time 2 {}\n2 ping\n")
        await until(lambda: b"fail" in transport.said)
        assert transport.said.startswith(b"2 pong\n1 fail internal ")


@pytest.mark.parametrize("code", ["unavailable", "outcome_unknown"])
@pytest.mark.asyncio
async def test_connection_reports_unavailable_and_unknown_outcomes(code: str) -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.answers = NotDone(code, "no leader\nis known")
        connection.data_received(b"1 enq q 1 x\n2 deq q\n3 ack q 1\n4 touch q 1\n")
        message = b"error %b: no leader is known" % code.encode()
        assert transport.said.splitlines() == [b"%d %b" % (rid, message) for rid in (1, 2, 3, 4)]


@pytest.mark.asyncio
async def test_call_with_unknown_outcome_returns_problem_document() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.backend.answers = NotDone("outcome_unknown", "the leader changed")
        connection.data_received(b'1 call claim 16 {"queues":["q"]}\n')
        (reply,) = ReplyParser().feed(transport.said)
        assert (reply.word, reply.text) == ("fail", "outcome_unknown")
        problem = decode(reply.body, ProblemDetails)
        assert (problem.retryable, problem.index) == (True, 1)


@pytest.mark.asyncio
async def test_drain_rejects_requests_and_new_connections() -> None:
    async with room() as here:
        connection, transport = here.connect()
        here.service.drain()
        connection.data_received(b"1 deq q\n")
        assert transport.said == b"1 error unavailable: the node is stopping\n"
        here.limits.drain()
        assert transport.has_ended
        _, late = here.connect()
        assert late.said == b"- error unavailable: the node is stopping\n"


@pytest.mark.asyncio
async def test_drain_tolerates_already_disconnected_peer() -> None:
    async with room() as here:
        _, transport = here.connect()
        transport.peer_is_gone = True
        here.limits.drain()
        assert transport.was_aborted


@pytest.mark.asyncio
async def test_connection_over_limit_gets_error() -> None:
    async with room(max_connections=1) as here:
        _, first = here.connect()
        connection, transport = here.connect()
        assert transport.said == (
            b"- error too_busy: too many connections: the limit max_connections is 1\n"
        )
        assert transport.has_ended
        connection.data_received(b"1 ping\n")
        assert len(transport.writes) == 1
        assert here.limits.served == 1
        first.lose()
        _, next_one = here.connect()
        assert next_one.said == b""


@pytest.mark.asyncio
async def test_connection_flood_over_limit_is_aborted_silently() -> None:
    async with room(max_connections=0) as here:
        told = [here.connect()[1] for _ in range(MAX_REFUSED)]
        assert all(b"too_busy" in transport.said for transport in told)
        _, transport = here.connect()
        assert transport.was_aborted
        assert transport.said == b""


@pytest.mark.asyncio
async def test_receiving_byte_limit_spans_connections() -> None:
    async with room(limits=Limits(max_receiving_bytes=3 * COUNTED_BYTES)) as here:
        connection, transport = here.connect()
        other, its_transport = here.connect()
        half = b"1 enq q %d " % (3 * COUNTED_BYTES) + b"x" * (2 * COUNTED_BYTES)
        connection.data_received(half)
        other.data_received(half)
        assert transport.said == b""
        assert its_transport.said.startswith(
            b"- error too_busy: the node is receiving too many requests"
        )
        its_transport.lose()
        connection.data_received(b"x" * COUNTED_BYTES + b"\n")
        assert transport.said == b"1 enqed q 1\n"
        assert here.service.quotas.received.used == 0


@pytest.mark.asyncio
async def test_tls_connection_sends_ready_replies_and_closes_on_eof() -> None:
    async with room() as here:
        connection, transport = here.connect()
        transport.can_half_close = False
        connection.data_received(b"1 enq q 1 x\n")
        transport.end()
        assert transport.said == b"1 enqed q 1\n"
        assert transport.is_closing()


@pytest.mark.asyncio
async def test_tls_connection_closes_after_final_error() -> None:
    async with room() as here:
        connection, transport = here.connect()
        transport.can_half_close = False
        connection.data_received(b"nonsense\n")
        assert transport.said.startswith(b"- error ")
        assert transport.is_closing()
        assert not transport.has_ended
