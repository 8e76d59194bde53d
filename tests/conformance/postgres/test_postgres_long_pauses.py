"""On PostgreSQL, a long pause doubles no write, and a step of the database's clock looks like one pause at most."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest
from tests.support.in_process.node import ManualClock
from tests.support.in_process.pauses import PAUSE_MS, guarded
from tests.support.in_process.shard_pair import do, ids_in
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.server import PostgresServer, shared_server
from tests.support.state_machine.task_table import modify

from raftq_cluster.backends.postgres import backend, log_connection
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Time
from raftq_cluster.service.freeze_guard import LONG_FREEZE_MS
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio


class HoldingProxy(CuttingProxy):
    """Holds the message that contains ``held-copy``, as a paused PgBouncer would."""

    def __init__(self, server_port: int) -> None:
        super().__init__(server_port)
        self.is_holding, self.is_resumed = asyncio.Event(), asyncio.Event()

    async def _pass(self, writer: asyncio.StreamWriter, piece: bytes) -> None:
        if b"held-copy" in piece:
            self.is_holding.set()
            await self.is_resumed.wait()
        await super()._pass(writer, piece)


def insert(id_: str) -> op.Modify:
    return modify(inserts=[op.Insert("/pay", id_)], key="k", fingerprint=b"12345678")


async def test_append_that_a_proxy_holds_is_refused_after_its_key_has_expired(
    database: Database,
) -> None:
    server, clock = shared_server(), ManualClock()
    assert isinstance(server, PostgresServer), "somebody's server cannot be put behind a proxy"
    async with HoldingProxy(server.port) as proxy:
        behind = database._replace(dsn=f"postgresql://raftq@127.0.0.1:{proxy.port}/postgres")
        async with node_over(behind, clock=clock) as one, node_over(database, clock=clock) as two:
            service = Service(one.backend)
            async with guarded(service):
                held = asyncio.ensure_future(do(service, insert("held-copy")))
                await proxy.is_holding.wait()
                await two.do(insert("retry"))
                clock.now_ms += PAUSE_MS
                await two.do(op.Tick())
                proxy.is_resumed.set()
                await held
            assert await ids_in(service, "/pay") == ["retry"]


async def test_now_ms_keeps_running_after_a_forward_step_in_the_entry_of_another_node(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would jump with each entry, and the idle node would close its connections again and again."""
    stepped = ManualClock()
    async with node_over(database) as idle:
        await idle.do(op.Tick())
        stepped.now_ms = idle.backend.now_ms() + 600_000
        async with node_over(database, clock=stepped) as writer:
            await writer.do(op.Tick())
        await idle.ask(Time())
        monotonic_ms = backend._monotonic_ms
        monkeypatch.setattr(backend, "_monotonic_ms", lambda: monotonic_ms() + 32_000)
        assert idle.backend.now_ms() >= stepped.now_ms + 32_000


async def test_now_ms_of_a_lagging_node_passes_its_pause_in_one_step(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In steps of one reply each, no check of the ``FreezeGuard`` would see the pause."""
    monkeypatch.setattr(log_connection, "MAX_ROWS", 1)
    clock, is_resumed, seen_ms = ManualClock(), asyncio.Event(), []
    async with (
        node_over(database, clock=clock) as writer,
        node_over(database) as lagging,
    ):
        assert isinstance(lagging.backend, backend.PostgresBackend)
        clock.now_ms = lagging.backend.now_ms()
        connection = lagging.backend._connection
        fetch_log = connection._fetch_log

        async def fetch_after_pause(*arguments: Any) -> Any:
            await is_resumed.wait()
            seen_ms.append(lagging.backend.now_ms())
            return (await fetch_log(*arguments))[: log_connection.MAX_ROWS]

        monkeypatch.setattr(connection, "_fetch_log", fetch_after_pause)
        for _ in range(15):
            clock.now_ms += LONG_FREEZE_MS // 2
            await writer.do(op.Tick())
        is_resumed.set()
        await lagging.ask(Time())
    assert max(later - earlier for earlier, later in pairwise(seen_ms)) > 5 * LONG_FREEZE_MS


async def test_now_ms_does_not_run_ahead_of_the_database(database: Database) -> None:
    """Otherwise the deadline of an append would be too late, and a stall would not extend the leases."""
    async with (
        node_over(database) as reader,
        node_over(database) as writer,
        connection_to(database) as person,
    ):
        await writer.do(op.Tick())
        await reader.ask(Time())
        nodes_ms = max(reader.backend.now_ms(), writer.backend.now_ms())
        database_s = await person.fetchval("SELECT extract(epoch FROM clock_timestamp())")
    assert nodes_ms < (database_s + 1) * 1_000
