"""A task that is inserted by SQL enters the log once, without any other write, in batches, and only if it is valid."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import asyncpg
import pytest
import pytest_asyncio
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.nodes import PlainNode, connection_to, node_over
from tests.support.state_machine.moves import cut
from tests.support.state_machine.task_table import TaskTable, claim, modify
from tests.support.waiting import until

from raftq.postgres import insert
from raftq_cluster.auth.tokens import Cap
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.postgres import inbox
from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.log_connection import TASKS, LogConnection
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import job_header_of
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.quotas.storage import StorageQuotas
from raftq_cluster.service.sql_inserts import SqlInsertValidator

pytestmark = pytest.mark.asyncio
INSERT_MANY = "SELECT count({0}.insert_bytes('/a', $1, 't' || n)) FROM generate_series(1, $2) n"
TERMINATE_NODES = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE $1 AND pid <> pg_backend_pid()
"""


@pytest_asyncio.fixture
async def person(database: Database) -> AsyncIterator[asyncpg.Connection]:
    async with connection_to(database) as connection:
        yield connection


@pytest_asyncio.fixture
async def app(database: Database, person: asyncpg.Connection) -> AsyncIterator[asyncpg.Connection]:
    """A connection whose role may insert into ``/mail/*``, and may also send signals in ``/shop/*``."""
    name, role = database.schema, f"{database.schema}_app"
    await person.execute(
        f"CREATE ROLE {role}; GRANT USAGE ON SCHEMA {name} TO {role};"
        f"INSERT INTO {name}.permission VALUES ('{role}', '/mail/*', false), ('{role}', '/shop/*', true),"
        " ('a role that was dropped', '*', true)"
    )
    async with connection_to(database) as connection:
        await connection.execute(f"SET ROLE {role}")
        yield connection
    await person.execute(f"DROP OWNED BY {role}; DROP ROLE {role}")


def ids_of(node: Subject) -> list[str]:
    """Return the ids of a node's tasks in the order of insertion, without making it read the log."""
    return list(node.backend._machine.tasks)


async def count(person: asyncpg.Connection, database: Database, table: str) -> int:
    found: int = await person.fetchval(f"SELECT count(*) FROM {database.schema}.{table}")
    return found


async def test_inbox_is_read_without_another_write_after_nodes_reconnect(database, person):
    async with node_over(database) as one, node_over(database) as two:
        for number in range(3):
            await person.execute(TERMINATE_NODES, f"%FROM {database.schema}.%")
            await asyncio.gather(one.do(op.Tick()), two.do(op.Tick()))
            await insert(person, "/a", 1, id=f"t{number}", wake=True, schema=database.schema)
            await until(lambda id_=f"t{number}": id_ in ids_of(one) and id_ in ids_of(two))


async def test_inbox_row_with_foreign_transaction_id_is_delivered_once(
    database, person, monkeypatch
):
    """The rows are restored while the node stays connected, as behind a pooler."""
    monkeypatch.setattr(inbox, "SWEEP_S", 0.0)
    async with node_over(database) as node:
        await node.do(op.Tick())
        async with person.transaction():
            await person.execute(INSERT_MANY.format(database.schema), b"", 2)
            await person.execute(
                f"UPDATE {database.schema}.inbox SET xid = CASE WHEN "
                "task LIKE '%t1%' THEN '3' ELSE '9000000000' END::xid8"
            )
        await until(lambda: ids_of(node) == ["t1", "t2"])
        await node.do(modify(deletes=[op.Target("t1", 0), op.Target("t2", 0)]))
        await node.do(op.Tick())
        assert (ids_of(node), await count(person, database, "inbox")) == ([], 0)


