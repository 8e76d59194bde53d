"""What operators do to a database, with real programs and volumes.

``scripts/e2e postgres`` runs this file; CI does not.
"""

import asyncio
import os
import socket
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random
from statistics import mean
from typing import Any, Final, NamedTuple

import asyncpg
import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.postgres.pooler import Pooler
from tests.support.postgres.server import FAST, PostgresServer, find_binaries
from tests.support.postgres.sizes import LOG_AFTER_SNAPSHOT, TABLE_BYTES
from tests.support.postgres.standby import PostgresPair
from tests.support.processes.node import NodeProcess, run_raftq, run_raftqd
from tests.support.state_machine.task_table import claim, modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres import snapshots
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.sinks import discard_outcomes
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio
_OUTAGE_S: Final = 8.0  # the node gives up on a statement meanwhile
SCALE: Final = float(os.environ.get("RAFTQ_TEST_SCALE", "1"))
_CLIENTS: Final = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
_SESSION_STATE: Final = """
SELECT name FROM pg_prepared_statements UNION ALL SELECT pg_listening_channels()
UNION ALL SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val
    AND name NOT IN ('application_name', 'client_encoding')  -- PgBouncer sets these for each client
"""
_WITHOUT_IDENTITY: Final = """
CREATE ROLE node LOGIN; GRANT CREATE ON DATABASE postgres TO node;
REVOKE EXECUTE ON FUNCTION pg_control_system() FROM public
"""
_VALUES_IN_USE: Final = """
SELECT coalesce(sum(octet_length(value)), 0) FROM raftq.value WHERE id NOT IN (SELECT id FROM raftq.unused_value)
"""
_BACKFILL: Final = """
SELECT count(raftq.insert('/backfill', json_build_object('user', n, 'text', repeat('x', 200))))
FROM generate_series(1, $1) n
"""
_MIB: Final = 2**20
# The steady load: tasks of these sizes pass through a backlog, one batch at a time.
_VALUE_BYTES: Final = (100, 1_000, 16_000, 40_000)
_BACKLOG_TASKS: Final = 6_000
_BATCH_TASKS: Final = 30
_BATCH_S: Final = 0.5
# Each value becomes garbage twice: in the log, and in the table ``value``.
_GARBAGE_BYTES_PER_S: Final = 2 * mean(_VALUE_BYTES) * _BATCH_TASKS / _BATCH_S
_SNAPSHOT_S: Final = 10  # from when a snapshot is due until it is stored, on a busy machine
_VACUUM_S: Final = 120  # autovacuum comes once a minute, and may skip a table once
_PAGE_OVERHEAD: Final = 1.1  # headers, free space and indexes


@pytest.fixture
def server() -> Iterator[PostgresServer]:
    yield from running_server()


@pytest.fixture
def other_server() -> Iterator[PostgresServer]:
    yield from running_server()


def running_server() -> Iterator[PostgresServer]:
    server = PostgresServer(dict(FAST))
    try:
        yield server.start()
    finally:
        server.remove()


def init(dsn: str, folder: Path) -> Database:
    assert run_raftqd("pg", "init", "--postgres-dsn", dsn, cwd=folder).returncode == 0
    return Database(dsn)


async def execute(dsn: str, sql: str, *values: Any) -> None:
    async with connection_to(Database(dsn)) as person:
        await person.execute(sql, *values)


def insert(id_: str, value: bytes = b"") -> op.Modify:
    return modify(inserts=[op.Insert("/a", id_, value=value, encoding=op.BYTES)])


async def finish_all(node: Subject, queue: str) -> list[str]:
    """Claim and delete up to 20 times, and return the ids."""
    ids = []
    for _ in range(20):
        for row in (await node.do(claim(queue))).tasks:
            await node.do(modify(deletes=[op.Target(row.id, row.version)]))
            ids.append(row.id)
    return ids


async def test_node_restarts_behind_pgbouncer_and_leaves_no_session_state(server, tmp_path):
    pooler = Pooler(tmp_path, server.port, size=1)  # so that all clients share one session
    pooler.start()
    try:
        init(pooler.dsn, tmp_path)
        flags = ("--backend", "postgres", "--postgres-dsn", pooler.dsn, "--postgres-poll")
        assert "needs --postgres-poll" in run_raftqd(*flags[:-1], cwd=tmp_path).stderr
        for _ in range(4):
            with NodeProcess(tmp_path / "node", *flags) as node:
                assert (
                    run_raftq(
                        "--url", node.http_url, "task", "put", "/a", "1", cwd=tmp_path
                    ).returncode
                    == 0
                )
                assert node.stop() == 0
        connection = await asyncpg.connect(pooler.dsn, statement_cache_size=0)
        assert await connection.fetch(_SESSION_STATE) == []
        await connection.close()
    finally:
        pooler.kill()


