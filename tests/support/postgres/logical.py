"""Servers for logical replication, on which nodes use an ordinary role."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import psycopg

from tests.support.postgres.server import FAST, PostgresServer

_SETTINGS: Final = {
    **FAST,
    "wal_level": "logical",
    "wal_retrieve_retry_interval": "50ms",
    "max_replication_slots": "30",
    "max_prepared_transactions": "1",
}
ROLE: Final = "node"  # an ordinary role, which owns the database "app"


@contextmanager
def logical_server(binaries: Path | None = None) -> Iterator[PostgresServer]:
    """Run a server that can publish and subscribe. It has the role ``ROLE`` and the empty database "app"."""
    server = PostgresServer(dict(_SETTINGS), binaries)
    try:
        server.start()
        run_sql(server.dsn, f"CREATE ROLE {ROLE} LOGIN")
        run_sql(server.dsn, f"CREATE DATABASE app OWNER {ROLE}")
        yield server
    finally:
        server.remove()


def admin_dsn(server: PostgresServer) -> str:
    """Return the superuser's connection string for the database "app"."""
    return f"postgresql://raftq@127.0.0.1:{server.port}/app"


def node_dsn(*ports: int) -> str:
    """Return the ordinary role's connection string for the database "app"."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"postgresql://{ROLE}@{hosts}/app"


def run_sql(dsn: str, sql: str) -> Any:
    """Run SQL in a new session, and return the first value of its result, or None if it has no rows."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(sql.encode())
        row = cursor.fetchone() if cursor.description else None
    return row[0] if row else None
