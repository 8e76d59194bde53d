"""A commit is not acknowledged if its wait for a synchronous standby was cancelled.

PostgreSQL reports such a commit as a success, and only adds a warning: see ``SyncRepWaitForLSN`` in its
``src/backend/replication/syncrep.c``, and https://github.com/patroni/patroni/issues/1412.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing

import pytest
import pytest_asyncio
from click.testing import CliRunner
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.server import FAST, PostgresServer, fresh_schema
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq_cluster.backends import readiness
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.member_changes import RaiseFormat
from raftq_cluster.backends.postgres import backend
from raftq_cluster.backends.postgres.connections import Database, connect
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.config import StartError
from raftq_cluster.process.cli import raftqd

pytestmark = pytest.mark.asyncio
CANCEL = "SELECT pid, pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    """A server without its standby. It hides warnings, and speaks German if that translation is installed."""
    quiet = {"synchronous_standby_names": "absent", "client_min_messages": "error"}
    server = PostgresServer(FAST | quiet | {"lc_messages": "C.UTF-8"})
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LANGUAGE", "de")
            server.start()
        yield server
    finally:
        server.remove()


@pytest_asyncio.fixture
async def database(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Database]:
    monkeypatch.setattr(readiness, "PROBE_TIMEOUT_S", ANSWER_S)
    monkeypatch.setattr(backend, "REQUEST_TIMEOUT_S", ANSWER_S)
    await set_synchronous_commit(Database(server.dsn), "local")
    async with fresh_schema(server) as database:
        yield database


async def set_synchronous_commit(database: Database, level: str) -> None:
    async def is_reloaded() -> bool:
        async with connection_to(database) as new:
            return await new.fetchval("SHOW synchronous_commit") == level

    async with connection_to(database) as person:
        await person.execute(f"ALTER SYSTEM SET synchronous_commit = '{level}'")
        await person.execute("SELECT pg_reload_conf()")
    await until(is_reloaded)


@asynccontextmanager
async def cancelling(database: Database) -> AsyncIterator[set[int]]:
    """Cancel each wait for the standby during the block. The set collects the ids of those server processes."""
    pids: set[int] = set()
    has_ended = asyncio.Event()

    async def cancel() -> bool:
        pids.update(pid for pid, _ in await person.fetch(CANCEL))
        return has_ended.is_set()

    async with connection_to(database) as person:
        task = asyncio.create_task(until(cancel))
        try:
            yield pids
        finally:
            has_ended.set()
            await task


async def in_transaction(connection: Connection, sql: str) -> None:
    async with connection.transaction():
        await connection.fetch(sql)


@pytest.mark.parametrize("listens", [True, False])
@pytest.mark.parametrize("commit", [Connection.fetch, in_transaction])
async def test_connection_raises_after_a_cancelled_wait(database, commit, listens):
    with closing(await connect(database._replace(listens=listens))) as connection:
        await set_synchronous_commit(database, "on")
        async with cancelling(database):
            with pytest.raises(StartError, match="a failover can lose it"):
                await commit(connection, f"SELECT {database.schema}.lock_log()")


async def test_connection_ignores_other_warnings(database):
    with closing(await connect(database)) as connection:
        await connection.execute("DO $$ BEGIN RAISE WARNING 'vacuum the database'; END $$")


async def test_write_is_acknowledged_only_after_a_commit_that_was_not_cancelled(database):
    async with cancelling(database) as pids, node_over(database) as node:
        await set_synchronous_commit(database, "on")
        writing = asyncio.ensure_future(node.do(put("x")))
        # The node retries over a new connection, and finds its entry in the log. That commit waits too.
        await until(lambda: writing.done() or len(pids) > 2)
        assert not writing.done()
        await set_synchronous_commit(database, "local")
        assert [row.id for row in (await writing).inserted] == ["x"]


async def test_upgrade_of_the_log_format_is_unknown_after_a_cancelled_wait(database):
    """The log has the newest format already, as it does when the operator repeats the command."""
    async with cancelling(database), node_over(database) as node:
        await set_synchronous_commit(database, "on")
        with pytest.raises(BackendError) as raised:
            await node.backend.change_members(RaiseFormat())
    assert raised.value.code == "outcome_unknown"


async def test_pg_init_fails_after_a_cancelled_wait(database):
    command = ["pg", "init", "--postgres-dsn", database.dsn, "--postgres-schema", "new"]
    await set_synchronous_commit(database, "on")
    async with cancelling(database):
        result = await asyncio.to_thread(CliRunner().invoke, raftqd, command)
    assert result.exit_code == 1
    assert "a failover can lose it" in result.stderr
    assert "refuses" not in result.stderr
