"""The rules of the SQL functions that fence nodes, order epochs, and limit what is returned or deleted."""

from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

import asyncpg
import pytest
import pytest_asyncio
from tests.support.postgres.nodes import connection_to

from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.driver import ServerError
from raftq_cluster.backends.postgres.log_connection import (
    MAX_BYTES,
    MAX_ROWS,
    NEW_EPOCH,
    NEW_SERVER,
    START,
    LogConnection,
    NotInLogError,
    Position,
    Row,
    is_full_reply,
)
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.core.rules import NEWEST

pytestmark = pytest.mark.asyncio
ADD_ENTRIES = """
INSERT INTO log SELECT index + n, at, server, epoch, kind, format, is_import, gen_random_uuid(), $2
FROM log, generate_series(1, $1) n WHERE index = (SELECT max(index) FROM log)
"""
ADD_SNAPSHOT = "INSERT INTO snapshot SELECT index, 0, id, format, '' FROM log WHERE index = $1"


class Log:
    """A node's connection to the log, without a state machine."""

    def __init__(self, database: Database) -> None:
        self.primary = Primary(database)
        self.connection = LogConnection(self.primary, NEWEST)
        self.last = START

    async def read(self) -> list[Row]:
        return await self.connection.read(self.last, None)

    async def append(self, batch: Batch | None = None) -> list[Row]:
        rows = await self.connection.append(self.last, batch or Batch([], 0), None, None)
        self.last = Position(rows[-1].log_index, rows[-1].id)
        return rows


@pytest_asyncio.fixture
async def log(database: Database) -> AsyncIterator[Log]:
    """A log with two entries."""
    log = Log(database)
    await log.connection.open()
    with closing(log.connection):
        await log.append()
        yield log


@pytest_asyncio.fixture
async def person(database: Database) -> AsyncIterator[Any]:
    async with connection_to(database) as connection:
        await connection.execute(f"SET search_path = {database.schema}")
        yield connection


@pytest.mark.parametrize(
    ("change", "log_starts_at"),
    [("id = gen_random_uuid()", 3), ("index = 1", 3), ("id = id", 4)],
    ids=["of another history", "at another index", "before a gap"],
)
async def test_read_refuses_a_node_that_does_not_continue_the_snapshot(
    log, person, change, log_starts_at
):
    await person.execute(ADD_SNAPSHOT, 2)
    await person.execute(ADD_ENTRIES, 2, b"")
    await person.execute(
        f"UPDATE snapshot SET {change}; DELETE FROM log WHERE index < {log_starts_at}"
    )
    with pytest.raises(NotInLogError):
        await log.read()


async def test_read_refuses_a_log_that_ends_with_another_entry_at_the_same_index(log, person):
    await person.execute("UPDATE log SET id = gen_random_uuid()")
    with pytest.raises(NotInLogError):
        await log.read()


async def test_new_connection_notices_another_server(log, person):
    await person.execute("UPDATE log SET server = 'old' || server")
    log.connection.close()
    await log.connection.open()
    assert [row.kind for row in await log.read()] == [NEW_SERVER]


@pytest.mark.parametrize("call", [Log.read, Log.append])
async def test_open_connection_refuses_an_older_epoch_than_its_node_has_seen(log, call):
    log.primary.epoch += 1
    with pytest.raises(ServerError, match="another server has taken over"):
        await call(log)


@pytest.mark.parametrize(("call", "kind"), [(Log.read, NEW_SERVER), (Log.append, NEW_EPOCH)])
async def test_open_connection_notices_a_restored_table(log, person, call, kind):
    await person.execute("UPDATE log SET server = server || '0'")  # it ends with the table's OID
    assert (await call(log))[0].kind == kind


@pytest.mark.parametrize(("logged", "seen"), [(2**60, 1), (1, 2**60), (1, 1)])
async def test_append_begins_an_epoch_above_all_earlier_ones(log, person, logged, seen):
    """The last case is a restore of an old dump, after which only new nodes run."""
    abandoned = await person.fetchval("SELECT extract(epoch FROM now() - interval '1 hour') * 1000")
    await person.execute("UPDATE log SET server = 'old', epoch = $1", logged)
    log.primary.epoch = seen
    assert (await log.append())[0].epoch > max(logged, seen, abandoned)


@pytest.mark.parametrize(("count", "size"), [(MAX_ROWS + 1, 0), (5, MAX_BYTES // 4)])
async def test_read_that_omits_entries_counts_as_full(log, person, count, size):
    await person.execute(ADD_ENTRIES, count, bytes(size))
    rows = await log.read()
    assert len(rows) == count - 1
    assert is_full_reply(rows)


async def test_committed_since_finds_the_very_next_transaction(person):
    await person.execute("SELECT insert('/a', '1')")
    sql = "SELECT committed_since(format('%s:%1$s:', xid)::pg_snapshot) FROM inbox"
    assert len(await person.fetch(sql)) == 1


async def test_append_keeps_the_format_of_the_log(log, person):
    await person.execute("UPDATE log SET format = $1", NEWEST - 1)
    await log.append()
    assert await person.fetchval("SELECT max(format) FROM log") == NEWEST - 1


async def test_append_refuses_a_log_without_its_lock(log, person):
    await person.execute("DELETE FROM lock WHERE name = 'log'")
    try:
        with pytest.raises(ServerError, match="was deleted"):
            await log.append()
    finally:
        await person.execute("INSERT INTO lock VALUES ('log')")


async def test_append_moves_no_values_while_their_table_is_locked(log, person):
    batch = Batch([], 0)
    batch.values = {7: b"value"}
    async with person.transaction():
        await person.execute("LOCK value IN SHARE MODE")
        assert await log.connection.append(log.last, batch, None, None) == []


async def test_append_dates_a_value_at_its_own_entry(log, person):
    """A snapshot at an earlier index would otherwise mark the value as unused."""
    batch = Batch([], 0)
    batch.values = {7: b"value"}
    await log.append(batch)
    assert await person.fetchval("SELECT index FROM value") == log.last.log_index


@pytest.mark.parametrize("number", [NEWEST - 1, NEWEST])
async def test_raise_format_logs_only_a_higher_format(log, person, number):
    await person.execute("SELECT raise_format($1)", number)
    assert await log.read() == []


@pytest.mark.usefixtures("log")
async def test_raise_format_waits_for_the_lock_of_the_log(database, person):
    async with connection_to(database) as holder, holder.transaction():
        await holder.execute(f"SELECT {database.schema}.lock_log()")
        await person.execute("SET lock_timeout = 1")
        with pytest.raises(asyncpg.LockNotAvailableError):
            await person.execute("SELECT raise_format($1)", NEWEST)


@pytest.mark.usefixtures("log")
async def test_compact_keeps_the_entry_of_the_snapshot_and_all_later_ones(person):
    await person.execute(ADD_ENTRIES, 2, b"")
    await person.execute(ADD_SNAPSHOT, 2)
    await person.execute("SELECT compact(0, 0)")
    assert await person.fetchval("SELECT array_agg(index ORDER BY index) FROM log") == [2, 3, 4]


async def test_delete_values_keeps_what_a_node_needs_for_the_previous_entry(person):
    await person.execute("""
        INSERT INTO member VALUES (gen_random_uuid(), '', '', '', '', 9, gen_random_uuid(), '', 1, '', '{}', 0, 5);
        INSERT INTO value VALUES (5, 1, ''), (6, 1, '');
        INSERT INTO unused_value VALUES (5, 5), (6, 6);
        SELECT delete_values()
    """)
    assert await person.fetchval("SELECT array_agg(id) FROM value") == [6]
