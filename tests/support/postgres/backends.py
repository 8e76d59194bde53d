"""A PostgreSQL backend that is wired as in a node."""

from typing import Any

from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.service.inbox_admission import InboxAdmission
from raftq_cluster.service.limits import Limits


def postgres_backend(
    database: Database, limits: Limits | None = None, **options: Any
) -> PostgresBackend:
    """Return a backend that is not started yet. ``options`` are those of ``PostgresBackend``."""
    return PostgresBackend(database, InboxAdmission(limits or Limits()), **options)
