"""Create and upgrade the database schema with the numbered migrations in ``sql/``, all in one transaction.

Only the ``raftqd pg`` commands change the schema; a node never does. Several of these commands can run at once: the
first takes a lock, and the others find the work done.

A node accepts a newer schema, because it must keep running during a rolling upgrade, and start again after a rollback.
So migrations must be additive (``.github/CONTRIBUTING.md``). Only a newer log format locks an old node out.

The name of the schema is put into SQL without quotes. ``check`` and ``migrate`` validate it with
``check_name``. Before you pass a name to another function of this module, call ``check_name`` yourself.
"""

import re
from functools import cache
from importlib.resources import files
from typing import Final, NamedTuple

from raftq_cluster.backends.postgres.connections import (
    SCHEMA,
    SCHEMA_NAME,
    Database,
    UnfinishedRestoreError,
)
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.config import StartError

_LOCK_KEY: Final = (7677, 1)  # the advisory lock that serializes schema changes
# Nodes wait behind a migration that has locked one of their tables, and also behind one that waits for such a lock. So
# a migration gives up on a table after ``LOCK_TIMEOUT``, and the server aborts it if it is idle for ``IDLE_S``.
LOCK_TIMEOUT: Final = "1s"
IDLE_S: Final = 5
TURN_TIMEOUT: Final = "60s"  # how long a migration waits for another, which blocks no node
_OLDEST_SERVER: Final = 130_000  # PostgreSQL 13, as ``server_version_num``
_DEFAULT_SCHEMA_PREFIX: Final = re.compile(r"\braftq\.")
# Avoids CREATE SCHEMA IF NOT EXISTS, which needs the privilege CREATE on the database even if the schema exists.
_CREATE_SCHEMA: Final = """\
DO $$ BEGIN IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{schema}') \
THEN CREATE SCHEMA {schema}; END IF; END $$;
"""


class Migration(NamedTuple):
    """One file of ``sql/``."""

    version: int
    name: str
    sql: str


def migrations(schema: str) -> list[Migration]:
    """Return all migrations in order, with their SQL rewritten for ``schema``."""
    result = []
    for entry in files(__package__).joinpath("sql").iterdir():
        number, _, name = entry.name.removesuffix(".sql").partition("_")
        if number.isdigit():
            result.append(Migration(int(number), name, in_schema(entry.read_text("utf-8"), schema)))
    return sorted(result)


@cache
def latest_version() -> int:
    """Return the version of the schema that this node needs."""
    return migrations(SCHEMA)[-1].version


def in_schema(sql: str, schema: str) -> str:
    """Return ``sql`` with the schema name raftq replaced by ``schema`` wherever a dot follows it."""
    return _DEFAULT_SCHEMA_PREFIX.sub(f"{schema}.", sql)


def script(schema: str) -> str:
    """Return one ``psql`` script that creates the schema and runs all migrations."""
    parts = ["BEGIN;", _CREATE_SCHEMA.format(schema=schema)]
    for migration in migrations(schema):
        parts += [migration.sql, _record_migration_sql(schema, migration.version) + ";"]
    return "\n".join([*parts, "COMMIT;", ""])


async def version_of(connection: Connection, schema: str) -> int:
    """Return the version of the schema, or 0 if it does not exist.

    Raises:
        StartError: the schema is being restored.
    """
    # Query ``pg_tables`` instead of calling ``to_regclass``. Another process may have created the table while
    # ``migrate`` waited for its lock, and ``to_regclass`` could still return a cached "not found".
    has_versions = await connection.fetchval(
        "SELECT EXISTS (SELECT FROM pg_tables WHERE schemaname = $1 AND tablename = 'schema_version')",
        schema,
    )
    if not has_versions:
        return 0
    sql = f"SELECT max(version) FROM {schema}.schema_version"  # noqa: S608 - validated name
    version: int | None = await connection.fetchval(sql)
    if version is None:
        raise empty_table_error(schema, "schema_version")
    return version


async def check(connection: Connection, database: Database) -> None:
    """Check that the schema has at least the version that this node needs.

    Raises:
        StartError: the schema is missing or is too old. The message says what to do.
    """
    check_name(database.schema)
    version = await version_of(connection, database.schema)
    wanted = latest_version()
    if not version:
        raise StartError(
            f"the database has no schema {database.schema}: create it with raftqd pg init"
        )
    if version < wanted:
        raise StartError(
            f"the schema {database.schema} has version {version} and this node needs {wanted}:"
            " run raftqd pg upgrade"
        )


async def migrate(connection: Connection, schema: str, *, init: bool) -> tuple[int, int]:
    """Migrate the schema to the latest version, and return its versions before and after.

    Args:
        connection: an open connection to the database.
        schema: the name of the schema.
        init: whether to create the schema if it does not exist.

    Raises:
        StartError: the schema's name is invalid, the server is too old, or the database's encoding is not UTF8. Also
            raised if the schema is being restored, or if it does not exist and ``init`` is false.
        ServerError: a lock was not granted in time, for example. Nothing has changed.
    """
    check_name(schema)
    await _check_server(connection)
    # If there is nothing to migrate, return without taking the advisory lock below. Any database role can hold that
    # lock, so waiting for it could block a deployment that runs ``pg init`` at each start.
    if (version := await version_of(connection, schema)) >= latest_version():
        return version, version
    async with connection.transaction(idle_s=IDLE_S, lock_timeout=TURN_TIMEOUT):
        await connection.fetch("SELECT pg_advisory_xact_lock($1, $2)", *_LOCK_KEY)
        await connection.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'")
        before = await version_of(connection, schema)
        if not before and not init:
            raise StartError(f"the database has no schema {schema}: create it with raftqd pg init")
        if not before:
            await connection.execute(_CREATE_SCHEMA.format(schema=schema))
        after = before
        for migration in migrations(schema):
            if migration.version > before:
                await connection.execute(migration.sql)
                await connection.execute(_record_migration_sql(schema, migration.version))
                after = migration.version
    return before, after


def empty_table_error(schema: str, table: str) -> UnfinishedRestoreError:
    """Return the error for a table that is unexpectedly empty, which indicates an unfinished restore."""
    return UnfinishedRestoreError(
        f"the table {schema}.{table} is empty: a restore has not finished"
    )


def check_name(schema: str) -> None:
    """Check that ``schema`` is a valid name that is safe to put into SQL without quotes.

    Raises:
        StartError: the name is not valid.
    """
    if not SCHEMA_NAME.fullmatch(schema):
        raise StartError(
            f"--postgres-schema: {schema!r} must consist of 1 to 63 lowercase letters, digits and underscores,"
            " and must not begin with a digit"
        )


async def _check_server(connection: Connection) -> None:
    number = int(await connection.fetchval("SELECT current_setting('server_version_num')"))
    if number < _OLDEST_SERVER:
        raise StartError(f"the server is PostgreSQL {number // 10_000}; 13 or later is needed")
    encoding = await connection.fetchval("SELECT current_setting('server_encoding')")
    if encoding != "UTF8":
        raise StartError(f"the database's encoding is {encoding}; UTF8 is needed")


def _record_migration_sql(schema: str, version: int) -> str:
    return f"INSERT INTO {schema}.schema_version (version) VALUES ({version})"  # noqa: S608 - validated name
