"""A connection or a background loop that keeps failing is reported, and ends readiness if it stops deliveries."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from psycopg.conninfo import make_conninfo
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.state_machine.task_table import claim, modify
from tests.support.waiting import until

from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends import lasting_failure, readiness
from raftq_cluster.backends.postgres import maintenance, notifications, snapshots
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.service.service import Service

pytestmark = pytest.mark.asyncio
INSERT = modify(inserts=[op.Insert("/a", "x", value=b"large", encoding=op.BYTES)])
END_VALUE_READS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1 AND query LIKE '%read_values%'
"""


@pytest_asyncio.fixture
async def person(database: Database, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    """A superuser's connection. Nodes connect as a role that is named like the schema."""
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.01)
    monkeypatch.setattr(readiness, "TICK_S", 0.05)
    monkeypatch.setattr(notifications, "HEARTBEAT_S", 0.02)
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)
    monkeypatch.setattr(snapshots, "RETRY_S", 0.02)
    name = database.schema
    async with connection_to(database) as connection:
        await connection.execute(
            f"CREATE ROLE {name} LOGIN; GRANT ALL ON SCHEMA {name} TO {name};"
            f" GRANT ALL ON ALL TABLES IN SCHEMA {name} TO {name}; SET search_path = {name}"
        )
        yield connection
        await connection.execute(f"DROP OWNED BY {name}; DROP ROLE {name}")


def as_role(database: Database) -> Database:
    return database._replace(dsn=make_conninfo(database.dsn, user=database.schema))


async def problems_of(node: Any) -> str:
    _, problems = await find_problems(Service(node.backend))
    return "\n".join(f"{problem.severity}: {problem.what}" for problem in problems)


async def is_clear(node: Any) -> bool:
    return not await problems_of(node)


async def test_node_that_cannot_connect_for_values_leases_nothing(database, person):
    async with node_over(as_role(database), spills_all=True) as node:
        await node.do(INSERT)
        await node.ask(queries.Time())  # comes after the value has moved
        await person.execute(f"ALTER ROLE {database.schema} NOLOGIN")
        await person.execute(END_VALUE_READS, database.schema)
        await until(lambda: not node.backend._values.session.is_open)

        assert (await node.do(claim("/a"))).code == "unavailable"
        await until(lambda: not node.backend.status().ready)
        assert (await problems_of(node)).startswith("critical")
        assert "values cannot be read" in node.backend.status().outage

        await person.execute(f"ALTER ROLE {database.schema} LOGIN")
        await until(lambda: node.backend.status().ready)
        assert [(row.value, row.claims) for row in (await node.do(claim("/a"))).tasks] == [
            (b"large", 1)
        ]
        # Other loops may have been refused their first connection, and each recovers at its own next try.
        await until(lambda: is_clear(node))


@pytest.mark.parametrize(
    ("privilege", "warning"),
    [
        ("INSERT ON snapshot", "The log cannot be compacted"),
        ("INSERT ON member", "Heartbeats fail"),
        ("UPDATE ON store", "The limits for SQL inserts cannot be published"),
        ("SELECT ON queue_stats_version", "The view of the queues cannot be updated"),
        ("DELETE ON unused_value", "Unused values cannot be deleted"),
    ],
)
async def test_problems_include_a_failing_loop_until_it_succeeds(
    database, person, privilege, warning
):
    async def is_reported() -> bool:
        return f"warning: {warning}: permission denied" in await problems_of(node)

    await person.execute(f"REVOKE {privilege} FROM {database.schema}")
    async with node_over(as_role(database)) as node:
        node.backend._snapshots.request()
        await until(is_reported)
        assert node.backend.status().ready
        await person.execute(f"GRANT {privilege} TO {database.schema}")
        await until(lambda: is_clear(node))