async def freeze_during_an_append(server: PostgresServer, node: Subject) -> None:
    with server.frozen():
        node.backend.submit([op.Tick()], discard_outcomes)
        await asyncio.sleep(_OUTAGE_S)


async def crash_before_a_read_of_values(server: PostgresServer, node: Subject) -> None:
    """The log's connection is not used during the outage, so a pooler keeps it open."""
    server.crash()
    node.backend._values.session.close()
    await asyncio.sleep(_OUTAGE_S)
    server.start()


@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("outage", [freeze_during_an_append, crash_before_a_read_of_values])
async def test_lease_outlasts_an_outage(server, tmp_path, outage, is_pooled):
    pooler = Pooler(tmp_path, server.port)
    pooler.start()
    try:
        init(server.dsn, tmp_path)
        database = Database(pooler.dsn if is_pooled else server.dsn, listens=not is_pooled)
        async with node_over(database, spills_all=True) as node:
            await node.do(modify(inserts=[op.Insert("/a", "t", value=b"large", encoding=op.BYTES)]))
            assert (await node.do(claim("/a", lease_ms=3_000))).tasks
            await outage(server, node)
            await until(lambda: node.backend.status().ready)
            assert not (await node.do(claim("/a"))).tasks
    finally:
        pooler.kill()


async def test_node_finds_promoted_standby_behind_its_own_pgbouncer(tmp_path):
    """PgBouncer 1.18 keeps greeting clients with the ``in_hot_standby`` of its first server connection (issue 859)."""
    async with PostgresPair(is_synchronous=False) as pair:
        poolers = [Pooler(tmp_path, server.port) for server in (pair.primary, pair.standby)]
        hosts = ",".join(f"127.0.0.1:{pooler.port}" for pooler in poolers)
        dsn = f"postgresql://raftq@{hosts}/postgres?target_session_attrs=read-write"
        try:
            for pooler in poolers:
                pooler.start()
            async with node_over(Database(dsn, listens=False)) as node:
                assert isinstance(await node.do(insert("before")), Modified)
                await pair.catch_up()
                pair.primary.crash()
                poolers[0].kill()
                await until(lambda: not node.backend.status().ready)
                await pair.promote()
                await until(lambda: node.backend.status().ready)
                assert await finish_all(node, "/a") == ["before"]
        finally:
            for pooler in poolers:
                pooler.kill()


async def test_restore_without_system_identifier_delivers_each_task_once(
    server, other_server, tmp_path
):
    for each in (server, other_server):
        await execute(each.dsn, _WITHOUT_IDENTITY)
    old, new = (each.dsn.replace("raftq@", "node@") for each in (server, other_server))
    await execute(
        old, "DO $$ BEGIN FOR n IN 1..20000 LOOP PERFORM txid_current(); COMMIT; END LOOP; END $$"
    )
    async with node_over(init(old, tmp_path)) as node:
        await execute(old, "SELECT raftq.insert('/pay', '1', 'finished')")
        assert await finish_all(node, "/pay") == ["finished"]
    await execute(old, "SELECT raftq.insert('/pay', '1', 'waiting')")
    dump = str(server.folder / "dump")
    server.run("pg_dump", "--format=custom", "--schema=raftq", "--file", dump, old)
    server.run("pg_restore", "--exit-on-error", "--dbname", new, dump)
    async with node_over(Database(new)) as node:
        assert await finish_all(node, "/pay") == ["waiting"]
        await execute(new, "SELECT raftq.insert('/pay', '1', 'new')")
        assert await finish_all(node, "/pay") == ["new"]


