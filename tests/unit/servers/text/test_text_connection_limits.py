"""Limits on text connections, with and without a token: slots, timeouts, and request and reply bytes."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from tests.support.auth.tokens import Tokens, all_but
from tests.support.in_process.text_node import HeldBackend, serving
from tests.support.waiting import until

from raftq_cluster.servers import connection_limits
from raftq_cluster.servers.text import batch_pacer
from raftq_cluster.servers.text.limits import COUNTED_BYTES, WRITE_HIGH_BYTES, Timeouts
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas import slow_requests, tenants

pytestmark = pytest.mark.asyncio
AUTHED = b"1 authed\n"


async def test_auth_timeout_closes_unauthenticated_connection(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with (
        serving(tokens=tokens.store) as node,
        node.peer() as known,
        node.peer() as stranger,
    ):
        assert await known.ask(b"1 auth rq_caller\n", len(AUTHED)) == AUTHED
        await until(lambda: node.server.served == 2)
        node.sweep_connections(later_s=Timeouts().token_s + 1)
        assert b"- error unauthenticated: no token was given within 10 s\n" in (
            await stranger.end()
        )
        assert await known.ask(b"2 ping\n", 7) == b"2 pong\n"


async def test_auth_timeout_is_not_extended_by_wrong_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with serving(tokens=tokens.store) as node, node.peer() as stranger:
        await until(lambda: node.server.served == 1)
        loop = asyncio.get_running_loop()
        with monkeypatch.context() as patch:  # the token arrives five seconds later
            real_time = loop.time
            patch.setattr(loop, "time", lambda: real_time() + 5)
            assert await stranger.ask(b"1 auth wrong\n", 7) == b"1 error"
        node.sweep_connections(later_s=Timeouts().token_s + 1)
        stranger.writer.write_eof()
        assert (await stranger.end()).endswith(b"no token was given within 10 s\n")


async def test_auth_timeout_does_not_apply_without_tokens() -> None:
    timeouts = Timeouts(token_s=0.0, sweep_s=0.01)
    async with serving(timeouts=timeouts) as node, node.peer() as peer:
        for rid in range(1, 4):
            assert await peer.ask(b"%d ping\n" % rid, 7) == b"%d pong\n" % rid


async def test_unauthenticated_limit_evicts_oldest_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_limits, "MAX_UNAUTHENTICATED", 2)
    tokens = Tokens(tmp_path, caller=["all:*"])
    async with serving(tokens=tokens.store) as node, AsyncExitStack() as stack:
        known = await stack.enter_async_context(node.peer())
        assert await known.ask(b"1 auth rq_caller\n", len(AUTHED)) == AUTHED
        strangers = []
        for count in range(1, 4):
            strangers.append(await stack.enter_async_context(node.peer()))
            await until(lambda count=count: node.server.served >= min(count, 2) + 1)
        assert await strangers[0].end() == b""
        assert await known.ask(b"2 ping\n", 7) == b"2 pong\n"
        assert await strangers[2].ask(b"1 auth rq_caller\n", len(AUTHED)) == AUTHED


async def test_receiving_bytes_are_limited_separately_when_unauthenticated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tenants, "MAX_UNAUTHENTICATED_BYTES", COUNTED_BYTES)
    tokens = Tokens(tmp_path, caller=["all:*"])
    body = b"x" * (3 * COUNTED_BYTES)
    async with serving(tokens=tokens.store) as node, node.peer() as known, node.peer() as stranger:
        await known.send(b"1 auth rq_caller\n2 enq q %d " % len(body) + body[:-1])
        assert await known.line() == AUTHED
        await known.send(b"x\n")
        assert await known.line() == b"2 enqed q 1\n"
        await stranger.send(b"1 enq q %d " % len(body) + body[:-1])
        assert b"- error too_busy: the node is receiving too many requests" in await stranger.end()
        assert await known.ask(b"3 ping\n", 7) == b"3 pong\n"


async def test_partial_request_times_out() -> None:
    async with serving() as node, node.peer() as slow, node.peer() as typist:
        await typist.send(b"1 pi")
        await slow.send(b"1 enq q 100000 " + b"x" * (2 * COUNTED_BYTES))
        await until(lambda: node.service.quotas.received.used == 2 * COUNTED_BYTES)
        node.sweep_connections(later_s=0)
        node.sweep_connections(later_s=Timeouts().unsent_s + 1)
        assert b"- error request_timeout: no more of the request arrived" in await slow.end()
        assert await typist.ask(b"ng\n", 7) == b"1 pong\n"
        slow.die()
        await until(lambda: node.service.quotas.received.used == 0)


async def test_connection_quota_rejects_greedy_token_and_admits_others(
    tmp_path: Path,
) -> None:
    tokens = Tokens(tmp_path, greedy=all_but("admin"), honest=all_but("admin"))
    limits = Limits(max_connections=4)
    async with serving(tokens=tokens.store, limits=limits) as node, AsyncExitStack() as stack:
        said = []
        for _ in range(4):
            peer = await stack.enter_async_context(node.peer())
            await peer.send(b"1 auth rq_greedy\n")
            said.append(await peer.line())
        assert said[:3] == [AUTHED] * 3
        assert b"1 error too_busy: too many connections" in said[3]
        assert b"the token greedy can take 3 of it" in said[3]
        assert await peer.ask(b"2 enq q 1 x\n", 24) == b"2 error unauthenticated: "[:24]
        async with node.peer() as honest:
            assert await honest.ask(b"1 auth rq_honest\n", len(AUTHED)) == AUTHED
            assert await honest.ask(b"2 enq q 1 x\n", 12) == b"2 enqed q 1\n"


@pytest.mark.slow
async def test_unread_replies_block_only_connections_of_their_token(
    tmp_path: Path,
) -> None:
    tokens = Tokens(tmp_path, greedy=all_but("admin"), honest=all_but("admin"))
    limits = Limits(max_sending_bytes=WRITE_HIGH_BYTES)  # a connection that is paused exceeds it
    value = b"x" * 2**20
    async with serving(tokens=tokens.store, limits=limits) as node, AsyncExitStack() as stack:
        unread = node.service.quotas.unread
        lazy, busy, honest = [await stack.enter_async_context(node.peer()) for _ in range(3)]
        await honest.send(b"1 auth rq_honest\n")
        await honest.line()
        for rid in range(20):
            await honest.send(b"%d enq q %d %b\n" % (rid, len(value), value))
            await honest.line()
        lazy.stop_reading()
        await lazy.send(b"1 auth rq_greedy\n")
        # One at a time, or all but the first would be refused, and the kernel could buffer that reply.
        for _ in range(19):
            await lazy.send(b"2 deq q\n")
            await asyncio.sleep(0.1)
        await until(lambda: not unread.has_capacity("greedy"))
        await busy.send(b"1 auth rq_greedy\n2 ping\n")
        assert await honest.ask(b"7 ping\n", 7) == b"7 pong\n"
        assert (await honest.ask(b"8 deq q\n", 8)) == b"8 deqed "
        lazy.die()
        assert await busy.lines(2) == [AUTHED, b"2 pong\n"]
        await until(lambda: unread.used == 0)


@pytest.mark.real_time  # CPU time stands still on virtual time
async def test_slow_batches_of_one_token_start_sequentially(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_pacer, "LONG_BATCH_S", 0.0)
    monkeypatch.setattr(slow_requests, "MAX_IN_PROGRESS", 1)
    tokens = Tokens(tmp_path, greedy=all_but("admin"), honest=all_but("admin"))
    large = b"2 enq q %d %b\n" % (COUNTED_BYTES, b"x" * COUNTED_BYTES)
    async with serving(tokens=tokens.store) as node, AsyncExitStack() as stack:
        backend = node.backend
        assert isinstance(backend, HeldBackend)
        greedy = [await stack.enter_async_context(node.peer()) for _ in range(3)]
        honest = await stack.enter_async_context(node.peer())
        for peer in greedy:  # the node learns that these requests take long
            await peer.ask_line(b"1 auth rq_greedy\n")
            assert b"enqed" in await peer.ask_line(large)
        await honest.ask_line(b"1 auth rq_honest\n")
        backend.is_holding = True
        for peer in greedy:
            await peer.send(large)
        await until(lambda: backend.held == 1)
        await honest.send(b"2 enq q 1 x\n")
        await until(lambda: backend.held == 2)
        backend.release()
        assert b"enqed" in await honest.line()
        assert [b"enqed" in await peer.line() for peer in greedy] == [True] * 3
