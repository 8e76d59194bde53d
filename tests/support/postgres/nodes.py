"""Nodes on the PostgreSQL backend. They use the database's clock, unless a test passes its own."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from raftq_cluster.backends.api import Backend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core.queries import Time
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.backends import postgres_backend


class PlainNode:
    """Wraps a backend for use in a ``Subject``, without support for moving the clock or restarting."""

    def __init__(self, backend: Backend) -> None:
        self.backend = backend

    def pass_ms(self, ms: int) -> None:
        raise AssertionError

    async def restarted(self) -> Any:
        raise AssertionError

    async def after_power_cut(self) -> Any:
        raise AssertionError


@asynccontextmanager
async def node_over(database: Database, **options: Any) -> AsyncIterator[Subject]:
    """One node. ``options`` are those of ``postgres_backend``."""
    backend = postgres_backend(database, **options)
    await backend.start()
    try:
        # Wait for the log entries of the node's startup, so that they do not race with the test's.
        await backend.read(Time())
        yield Subject(PlainNode(backend))
    finally:
        await backend.stop()


@asynccontextmanager
async def connection_to(database: Database) -> AsyncIterator[asyncpg.Connection]:
    """Open a direct connection to the nodes' database, as an operator or an application would."""
    connection = await asyncpg.connect(database.dsn)
    try:
        yield connection
    finally:
        await connection.close()