@pytest.mark.parametrize(("max_tasks", "max_bytes"), [(10, 2**20), (1_000, 10_000)])
async def test_large_transaction_arrives_in_order_and_in_batches_between_other_writes(
    database, person, monkeypatch, max_tasks, max_bytes
):
    monkeypatch.setattr(inbox, "MAX_TASKS", max_tasks)
    monkeypatch.setattr(inbox, "MAX_BYTES", max_bytes)
    await person.execute(INSERT_MANY.format(database.schema), b"x" * 1_000, 100)
    async with node_over(database) as one, node_over(database) as two:
        await until(lambda: len(ids_of(one)) == len(ids_of(two)) == 100)
        assert ids_of(one) == [f"t{number}" for number in range(1, 101)]
    sizes = await person.fetch(
        f"SELECT octet_length(entry) FROM {database.schema}.log WHERE kind = {TASKS}"
    )
    assert max(size for (size,) in sizes) < 11_000
    assert sum(size for (size,) in sizes) < 110_000  # no task was logged twice


async def test_submit_does_not_wait_for_a_backlog_in_the_inbox(database, person, monkeypatch):
    monkeypatch.setattr(inbox, "MAX_TASKS", 1)
    await person.execute(INSERT_MANY.format(database.schema), b"", 20)
    async with node_over(database) as node:
        before = len(ids_of(node))
        assert isinstance(await node.do(modify(inserts=[op.Insert("/b", "other")])), Modified)
        assert ids_of(node).index("other") < before + 3 < 20


async def test_inbox_keeps_the_order_of_one_client_across_a_pass(database, person, monkeypatch):
    """The first task is committed behind the cursor of a pass, and the second is inserted ahead of it."""
    monkeypatch.setattr(inbox, "MAX_TASKS", 1)
    admit, logged = SqlInsertValidator(Limits()), []
    reader, log = inbox.Inbox(admit), LogConnection(Primary(database), NEWEST)
    async with connection_to(database) as client, node_over(database) as idle:
        load = idle.backend.load()
        await idle.backend.stop()
        await client.execute("BEGIN")
        await insert(client, "/a", 1, id="first", schema=database.schema)
        await person.execute(INSERT_MANY.format(database.schema), b"", 2)
        await log.open()
        while reader.may_have_tasks:
            if batch := await reader.read(log.peek, load):
                logged += [task.inserts[0].id for task in inbox.decode_tasks(batch.segments[0])]
                await person.execute(f"SELECT {database.schema}.take($1, $2, $3)", *batch[:3])
                reader.advance(batch)
            if logged == ["t1"]:
                await client.execute("COMMIT")
                await insert(client, "/a", 1, id="second", schema=database.schema)
        log.close()
    assert logged == ["t1", "t2", "first", "second"]


async def test_sweep_steps_over_rows_of_an_open_transaction_in_batches(
    database, person, monkeypatch
):
    """A transaction has inserted ten rows per second for 100 s, between two rows that are committed."""
    monkeypatch.setattr(inbox, "MAX_BYTES", 1_000)  # so the table counts as large
    monkeypatch.setattr(inbox, "MAX_SCAN_MS", 0)
    name, reader = database.schema, inbox.Inbox(SqlInsertValidator(Limits()))
    now_us = await person.fetchval("SELECT (extract(epoch FROM now()) * 1e6)::bigint")
    add_rows = f"""
        INSERT INTO {name}.inbox (key, role, may_change, is_new_id, is_json, task, value)
        SELECT int8send({now_us} - n * 100000) || int8send(0), 'r', false, false, false, '{{"queue": "/a"}}', ''
        FROM unnest($1::bigint[]) n"""
    counter = f"SELECT pg_stat_get_xact_tuples_returned('{name}.inbox_pkey'::regclass)"
    scanned, keys = [], []

    async def peek(seen: str | None, after_key: bytes, *rest: Any) -> Any:
        arguments = (seen, max(after_key, (now_us - 10**8 - 10**6).to_bytes(8)), *rest)
        numbers = ", ".join(f"${number + 1}" for number in range(len(arguments)))
        async with person.transaction():
            before = await person.fetchval(counter)
            rows = await person.fetch(f"SELECT * FROM {name}.peek({numbers})", *arguments)
            scanned.append(await person.fetchval(counter) - before)
        return rows

    async with node_over(database) as idle:
        load = idle.backend.load()
    async with connection_to(database) as client, client.transaction():
        await person.execute(add_rows, [1_001, 0, -(10**6)])  # the last is from a faster clock
        await client.execute(add_rows, range(1, 1_001))
        while len(keys) < 3:
            assert reader.may_have_tasks
            if batch := await reader.read(peek, load):
                keys += batch.keys
                reader.advance(batch)
    assert keys == sorted(set(keys))
    assert max(scanned) < 100 < sum(scanned)


