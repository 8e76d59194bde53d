"""Clients of one address for several nodes leave a node that cannot serve, and a node reports its connection limit."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest
from tests.support.in_process import http_node, text_node
from tests.support.in_process.node import ManualClock, http_server, listening, running, text_server

import raftq
from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.core.outcomes import NotDone
from raftq_cluster.servers.http import limits as http_limits
from raftq_cluster.servers.text import limits as text_limits
from raftq_cluster.service.limits import Limits

pytestmark = pytest.mark.asyncio
NEVER_S = 3_600.0


class IsolatedBackend(MemoryBackend):
    """Fails all operations while it has an ``outage``."""

    outage = ""

    def submit(self, operations, sink):
        if self.outage:
            sink(0, [NotDone("unavailable", self.outage)] * len(operations))
        else:
            super().submit(operations, sink)

    def status(self):
        return replace(super().status(), outage=self.outage)


@asynccontextmanager
async def node(scheme: str, sweep_s: float = NEVER_S, **options: Any) -> AsyncIterator[Any]:
    backend = IsolatedBackend(clock=(clock := ManualClock()))
    async with running(clock, memory=lambda: backend, **options) as it:
        if scheme == "http":
            server = http_server(it.authenticator, timeouts=http_limits.Timeouts(sweep_s=sweep_s))
        else:
            server = text_server(it.authenticator, timeouts=text_limits.Timeouts(sweep_s=sweep_s))
        async with listening(server):
            yield backend, it.service, server


@asynccontextmanager
async def balancer(*backends: tuple[Any, Any]) -> AsyncIterator[int]:
    """Connect each new client to the first ready node, and keep established connections. Yield the port."""
    copies: list[asyncio.Task[None]] = []

    async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        try:
            while data := await source.read(1 << 16):
                target.write(data)
        finally:
            target.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        address = next(server.address for backend, server in backends if not backend.outage)
        from_node, to_node = await asyncio.open_connection(*address)
        copies.extend(map(asyncio.create_task, (copy(reader, to_node), copy(from_node, writer))))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as listener:
        try:
            yield listener.sockets[0].getsockname()[1]
        finally:
            for task in copies:
                task.cancel()
            await asyncio.gather(*copies, return_exceptions=True)


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize("scheme", ["raftq", "http"])
@pytest.mark.real_time
async def test_client_leaves_a_node_that_cannot_serve(scheme: str, is_async: bool) -> None:
    async with (
        node(scheme) as (first, _, first_server),
        node(scheme) as (second, _, second_server),
        balancer((first, first_server), (second, second_server)) as port,
        AsyncExitStack() as stack,
    ):
        url = f"{scheme}://127.0.0.1:{port}"
        if is_async:
            put = (await stack.enter_async_context(raftq.AsyncClient(url, timeout=10))).put
        else:
            client = raftq.Client(url, timeout=10)
            stack.push_async_callback(asyncio.to_thread, client.close)

            def put(*arguments):
                return asyncio.to_thread(client.put, *arguments)

        for _ in range(2):  # the second call of the synchronous client opens a blocking connection
            await put("/q", 1)
        first.outage = "the cluster has no leader"
        await put("/q", 2)
        await put("/q", 3)
        assert (first.load().tasks, second.load().tasks) == (2, 2)


async def test_http_server_closes_failed_and_idle_connections_during_an_outage() -> None:
    async with (
        node("http", sweep_s=0.01) as (backend, _, server),
        http_node.Peer(*server.address) as idle,
        http_node.Peer(*server.address) as busy,
    ):
        assert "connection" not in (await idle.ask("GET", "/v1/time")).headers
        backend.outage = "the cluster has no leader"
        assert await idle.end() == b""
        answer = await busy.ask("POST", "/v1/modify", document={"inserts": [{"queue": "/q"}]})
        assert (answer.code, answer.headers["connection"]) == ("unavailable", "close")


async def test_text_server_closes_only_connections_whose_operations_fail_in_an_outage() -> None:
    async with (
        node("raftq", sweep_s=0.01) as (backend, _, server),
        text_node.Peer(*server.address) as producer,
        text_node.Peer(*server.address) as operator,
    ):
        backend.outage = "the cluster has no leader"
        producer.writer.write(b"1 enq q 1 x\n")
        assert (await producer.reader.read()).startswith(b"1 error unavailable")
        assert await operator.ask(b"1 ping\n", 7) == b"1 pong\n"


async def test_node_reports_that_it_is_crowded_and_has_refused_a_connection() -> None:
    async with node("raftq", limits=Limits(max_connections=2)) as (_, service, server):
        seen = []
        async with AsyncExitStack() as stack:
            for _ in range(3):
                peer = await stack.enter_async_context(text_node.Peer(*server.address))
                await peer.ask(b"1 ping\n", 7)
                _, problems = await find_problems(service)
                is_reported = any("--max-connections is 2" in it.what for it in problems)
                seen.append((is_reported, service.cluster().is_crowded))
        assert seen == [(False, False), (False, True), (True, True)]
