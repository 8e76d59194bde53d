"""A statement is reported only after its commit, and is never cancelled."""

import asyncio
from contextlib import closing

import pytest
from psycopg.conninfo import make_conninfo
from tests.support.postgres.nodes import connection_to
from tests.support.waiting import until

from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.backends.postgres.driver import ServerError

pytestmark = pytest.mark.asyncio


@pytest.mark.parametrize("listens", [True, False])
async def test_fetch_raises_if_the_commit_fails_after_the_rows(
    database: Database, listens: bool
) -> None:
    connection = await connect(database._replace(listens=listens))
    await connection.execute("CREATE TEMP TABLE t (n integer UNIQUE INITIALLY DEFERRED)")
    with pytest.raises(ServerError, match="duplicate key"):
        await connection.fetch("INSERT INTO t VALUES (1), (1) RETURNING n")
    assert connection.is_closed


async def test_fetch_transfers_more_than_the_socket_buffers(database: Database) -> None:
    values = [None, bytes(range(256)) * 40_000]
    with closing(await connect(database)) as connection:
        assert await connection.fetchval("SELECT $1::bytea[]", values) == values


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
async def test_fetch_keeps_every_byte_and_character(database: Database, kind: type) -> None:
    data, text = bytes(range(256)), "'\\\"{é}, \N{SNOWMAN}"
    sql = "SELECT $1::bytea, $2::bytea[], $3::text, $4::text[]"
    with closing(await connect(database)) as connection:
        rows = await connection.fetch(sql, kind(data), [kind(data)], text, [text])
    assert rows == [(data, [data], text, [text])]


async def test_fetch_that_is_cancelled_sends_no_cancel_request(database: Database) -> None:
    """The request would end a commit's wait for its standby, and other nodes would see an unreplicated entry."""
    table, connection = f"{database.schema}.permission", await connect(database)
    async with connection_to(database) as person:
        async with person.transaction():
            await person.execute(f"LOCK TABLE {table}")
            insert = asyncio.create_task(connection.fetch(f"INSERT INTO {table} VALUES ('r', '*')"))
            await until(lambda: person.fetch("SELECT FROM pg_locks WHERE NOT granted"))
            insert.cancel()
            await asyncio.wait([insert])
        await until(lambda: person.fetch(f"SELECT FROM {table}"))


@pytest.mark.parametrize("listens", [True, False])
async def test_connection_overrides_transaction_timeout(database: Database, listens: bool) -> None:
    """With the role's timeout, a node could neither write nor load a large snapshot."""
    sql = "SELECT current_setting('transaction_timeout', true)"
    with closing(await connect(database)) as connection:
        if await connection.fetchval(sql) is None:
            pytest.skip(
                "needs PostgreSQL 17: set RAFTQ_TEST_PG_BIN=$(scripts/lib/install-postgresql 18)"
            )
    dsn = make_conninfo(database.dsn, options="-c transaction_timeout=1h")
    with closing(await connect(database._replace(dsn=dsn, listens=listens))) as connection:
        assert await connection.fetchval(sql) == "0"
        async with connection.transaction():
            assert await connection.fetchval(sql) == "0"