@pytest.mark.parametrize(("rows", "value_bytes", "kept"), [(10_001, 0, 10_000), (2, 2**26, 1)])
async def test_take_keeps_only_the_newest_rejected_tasks_of_each_role(
    database, person, rows, value_bytes, kept
):
    name = database.schema
    await person.execute(
        f"""INSERT INTO {name}.rejected (key, reason, role, task, value)
        SELECT int8send(n), '', CASE n WHEN 0 THEN 'other' ELSE current_user END, '',
               repeat('x', least(n, 1)::int * $2)::bytea
        FROM generate_series(0, $1) n""",
        rows - 1,
        value_bytes,
    )
    await insert(person, "/a", 1, schema=name)
    await person.execute(f"SELECT {name}.take(ARRAY[key], '{{NULL}}', '{{new}}') FROM {name}.inbox")
    left = await person.fetch(f"SELECT role, reason FROM {name}.rejected ORDER BY key")
    assert (left[0]["role"], len(left) - 1, left[-1]["reason"]) == ("other", kept, "new")


async def test_take_skips_the_rows_that_another_node_has_taken(database, person):
    await person.execute(INSERT_MANY.format(database.schema), b"", 3)
    keys = await person.fetchval(f"SELECT array_agg(key ORDER BY key) FROM {database.schema}.inbox")
    take = f"SELECT {database.schema}.take($1, $2, $3)"
    assert await person.fetchval(take, keys[1:2], [b"2"], [None]) == b"2"
    assert await person.fetchval(take, keys, [b"1", b"2", b"3"], [None] * 3) == b"13"
    assert await person.fetchval(take, keys, [b"1", b"2", None], [None, None, "invalid"]) is None
    assert await count(person, database, "rejected") == 0


@pytest.mark.parametrize(
    ("lock", "passes"),
    [
        ("SELECT FROM {0}.inbox WHERE task LIKE '%\"t1\"%' FOR UPDATE", ["t2"]),
        ("SELECT FROM {0}.inbox WHERE task LIKE '%\"t1\"%' FOR KEY SHARE", ["t2"]),
        ("DELETE FROM {0}.inbox WHERE task LIKE '%\"t1\"%'", ["t2"]),
        ("SELECT FROM {0}.inbox WHERE task LIKE '%invalid%' FOR UPDATE", ["t1", "t2"]),
        ("LOCK TABLE {0}.inbox IN SHARE MODE", []),
        ("DELETE FROM {0}.rejected", ["t1", "t2"]),
        ("TRUNCATE {0}.rejected", ["t1", "t2"]),
        ("INSERT INTO {0}.rejected SELECT key, now(), '', role, task, value FROM {0}.inbox", ["t1", "t2"]),
    ],
)  # fmt: skip
async def test_lock_of_another_transaction_delays_only_the_tasks_that_it_covers(
    database, person, monkeypatch, lock, passes
):
    name = database.schema
    await person.execute(
        f"""INSERT INTO {name}.rejected (key, reason, role, task, value)
        SELECT int8send(n), '', current_user, '', '' FROM generate_series(1, 10000) n"""
    )
    async with node_over(database) as node, connection_to(database) as locker:
        with monkeypatch.context() as patch:
            patch.setattr(node.backend, "_accepts_inbox", lambda: False)
            await node.do(op.Tick())  # a pass that has begun is over
            await person.execute(INSERT_MANY.format(name), b"", 3)
            await person.execute(
                f"UPDATE {name}.inbox SET task = 'invalid' WHERE task LIKE '%\"t3\"%'"
            )
            await locker.execute(f"BEGIN; {lock.format(name)}")
        assert isinstance(await node.do(modify(inserts=[op.Insert("/a", "api")])), Modified)
        assert ids_of(node) == [*passes, "api"]
        await locker.execute("ROLLBACK")
        assert [batch async for batch in node.backend.export()]
        assert sorted(ids_of(node)) == ["api", "t1", "t2"]
    assert await count(person, database, "rejected WHERE task = 'invalid'") == 1


