"""``raftqd pg status`` prints no figure that PostgreSQL hides from its role."""

from collections.abc import Iterator

import psycopg
import pytest
from tests.support.postgres.logical import ROLE, logical_server, node_dsn, run_sql
from tests.support.postgres.server import PostgresServer
from tests.support.processes.cluster import until

from raftq_cluster.commands import postgres
from raftq_cluster.config.settings import Settings


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    """A server without the sessions of other tests."""
    with logical_server() as server:
        postgres.run(Settings(postgres_dsn=node_dsn(server.port)), "init")
        run_sql(server.dsn, f"CREATE ROLE monitor LOGIN IN ROLE {ROLE}, pg_read_all_stats")
        yield server


def oldest_transaction(server: PostgresServer, role: str = ROLE) -> str:
    status = postgres.run(Settings(postgres_dsn=f"{node_dsn(server.port)}?user={role}"), "status")
    return status.partition("oldest open transaction, s: ")[2]


def test_pg_status_needs_a_privilege_for_the_transactions_of_other_roles(server):
    with psycopg.connect(server.dsn) as other_role:
        other_role.execute("SELECT pg_current_xact_id()")
        assert oldest_transaction(server) == "unknown: grant pg_read_all_stats to this role"
        assert oldest_transaction(server, "monitor").isdigit()


def test_pg_status_needs_no_privilege_if_there_is_only_one_role(server):
    with psycopg.connect(node_dsn(server.port)) as same_role:
        same_role.execute("SELECT pg_current_xact_id()")
        until(lambda: oldest_transaction(server).isdigit(), "earlier sessions have ended")


def test_pg_status_does_not_know_untracked_transactions(server):
    with psycopg.connect(server.dsn, options="-c track_activities=off") as untracked:
        untracked.execute("SELECT pg_current_xact_id()")
        assert oldest_transaction(server, "monitor") == "unknown: turn on track_activities"
