"""A restore from ``pg_dump``: no node uses the schema until it is complete."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.server import shared_server
from tests.support.state_machine.task_table import claim, modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres import primary, schema
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries

pytestmark = pytest.mark.asyncio
UNFINISHED = "restore has not finished"
CONSTRAINTS = """
SELECT format('ALTER TABLE %s DROP CONSTRAINT %I', conrelid::regclass, conname) FROM pg_constraint
WHERE contype = 'p' AND connamespace = to_regnamespace($1)
UNION ALL SELECT format('DROP TRIGGER %I ON %s', tgname, tgrelid::regclass)
FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid WHERE relnamespace = to_regnamespace($1)
"""


@pytest_asyncio.fixture
async def own(database: Database) -> AsyncIterator[Database]:
    """A schema that the test may drop."""
    own = database._replace(schema=f"{database.schema}_restored")
    async with connection_to(own) as person:
        await person.execute(schema.script(own.schema))
        yield own
        await person.execute(f"DROP SCHEMA {own.schema} CASCADE")


@pytest.mark.parametrize("listens", [True, False])
async def test_nodes_wait_until_a_restore_has_finished(own, listens, monkeypatch, caplog):
    monkeypatch.setattr(primary, "RESTORE_RETRY_S", 0.01)
    server, own = shared_server(), own._replace(listens=listens)
    restore = ("pg_restore", "--exit-on-error", "--dbname", own.dsn, "dump")
    task = op.Insert("/a", "x", value=b"dumped", encoding=op.BYTES)
    async with node_over(own, spills_all=True) as running, connection_to(own) as person:
        await running.do(modify(inserts=[task]))
        await running.ask(queries.Time())  # comes after the value has moved
        # These calls block the event loop, so the running node keeps its connections and sees no missing table.
        server.run("pg_dump", "--format=custom", "--schema", own.schema, "--file", "dump", own.dsn)
        server.run(*restore, "--clean", "--section=pre-data", "--section=data")
        entries = await person.fetchval(f"SELECT count(*) FROM {own.schema}.log")

        assert (await running.do(claim("/a"))).code in {"unavailable", "outcome_unknown"}
        await until(lambda: UNFINISHED in running.backend.status().outage)
        new = postgres_backend(own)
        caplog.clear()
        starting = asyncio.ensure_future(new.start())
        await until(lambda: starting.done() or "waiting for the database" in caplog.messages)
        assert not starting.done()
        assert await person.fetchval(f"SELECT count(*) FROM {own.schema}.log") == entries

        server.run(*restore, "--section=post-data")
        await starting
        await new.stop()
        await until(lambda: running.backend.status().ready)
        assert [row.value for row in (await running.do(claim("/a"))).tasks] == [b"dumped"]
        assert not running.backend.status().damaged_tasks


async def test_check_server_notices_each_missing_primary_key_and_trigger(database):
    async with connection_to(database) as person:
        for (drop,) in await person.fetch(CONSTRAINTS, database.schema):
            await person.execute(f"BEGIN; {drop}")
            with pytest.raises(Exception, match=UNFINISHED):
                await person.execute(f"SELECT {database.schema}.check_server(NULL, NULL, 0)")
            await person.execute("ROLLBACK")


async def test_running_node_refuses_the_schema_of_another_cluster(own):
    async with node_over(own) as node, connection_to(own) as person:
        await node.do(op.Tick())
        await person.execute(f"DROP SCHEMA {own.schema} CASCADE; {schema.script(own.schema)}")
        await until(lambda: "belongs to another cluster" in node.backend.status().outage)