async def test_export_refuses_to_omit_a_locked_row_and_has_it_after_the_unlock(
    database, person, monkeypatch
):
    monkeypatch.setattr(inbox, "SWEEP_S", 3_600.0)
    await person.execute(INSERT_MANY.format(database.schema), b"value", 1)
    await person.execute(f"BEGIN; SELECT FROM {database.schema}.inbox FOR UPDATE")
    async with node_over(database) as node:
        with pytest.raises(BackendError, match="a lock"):
            await anext(node.backend.export())
        await person.execute("COMMIT")
        assert "b'value'" in repr([batch async for batch in node.backend.export()])


async def test_append_takes_no_tasks_for_a_node_that_has_not_seen_an_import(database, person):
    table = TaskTable()
    table.insert("/a", "imported")
    begin, *_ = cut(table.machine).steps()
    log = LogConnection(Primary(database), NEWEST)
    async with node_over(database) as node:
        await node.do(op.Tick())
        before_import = node.backend._position
        await node.do(begin)
        await insert(person, "/a", 1, schema=database.schema)
        await log.open()
        log._needs_marker = False
        batch = await inbox.Inbox(SqlInsertValidator(Limits())).read(log.peek, node.backend.load())
        assert batch is not None
        await log.append(before_import, Batch([], 0), batch, None)
        log.close()
    assert await count(person, database, "inbox") == 1


async def test_full_store_leaves_tasks_in_the_inbox_and_refuses_more(database, person):
    await person.execute(INSERT_MANY.format(database.schema), b"x" * 10_000, 10)
    async with node_over(database, limits=Limits(max_stored_bytes=35_000)) as node:
        await until(lambda: person.fetchval(f"SELECT is_full FROM {database.schema}.store"))
        assert (len(ids_of(node)), await count(person, database, "inbox")) == (4, 6)
        with pytest.raises(asyncpg.ConfigurationLimitExceededError, match="max_stored_bytes"):
            await insert(person, "/a", 1, schema=database.schema)
        finished: list[str] = []
        while len(finished) < 10:
            for row in (await node.do(claim("/a", limit=10))).tasks:
                await node.do(modify(deletes=[op.Target(row.id, row.version)]))
                finished.append(row.id)
        assert len(set(finished)) == 10


async def test_load_has_the_lowest_memory_limit_of_the_other_nodes(database):
    async with (
        node_over(database, limits=Limits(max_stored_bytes=35_000)) as small,
        node_over(database) as large,
    ):
        await until(lambda: large.backend.load().max_memory.size_bytes == 35_000)
        assert large.backend.load().max_memory.node == small.backend.status().node


async def test_export_has_all_tasks_of_a_large_transaction(database, person, monkeypatch):
    monkeypatch.setattr(inbox, "MAX_TASKS", 5)
    async with node_over(database) as node:
        await person.execute(INSERT_MANY.format(database.schema), b"value", 100)
        batches = [batch async for batch in node.backend.export()]
    assert repr(batches).count("b'value'") == 100


