"""A PostgreSQL backend that is wired as in a node."""

from typing import Any

from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.sql_inserts import SqlInsertValidator


def postgres_backend(
    database: Database, limits: Limits | None = None, *, spills_all: bool = False, **options: Any
) -> PostgresBackend:
    """Return a backend that is not started yet. ``options`` are those of ``PostgresBackend``."""
    backend = PostgresBackend(database, SqlInsertValidator(limits or Limits()), **options)
    if spills_all:
        backend.spill_limits = SpillLimits(min_value_bytes=1, young_bytes=0, batch_bytes=0)
    return backend