async def test_large_transaction_arrives_while_other_clients_continue(server, tmp_path):
    count, database = int(1_000_000 * SCALE), init(server.dsn, tmp_path)
    async with node_over(database) as node, connection_to(database) as old, old.transaction():
        await old.execute("SELECT txid_current()")  # keeps the deleted rows from being removed
        inserting = asyncio.create_task(execute(server.dsn, _BACKFILL, count))
        others, slowest_s, began_s = 0, 0.0, time.monotonic()
        while node.backend.load().tasks < count + others:
            asked_s = time.monotonic()
            assert isinstance(await node.do(insert(f"t{others}")), Modified)
            others, slowest_s = others + 1, max(slowest_s, time.monotonic() - asked_s)
            await asyncio.sleep(0.05)
        await inserting
        (backfill,) = await node.ask(queries.Queues((), ("/backfill",), 1))
        assert backfill.tasks == count
    seconds = time.monotonic() - began_s
    sys.stdout.write(
        f"{count} tasks in {seconds:.0f} s; slowest of {others} others: {slowest_s:.2f} s\n"
    )


async def test_log_stays_small_while_large_tasks_pass_through(server, tmp_path):
    database, value, largest = init(server.dsn, tmp_path), os.urandom(900_000), 0
    async with node_over(database) as node, connection_to(database) as person:
        for number in range(max(200, int(1_500 * SCALE))):
            (row,) = (await node.do(insert(f"t{number}", value))).inserted
            await node.do(modify(deletes=[op.Target(row.id, row.version)]))
            largest = max(
                largest, await person.fetchval("SELECT sum(octet_length(entry)) FROM raftq.log")
            )
    sys.stdout.write(f"the log had at most {largest >> 20} MiB\n")
    assert largest < 2 * snapshots.LOG_BYTES + snapshots.BYTES_KEPT


async def test_lost_standby_leaks_no_connections_and_is_named(tmp_path):
    async with (
        PostgresPair(is_synchronous=True) as pair,
        node_over(pair.place) as node,
        connection_to(pair.place) as person,
    ):
        assert isinstance(await node.do(insert("before")), Modified)
        pair.cut_off()
        assert (await node.do(insert("unknown"))).code == "outcome_unknown"
        await until(lambda: "synchronous standby" in node.backend.status().outage)
        for number in range(30):
            assert (await node.do(insert(f"t{number}"))).code == "unavailable"
            assert not node.backend.status().ready
            assert await person.fetchval(_CLIENTS) <= 6
            await asyncio.sleep(1)
        pair.proxy.refuses = False
        await until(lambda: node.backend.status().ready)
        assert sorted(await finish_all(node, "/a")) == ["before", "unknown"]


async def test_running_node_continues_after_promotion_and_pg_upgrade(other_server):
    async with PostgresPair(is_synchronous=False) as pair:
        pair.primary.kill()
        await pair.promote()
        old, new, dsn = pair.standby, other_server, pair.standby.dsn
        async with node_over(Database(dsn)) as node:
            assert isinstance(await node.do(insert("before")), Modified)
            await execute(dsn, "SELECT raftq.insert('/a', '1', 'by-sql')")
            old.stop()
            new.stop()
            binaries = str(find_binaries())
            new.run(
                "pg_upgrade", "--username=raftq", "--no-sync", "-b", binaries, "-B", binaries,
                "-d", str(old.folder / "data"), "-D", str(new.folder / "data"),
            )  # fmt: skip
            new.port = old.port
            new.start()
            await node.backend.refresh()
            await until(lambda: node.backend.status().ready)
            await execute(dsn, "SELECT raftq.insert('/a', '1', 'after')")
            assert sorted(await finish_all(node, "/a")) == ["after", "before", "by-sql"]


async def test_check_says_that_the_database_is_read_only(server, tmp_path):
    init(server.dsn, tmp_path)
    with NodeProcess(
        tmp_path / "node", "--backend", "postgres", "--postgres-dsn", server.dsn
    ) as node:
        server.stop()
        server.settings["default_transaction_read_only"] = "on"
        server.start()

        def is_named() -> bool:
            return (
                "accepts writes" in run_raftq("--url", node.http_url, "check", cwd=tmp_path).stdout
            )

        await until(is_named)