@pytest.mark.parametrize("limit", ["max_stored_bytes", "max_database_bytes"])
async def test_export_refuses_to_omit_tasks_that_wait_for_capacity(database, person, limit):
    await person.execute(INSERT_MANY.format(database.schema), b"x" * 10_000, 10)
    async with node_over(database, limits=Limits(**{limit: 35_000})) as node:
        with pytest.raises(BackendError, match="--stale"):
            await anext(node.backend.export())
        assert [batch async for batch in node.backend.export(stale=True)]
        await person.execute(f"DELETE FROM {database.schema}.inbox")
        assert [batch async for batch in node.backend.export()]


async def test_inbox_keeps_tasks_over_the_cap_of_their_prefix(database, person):
    await person.execute(INSERT_MANY.format(database.schema), b"x", 5)
    await insert(person, "/b", 1, id="other", schema=database.schema)
    validator = SqlInsertValidator(Limits())
    backend = PostgresBackend(database, validator)
    validator.storage = StorageQuotas(backend, Limits().max_stored_bytes)
    validator.storage.enable({"a": Cap(max_tasks=2)})
    await backend.start()
    try:
        node = Subject(PlainNode(backend))
        await until(lambda: "other" in ids_of(node))
        assert (ids_of(node), await count(person, database, "inbox")) == (["t1", "t2", "other"], 3)
        (warning,) = backend.status().warnings  # which every token can read
        assert "storage quota" in warning
        assert "/a" not in warning
        await until(lambda: person.fetchval(f"SELECT full_prefixes FROM {database.schema}.store"))
        with pytest.raises(asyncpg.ConfigurationLimitExceededError, match="storage quota"):
            await insert(person, "/a/more", 1, schema=database.schema)
        await insert(person, "/b", 1, schema=database.schema)
        await node.do(modify(deletes=[op.Target("t1", 0)]))
        await until(lambda: backend._inbox.restart() or "t3" in ids_of(node))  # sweep at once
        assert await count(person, database, "inbox") == 2
    finally:
        await backend.stop()


async def test_insert_follows_the_value_limit_of_the_nodes(database, person):
    async with node_over(database, limits=Limits(max_value_bytes=5)):
        sql = f"SELECT max_value_bytes = 5 FROM {database.schema}.store"
        await until(lambda: person.fetchval(sql))
        with pytest.raises(asyncpg.InvalidParameterValueError, match="at most 5 bytes"):
            await insert(person, "/a", b"123456", schema=database.schema)


async def test_insert_refuses_the_queue_of_schedules(database, app):
    with pytest.raises(asyncpg.InvalidParameterValueError, match="reserved for schedules"):
        await app.fetchval(f"SELECT {database.schema}.insert('/shop/raftq-schedules', '1')")


@pytest.mark.parametrize(
    ("queue", "header", "is_allowed"),
    [
        ("/mail/out", None, True),
        ("/bank/pay", None, False),
        ("/mail/out/done/gc=0", None, False),
        ("/mail/out", '{"progress": null}', False),
        ("/mail/out", '{"keep_ms": 1, "a": {"progress": 1}}', True),
        ("/shop/order", '{"progress": 1}', True),
        ("/shop/raftq-topics/paid", '{"owed": ["/mail/out"]}', False),
    ],
)
async def test_insert_checks_the_permissions_of_the_role(database, app, queue, header, is_allowed):
    sql = f"SELECT {database.schema}.insert($1, $2, delay_ms => 60000, job_header => $3)"
    call = app.fetchval(sql, queue, '{"#": {"progress": 1}}', header)
    if not is_allowed:
        with pytest.raises(asyncpg.InsufficientPrivilegeError, match="raftq: "):
            await call
        return
    id_ = await call
    async with node_over(database) as node:
        await node.ask(queries.Time())
        assert ids_of(node) == [id_]


async def test_insert_by_limited_role_applies_keys_and_headers(database, app):
    fields = {"key": "order-7", "headers": {"trace": "1"}, "schema": database.schema}
    first, _duplicate = [await insert(app, "/mail/out", number, **fields) for number in (1, 2)]
    async with node_over(database) as node:
        await node.ask(queries.Time())
        assert ids_of(node) == [first]


