"""A node or a migration that stops at the worst moment does not keep the others waiting."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import psycopg
import pytest
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.state_machine.task_table import modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres import log_connection, schema, snapshots
from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.backends.postgres.driver import ServerError
from raftq_cluster.backends.postgres.log_connection import (
    START,
    LogConnection,
    NotInLogError,
    Position,
)
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.rules import NEWEST

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


def batch_of(size_bytes: int) -> Batch:
    batch = Batch([], 0)
    batch.entry = bytes(size_bytes)
    return batch


async def opened(database: Database) -> LogConnection:
    log = LogConnection(Primary(database), NEWEST)
    await log.open()
    return log


@contextmanager
def paused_in_statement(database: Database, lock: str) -> Iterator[None]:
    """Hold a lock like a node that has sent a statement, but not the end of its pipeline."""
    sql = f"SELECT FROM {database.schema}.lock WHERE name = '{lock}' FOR UPDATE"
    with closing(psycopg.connect(database.dsn)) as connection:
        libpq = connection.pgconn
        libpq.enter_pipeline_mode()
        libpq.send_query_params(sql.encode(), None)
        libpq.send_flush_request()
        assert libpq.get_result().ntuples == 1
        yield


@pytest.mark.parametrize("listens", [True, False])
async def test_append_commits_while_its_node_reads_no_reply(
    database: Database, listens: bool
) -> None:
    large, small = batch_of(16 * 2**20), batch_of(1)
    with (
        closing(await opened(database)) as other,
        closing(await opened(database._replace(listens=listens))) as paused,
    ):
        await other.append(START, large, None, None)
        loop, connection = asyncio.get_running_loop(), paused._connection
        loop.remove_reader(connection._socket)
        append = asyncio.create_task(paused.append(START, small, None, None))
        async with connection_to(database) as person:
            sql = f"SELECT FROM {database.schema}.log WHERE id = $1"
            await until(lambda: person.fetch(sql, small.id))
        loop.add_reader(connection._socket, connection._on_readable)
        assert (await append)[-1].entry == large.entry


async def test_append_needs_no_second_round_trip_for_its_own_large_batch(
    database: Database,
) -> None:
    first, own = batch_of(10), batch_of(100_000)
    with closing(await opened(database)) as log:
        await log.append(START, first, None, None)
        log.read = None
        rows = await log.append(START, own, None, None)
    assert [(row.id, row.entry) for row in rows[1:]] == [(first.id, first.entry), (own.id, b"")]


async def test_append_of_a_logged_batch_shows_that_its_reply_is_full(database: Database) -> None:
    own = batch_of(log_connection.MAX_BYTES)
    with closing(await opened(database)) as log:
        last = (await log.append(START, own, None, None))[-1]
        await log.append(Position(last.log_index, last.id), batch_of(1), None, None)
        assert log_connection.is_full_reply(await log.append(START, own, None, None))


async def test_append_of_a_logged_batch_returns_a_large_reply_after_a_failover(
    database: Database,
) -> None:
    """Such an append starts no epoch, so the read after it begins with the notice ``NEW_SERVER``."""
    large, own = batch_of(100_000), batch_of(1)
    with closing(await opened(database)) as log:
        await log.append(START, large, None, None)
        logged = await log.append(START, own, None, None)
    async with connection_to(database) as person:
        await person.execute(f"UPDATE {database.schema}.log SET server = 'old' || server")
    with closing(await opened(database)) as log:
        assert await log.append(START, own, None, None) == logged


@pytest.mark.parametrize("error", [NotInLogError, ConnectionError])
async def test_write_is_unknown_if_the_read_after_its_commit_fails(
    database: Database, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    async def failing_read(*_: Any) -> None:
        del log.read
        log.open = time_out
        raise error

    async def time_out() -> None:
        """Let the caller time out before the node can try again."""
        del log.open
        node.backend._fail_overdue(float("inf"))
        raise ConnectionError

    async def append_with_failing_read(*arguments: Any) -> Any:
        del log.append
        log.read = failing_read
        return await log.append(*arguments)

    monkeypatch.setattr(log_connection, "MAX_LOCKED_BYTES", -1)
    async with node_over(database) as node:
        log = node.backend._connection
        log.append = append_with_failing_read
        log.note_outage()  # the marker is another entry in the reply, which then counts as large
        outcome = await node.do(modify(inserts=[op.Insert("/a", "t")]))
        assert outcome.code == "outcome_unknown"
        await node.ask(queries.Time())
        assert len(node.backend._machine.tasks) == 1


async def test_open_ends_a_paused_holder_of_the_lock(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def can_append() -> bool:
        with closing(LogConnection(Primary(database), NEWEST)) as log:
            try:
                await log.open()
            except StartError:  # the holder has not begun to wait for its client yet
                return False
            return bool(await log.append(START, batch_of(1), None, None))

    monkeypatch.setattr(Database, "server_timeout_ms", 0)
    with paused_in_statement(database, "log"):
        await until(can_append)


async def test_snapshot_ends_a_paused_holder_of_its_lock(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_stored() -> bool:
        await node.ask(queries.Time())
        return bool(await node.backend._snapshots.latest_index())

    monkeypatch.setattr(Database, "server_timeout_ms", 0)
    monkeypatch.setattr(snapshots, "BUSY_S", 0.01, raising=False)
    async with node_over(database) as node:
        with paused_in_statement(database, "snapshot"):
            node.backend._snapshots.request()
            await until(is_stored)


@pytest.mark.parametrize(
    "lock", ["LOCK TABLE {0}.log IN ACCESS SHARE MODE", "SELECT pg_advisory_xact_lock(7677, 1)"]
)
async def test_migrate_gives_up_on_a_lock(
    database: Database, monkeypatch: pytest.MonkeyPatch, lock: str
) -> None:
    """All appends wait behind a migration that waits for the table of the log."""
    later = schema.Migration(99, "later", f"ALTER TABLE {database.schema}.log ADD later integer")
    monkeypatch.setattr(schema, "migrations", lambda _: [later])
    monkeypatch.setattr(schema, "latest_version", lambda: later.version)
    monkeypatch.setattr(schema, "LOCK_TIMEOUT", "10ms", raising=False)
    monkeypatch.setattr(schema, "TURN_TIMEOUT", "10ms", raising=False)
    async with connection_to(database) as person, person.transaction():
        await person.execute(lock.format(database.schema))
        with (
            closing(await connect(database)) as connection,
            pytest.raises(ServerError, match="lock timeout"),
        ):
            await schema.migrate(connection, database.schema, init=False)