async def test_writes_resume_within_ten_seconds_after_a_silent_primary_is_replaced():
    """The proxy's kernel still acknowledges packets, so only the node's own timeouts help."""
    async with PostgresPair(is_synchronous=True) as pair, CuttingProxy(pair.primary.port) as proxy:
        dsn = pair.place.dsn.replace(f":{pair.primary.port},", f":{proxy.port},")
        async with node_over(Database(f"{dsn}?connect_timeout=60")) as node:
            assert isinstance(await node.do(insert("before")), Modified)
            with socket.create_server(("127.0.0.1", 0)) as silent:
                proxy.server_port = silent.getsockname()[1]
                proxy.fall_silent()
                await pair.promote()
                promoted_s = time.monotonic()
                async with asyncio.timeout(10):
                    while not isinstance(await node.do(insert("after")), Modified):
                        await asyncio.sleep(0.05)
                sys.stdout.write(f"writes resumed after {time.monotonic() - promoted_s:.1f} s\n")
                assert sorted(await finish_all(node, "/a")) == ["after", "before"]


class Sizes(NamedTuple):
    """What the schema holds, in bytes."""

    log: int  # the entries after the stored snapshot
    garbage: int  # those entries, and the values that only the next snapshot will free
    tables: int  # the files of all tables


async def measure_sizes(person: asyncpg.Connection, node: Subject) -> Sizes:
    log, values = await person.fetchrow(f"SELECT ({LOG_AFTER_SNAPSHOT}), ({_VALUES_IN_USE})")
    await node.ask(queries.Time())
    tables = sum(size for _, size in await person.fetch(TABLE_BYTES))
    return Sizes(log, log + max(0, values - node.backend.load().stored_bytes), tables)


def describe_sizes(sizes: Sizes) -> str:
    return ", ".join(f"{name} {size / _MIB:.0f} MiB" for name, size in sizes._asdict().items())


@pytest.mark.skipif(SCALE < 1, reason="autovacuum needs the full 30 minutes")
@pytest.mark.timeout(2_400)
async def test_log_and_tables_stay_bounded_under_steady_load(server, tmp_path):
    """About 60 tasks a second pass through a backlog of 6,000 in random order, at two nodes with default settings.

    The limits follow from the design and the load, so they apply from the first minute on. The files hold the backlog,
    the garbage that makes a snapshot due, the entries that compaction keeps, and the rows that wait for autovacuum.
    """
    database = init(server.dsn, tmp_path)
    rows_bytes = _BACKLOG_TASKS * mean(_VALUE_BYTES) + snapshots.LOG_BYTES + snapshots.BYTES_KEPT
    limits = Sizes(
        log=snapshots.LOG_BOUND * snapshots.LOG_BYTES,
        # Without faults, a much lower limit holds, which a single skipped snapshot would exceed.
        garbage=int(snapshots.LOG_BYTES + _SNAPSHOT_S * _GARBAGE_BYTES_PER_S),
        tables=int(_PAGE_OVERHEAD * (rows_bytes + _VACUUM_S * _GARBAGE_BYTES_PER_S)),
    )
    sys.stdout.write(f"limits: {describe_sizes(limits)}\n")

    def new_tasks() -> op.Modify:
        ids = [os.urandom(8).hex() for _ in range(_BATCH_TASKS)]
        return modify(inserts=[insert(id_, value_of(id_)).inserts[0] for id_ in ids])

    def value_of(id_: str) -> bytes:
        return Random(id_).randbytes(Random(id_).choice(_VALUE_BYTES))

    async with (
        node_over(database) as one,
        node_over(database) as two,
        connection_to(database) as person,
    ):
        for _ in range(_BACKLOG_TASKS // _BATCH_TASKS):
            await one.do(new_tasks())
        # The backlog was written much faster than the limits assume, so wait for its snapshot.
        await until(lambda: person.fetchval("SELECT count(*) FROM raftq.snapshot"))
        for minute in range(1, 31):
            end_s, peaks = time.monotonic() + 60, Sizes(0, 0, 0)
            while time.monotonic() < end_s:
                pause = asyncio.create_task(asyncio.sleep(_BATCH_S))
                assert isinstance(await one.do(new_tasks()), Modified)
                rows = (await two.do(claim("/a", limit=_BATCH_TASKS))).tasks
                assert [row.value == value_of(row.id) for row in rows] == [True] * _BATCH_TASKS
                await two.do(modify(deletes=[op.Target(row.id, row.version) for row in rows]))
                peaks = Sizes(*map(max, peaks, await measure_sizes(person, two)))
                await pause
            sys.stdout.write(f"minute {minute}: up to {describe_sizes(peaks)}\n")
            assert all(peak <= limit for peak, limit in zip(peaks, limits, strict=True))
