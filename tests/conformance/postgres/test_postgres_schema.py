"""Migrations forward only, and one clear sentence for every schema that a node cannot serve."""

import asyncio
import os
from contextlib import closing

import pytest
from psycopg.conninfo import make_conninfo
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.nodes import node_over
from tests.support.postgres.server import fresh_schema, shared_server

from raftq_cluster.backends.postgres import schema
from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.config import StartError

pytestmark = pytest.mark.asyncio

NAME = f"raftq_m{os.getpid()}"  # two test processes may share a server


async def emptied() -> Connection:
    connection = await connect(Database(shared_server().dsn))
    await connection.execute("SET client_min_messages = warning")
    await connection.execute(f"DROP SCHEMA IF EXISTS {NAME} CASCADE")
    return connection


async def migrate(*, init: bool, user: str | None = None) -> None:
    with closing(
        await connect(Database(make_conninfo(shared_server().dsn, user=user)))
    ) as connection:
        await schema.migrate(connection, NAME, init=init)


async def refusal(database: Database) -> str:
    with pytest.raises(StartError) as caught:
        await postgres_backend(database).start()
    return str(caught.value)


async def test_start_reports_what_schema_lacks() -> None:
    database = Database(shared_server().dsn, NAME)
    connection = await emptied()
    assert "create it with raftqd pg init" in await refusal(database)
    with pytest.raises(StartError, match="create it with raftqd pg init"):
        await migrate(init=False)
    latest = schema.migrations(NAME)[-1].version
    assert await schema.migrate(connection, NAME, init=True) == (0, latest)
    assert await schema.migrate(connection, NAME, init=True) == (latest, latest)
    await connection.execute(f"INSERT INTO {NAME}.schema_version VALUES (99)")
    await schema.check(connection, database)  # a rollback keeps the later schema
    assert await schema.migrate(connection, NAME, init=True) == (99, 99)
    await connection.execute(f"DROP SCHEMA {NAME} CASCADE")
    connection.close()


async def test_migrate_ignores_the_migration_table_of_an_application() -> None:
    connection = await emptied()
    await connection.execute(
        f"CREATE SCHEMA {NAME}; CREATE TABLE {NAME}.migration (version integer)"
    )
    assert await schema.migrate(connection, NAME, init=True) == (0, schema.latest_version())
    await connection.execute(f"DROP SCHEMA {NAME} CASCADE")
    connection.close()


async def test_migrate_needs_only_to_own_an_empty_schema() -> None:
    with closing(await emptied()) as connection:
        await connection.execute(f"CREATE ROLE {NAME} LOGIN; CREATE SCHEMA AUTHORIZATION {NAME}")
        await migrate(init=True, user=NAME)
        async with node_over(Database(make_conninfo(shared_server().dsn, user=NAME), NAME)) as node:
            assert node.backend.status().ready
        await connection.execute(f"DROP SCHEMA {NAME} CASCADE; DROP ROLE {NAME}")


@pytest.fixture
def next_version(monkeypatch: pytest.MonkeyPatch) -> int:
    """A later raftq, whose schema has one more step."""
    steps = schema.migrations(NAME)
    version = steps[-1].version + 1
    sql = f"ALTER TABLE {NAME}.store ADD COLUMN added integer DEFAULT 7"
    steps.append(schema.Migration(version, "added", sql))
    monkeypatch.setattr(schema, "migrations", lambda _name: steps)
    monkeypatch.setattr(schema, "latest_version", lambda: version)
    return version


async def test_schema_upgrade_keeps_data(next_version: int) -> None:
    connection = await emptied()
    await connection.execute(f"CREATE SCHEMA {NAME}")
    for version, _, sql in schema.migrations(NAME)[:-1]:
        await connection.execute(sql)
        await connection.execute(f"INSERT INTO {NAME}.schema_version VALUES ({version})")
    await connection.execute(f"SELECT {NAME}.insert('/q', '1', id => 't')")
    assert "run raftqd pg upgrade" in await refusal(Database(shared_server().dsn, NAME))
    done = await schema.migrate(connection, NAME, init=False)
    assert done == (next_version - 1, next_version)
    assert await connection.fetchval(f"SELECT added FROM {NAME}.store") == 7
    assert await connection.fetchval(f"SELECT task::json->>'id' FROM {NAME}.inbox") == "t"
    await connection.execute(f"DROP SCHEMA {NAME} CASCADE")
    connection.close()


async def test_concurrent_init_creates_one_schema() -> None:
    connection = await emptied()
    others = [await connect(Database(shared_server().dsn)) for _ in range(4)]
    done = await asyncio.gather(*[schema.migrate(other, NAME, init=True) for other in others])
    latest = schema.migrations(NAME)[-1].version
    assert sorted(done) == [(0, latest), *[(latest, latest)] * 3]
    await connection.execute(f"DROP SCHEMA {NAME} CASCADE")
    for opened in (*others, connection):
        opened.close()


async def test_schema_script_matches_init() -> None:
    connection = await emptied()
    await connection.execute(schema.script(NAME))
    async with fresh_schema(shared_server()) as database:
        columns = """
            SELECT table_name, column_name, data_type, is_nullable FROM information_schema.columns
            WHERE table_schema = $1 ORDER BY 1, 2"""
        made = await connection.fetch(columns, database.schema)
        assert await connection.fetch(columns, NAME) == made
        assert len(made) > 30
    assert await schema.version_of(connection, NAME) == schema.migrations(NAME)[-1].version
    await connection.execute(f"DROP SCHEMA {NAME} CASCADE")
    connection.close()


@pytest.mark.parametrize("name", ["a b", "Raftq", "x;y", "", "1a"])
async def test_check_name_rejects_unsafe_schema_name(name: str) -> None:
    with pytest.raises(StartError, match="--postgres-schema"):
        schema.check_name(name)


async def test_connect_error_hides_password() -> None:
    with pytest.raises(StartError) as caught:
        await connect(Database("postgresql://u:s3cret@127.0.0.1:1/d"))
    assert "s3cret" not in str(caught.value)


async def test_start_rejects_other_isolation_level(database: Database) -> None:
    database = with_setting(database, "default_transaction_isolation=serializable")
    assert "raftq needs 'read committed'" in await refusal(database)


@pytest.mark.parametrize("listens", [True, False])
async def test_fetch_overrides_the_timeouts_of_the_role(database: Database, listens: bool) -> None:
    database = with_setting(database, "lock_timeout=9000 -c statement_timeout=60000")
    database = database._replace(listens=listens)
    connection = await connect(database)
    sql = "SELECT current_setting('lock_timeout'), current_setting('statement_timeout')"
    assert (await connection.fetch(sql))[0] == ("0", "5600ms")
    connection.close()


def with_setting(database: Database, setting: str) -> Database:
    return database._replace(dsn=make_conninfo(database.dsn, options=f"-c {setting}"))


async def test_functions_that_disable_seqscan_disable_jit(database: Database) -> None:
    connection = await connect(database)
    rows = await connection.fetch(
        "SELECT proname, 'jit=off' = ANY(proconfig) FROM pg_proc"
        " WHERE pronamespace = to_regnamespace($1) AND 'enable_seqscan=off' = ANY(proconfig)",
        database.schema,
    )
    connection.close()
    assert {"read", "append"} <= dict(rows).keys()
    assert all(dict(rows).values())
