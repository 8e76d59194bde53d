"""A PostgreSQL backend without a database, and rows of the log to feed it."""

from uuid import uuid4

from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.log_connection import OPERATIONS, OUTAGE, Row
from raftq_cluster.core.rules import NEWEST
from tests.support.postgres.backends import postgres_backend
from tests.support.state_machine.task_table import START_MS


def unconnected_node() -> PostgresBackend:
    """Return a backend that is not started, and so has opened no connection."""
    return postgres_backend(Database("postgresql://127.0.0.1/unused"), seed=1)


def marker(index: int, kind: int = OUTAGE) -> Row:
    """Return a row without data."""
    return Row(index, uuid4(), START_MS, 1, kind, NEWEST, b"")


def row_of(batch: Batch, index: int = 1) -> Row:
    return marker(index, OPERATIONS)._replace(id=batch.id, entry=batch.entry)