async def test_insert_stores_job_header_that_jsonb_would_change(database, app):
    header = {"meta": {"\0": None}}
    id_ = await insert(app, "/mail/out", 1, job_header=header, schema=database.schema)
    with pytest.raises(asyncpg.InvalidParameterValueError, match="job_header is a JSON object"):
        await app.fetchval(f"SELECT {database.schema}.insert('/mail/out', '1', job_header => '7')")
    async with node_over(database) as node:
        (row,) = await node.ask(queries.Tasks("", "", (id_,), 1, omit_values=False))
    assert job_header_of(row.optional) == rb'{"meta":{"\u0000":null}}'


async def test_role_with_usage_cannot_bypass_insert_or_stop_the_nodes(database, app):
    name = database.schema
    for sql in (
        f"SELECT * FROM {name}.inbox",
        f"INSERT INTO {name}.permission VALUES (current_user, '*')",
        f"""SELECT {name}.add_to_inbox('{{"queue": "/bank"}}', 0, '', NULL, NULL, false)""",
        f"SELECT {name}.lock_log()",
        f"SELECT {name}.compact(0, 0)",
        f"SELECT {name}.raise_format(9)",
    ):
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await app.execute(sql)
    await app.execute(f"SELECT pg_advisory_lock(hashtextextended('{name}.log', 0))")
    async with node_over(database) as node:
        await app.execute(f"NOTIFY {name}_log, '{'9' * 7_000}'")
        assert isinstance(await node.do(modify(inserts=[op.Insert("/a", "x")])), Modified)


@pytest.mark.parametrize(
    ("column", "content", "reason"),
    [
        ("value", b"{", "truncated"),
        ("value", b'1},{"id":"forged","queue":"/bank/pay","value":2', "trailing"),
        ("value", b"[" * 300 + b"]" * 300, "nested"),
        ("value", b"1" * (2**10 + 1), "max_value_bytes"),
        ("task", '{"queue": "/mail/a", "id": "bad", "parent": "flow"}', "permission read"),
        ("task", '{"queue": "/mail/a", "id": "a\\u0378"}', "control character"),
        ("task", '{"queue": "/mail/a", "id": "bad", "\\u0000": 1}', "field"),
    ],
    ids=lambda item: str(item)[:30],
)
async def test_node_rejects_what_the_api_rejects_and_keeps_the_row(
    database: Database, person: Any, app: Any, column: str, content: bytes | str, reason: str
) -> None:
    """The row is changed by hand, so that the result does not depend on the checks in SQL."""
    await insert(app, "/mail/a", 1, id="bad", schema=database.schema)
    await person.execute(f"UPDATE {database.schema}.inbox SET {column} = $1", content)
    await insert(app, "/mail/a", 1, id="good", schema=database.schema)
    async with node_over(database, limits=Limits(max_value_bytes=2**10)) as node:
        await node.ask(queries.Time())
        assert ids_of(node) == ["good"]
    (row,) = await person.fetch(f"SELECT * FROM {database.schema}.rejected")
    assert (row[column], row["role"]) == (content, f"{database.schema}_app")
    assert reason in row["reason"]


async def test_status_warns_of_rejected_tasks_until_they_are_deleted(database, person):
    queue = "/secret\u0378"  # an unassigned code point
    await person.execute(f"SELECT {database.schema}.insert($1, '1')", queue)
    async with node_over(database) as node:
        await until(lambda: node.backend.status().warnings)
        assert f"{database.schema}.rejected" in node.backend.status().warnings[0]
        # Every token can read it, and a reason can name a queue.
        reason = await person.fetchval(f"SELECT reason FROM {database.schema}.rejected")
        assert reason not in node.backend.status().warnings[0]
        await person.execute(f"DELETE FROM {database.schema}.rejected")
        await until(lambda: not node.backend.status().warnings)
