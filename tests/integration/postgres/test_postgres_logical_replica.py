"""A server that still receives the log by logical replication is a standby. Blue publishes, and green subscribes."""

from collections.abc import AsyncIterator, Iterator
from itertools import count

import pytest
import pytest_asyncio
from tests.support.postgres.logical import ROLE, admin_dsn, logical_server, node_dsn, run_sql
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.server import PostgresServer
from tests.support.state_machine.task_table import claim, modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres import schema
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio
ADVICE = "ALTER SUBSCRIPTION upgrade DISABLE"
LAST_ENTRY = "SELECT id FROM raftq.log ORDER BY index DESC LIMIT 1"
UNSUBSCRIBE = """
ALTER SUBSCRIPTION upgrade DISABLE; ALTER SUBSCRIPTION upgrade SET (slot_name = NONE); DROP SUBSCRIPTION upgrade
"""
_slot_numbers = count()


@pytest.fixture(scope="module")
def blue() -> Iterator[PostgresServer]:
    with logical_server() as server:
        run_sql(node_dsn(server.port), schema.script("raftq"))
        run_sql(admin_dsn(server), "CREATE PUBLICATION upgrade FOR TABLE raftq.log")
        yield server


@pytest.fixture(scope="module")
def spare() -> Iterator[PostgresServer]:
    with logical_server() as server:
        yield server


@pytest_asyncio.fixture
async def green(blue: PostgresServer, spare: PostgresServer) -> AsyncIterator[PostgresServer]:
    """A server that receives blue's log. The other tables are left out, because each takes a while to synchronize."""
    async with node_over(Database(node_dsn(blue.port))):
        cluster_id = run_sql(admin_dsn(blue), "SELECT cluster_id FROM raftq.store")
    run_sql(node_dsn(spare.port), schema.script("raftq"))
    run_sql(admin_dsn(spare), f"UPDATE raftq.store SET cluster_id = '{cluster_id}'")
    subscribe(admin_dsn(spare), blue)
    await catch_up(spare, blue)
    yield spare
    run_sql(admin_dsn(spare), f"{UNSUBSCRIBE}; DROP SCHEMA raftq CASCADE")


def subscribe(dsn: str, blue: PostgresServer) -> None:
    run_sql(
        dsn,
        f"CREATE SUBSCRIPTION upgrade CONNECTION '{admin_dsn(blue)}' PUBLICATION upgrade"
        f" WITH (slot_name = 'slot_{next(_slot_numbers)}')",
    )


async def catch_up(green: PostgresServer, blue: PostgresServer) -> None:
    await until(
        lambda: run_sql(admin_dsn(green), LAST_ENTRY) == run_sql(admin_dsn(blue), LAST_ENTRY)
    )


async def accepts_writes(database: Database) -> bool:
    async with node_over(database) as node:
        return isinstance(await node.do(modify(inserts=[op.Insert("/a", "new")])), Modified)


async def test_node_writes_to_the_primary_although_its_replica_is_listed(blue, green):
    async with node_over(Database(node_dsn(green.port, blue.port))) as node:
        await node.do(modify(inserts=[op.Insert("/listed", "kept")]))
    async with node_over(Database(node_dsn(blue.port))) as node:
        assert [row.id for row in (await node.do(claim("/listed"))).tasks] == ["kept"]


@pytest.mark.parametrize("has_entries", [True, False])
async def test_node_refuses_to_start_on_a_replica_and_says_how_to_switch_over(green, has_entries):
    if not has_entries:  # as during the initial copy
        run_sql(admin_dsn(green), "DELETE FROM raftq.log")
    before = run_sql(admin_dsn(green), LAST_ENTRY)
    with pytest.raises(StartError, match=f"logical replica.*{ADVICE}"):
        await accepts_writes(Database(node_dsn(green.port)))
    assert run_sql(admin_dsn(green), LAST_ENTRY) == before


async def test_node_ignores_an_enabled_namesake_of_the_subscription_in_another_database(
    blue, green
):
    run_sql(green.dsn, schema.script("raftq"))
    subscribe(green.dsn, blue)
    run_sql(admin_dsn(green), ADVICE)
    assert await accepts_writes(Database(node_dsn(green.port)))
    run_sql(green.dsn, UNSUBSCRIBE)


async def test_node_ignores_a_subscription_to_other_tables(green):
    run_sql(node_dsn(green.port), schema.script("other"))
    assert await accepts_writes(Database(node_dsn(green.port), "other"))


async def test_check_server_passes_if_a_catalog_is_unreadable(green):
    catalogs = ("pg_subscription", "pg_subscription_rel", "pg_stat_subscription", "pg_database")
    for catalog in catalogs:
        async with connection_to(Database(admin_dsn(green))) as person:  # its end rolls back
            await person.execute(f"BEGIN; REVOKE SELECT ON {catalog} FROM public; SET ROLE {ROLE}")
            assert await person.fetchval("SELECT raftq.check_server(NULL, NULL, 0)")
