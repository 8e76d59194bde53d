"""The view ``queues`` follows the queues, whichever nodes run, and costs no writes while they do not change."""

from typing import Any

import pytest
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.state_machine.task_table import claim, configure, modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres import maintenance
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core import operations as op

pytestmark = pytest.mark.asyncio
NOW_MS = 1_800_000_000_000


@pytest.fixture(autouse=True)
def _hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "INTERVAL_S", 0.02)
    monkeypatch.setattr(maintenance, "ROWS_PER_STATEMENT", 1)


async def until_view_is(database: Database, *rows: tuple[Any, ...]) -> None:
    sql = f"SELECT name, ready, claimed, delayed FROM {database.schema}.queues ORDER BY name"
    async with connection_to(database) as person:

        async def is_equal() -> bool:
            return tuple(map(tuple, await person.fetch(sql))) == rows

        await until(is_equal)


async def test_view_follows_requests_time_and_a_change_of_nodes(database: Database) -> None:
    now_ms = NOW_MS
    async with node_over(database, clock=lambda: now_ms) as node:
        later = op.Insert("/b", "b", op.AT, NOW_MS + 5_000)
        await node.do(modify(inserts=[op.Insert("/a", "a"), later]))
        await until_view_is(database, ("/a", 1, 0, 0), ("/b", 0, 0, 1))
        now_ms += 5_000  # an autoscaler must see this although no worker runs
        await until_view_is(database, ("/a", 1, 0, 0), ("/b", 1, 0, 0))
    async with node_over(database, clock=lambda: now_ms) as node:
        await node.run(claim("/a"), modify(deletes=[op.Target("b", 0)]))
        await until_view_is(database, ("/a", 0, 1, 0))


async def test_view_shows_batch_that_becomes_due_without_a_log_entry(database: Database) -> None:
    now_ms, sql = NOW_MS, f"SELECT least(claimable, demand) FROM {database.schema}.queues"
    async with node_over(database, clock=lambda: now_ms) as node, connection_to(database) as person:
        await node.do(configure("/a", batch_size=2, batch_wait_ms=5_000))
        await node.do(modify(inserts=[op.Insert("/a", "a")]))
        await until_view_is(database, ("/a", 1, 0, 0))
        assert await person.fetchval(sql) == 0
        now_ms += 5_000
        await until(lambda: person.fetchval(sql))


async def test_publish_writes_only_changes_and_repairs_lost_ones(database: Database) -> None:
    table = f"{database.schema}.queue_stats"
    versions = f"SELECT q.xmin::text, version FROM {table} q, {table}_version"
    async with node_over(database) as node, connection_to(database) as person:
        await node.do(modify(inserts=[op.Insert("/a", "a")]))
        await until_view_is(database, ("/a", 1, 0, 0))
        before = await person.fetch(versions)
        async with node_over(database) as other:
            await other.do(op.Tick())
            index = other.backend.status().index
            await until(
                lambda: all(it.backend._maintenance._compared[0] >= index for it in (node, other))
            )
        assert await person.fetch(versions) == before
        await person.execute(
            f"UPDATE {table}_version SET version = gen_random_uuid(); DELETE FROM {table}"
        )
        await until_view_is(database, ("/a", 1, 0, 0))


async def test_view_needs_no_privilege_on_a_table(database: Database) -> None:
    name = database.schema
    async with node_over(database, clock=lambda: NOW_MS) as node, connection_to(database) as person:
        await node.do(modify(inserts=[op.Insert("/a", "a")]))
        await until_view_is(database, ("/a", 1, 0, 0))
        await person.execute(
            f"BEGIN; CREATE ROLE {name}; GRANT USAGE ON SCHEMA {name} TO {name};"
            f" GRANT SELECT ON {name}.queues TO {name}; SET ROLE {name}"
        )
        oldest = await person.fetchval(f"SELECT oldest_ready_at FROM {name}.queues")
        assert oldest.timestamp() == pytest.approx(NOW_MS / 1000, abs=2)
