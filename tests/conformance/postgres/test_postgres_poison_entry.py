"""Nodes on PostgreSQL stop at a poison entry, and continue after ``raftqd recover`` with everything else."""

import asyncio
import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.processes.poisoned_raftqd import raise_on_poison_tasks
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq.wire.export_file import Reader
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.poison_entry import Recovery
from raftq_cluster.backends.postgres import recovery
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.config import StartError
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Modified, NotDone
from raftq_cluster.process.cli import raftqd

pytestmark = pytest.mark.asyncio
POISON = put("x", "/poison")


async def ids_in(subject: Subject) -> set[str]:
    await subject.ask(queries.Time())
    return set(subject.backend._machine.tasks)


async def insert_by_sql(database: Database, queue: str, id_: str) -> None:
    async with connection_to(database) as person:
        await person.execute(f"SELECT {database.schema}.insert($1, '1', $2)", queue, id_)


async def poison(database: Database) -> str:
    """Stop a node at an entry with the tasks b, x and c, after task a. Return its fatal message."""
    fatal: list[str] = []
    async with node_over(database, on_fatal=fatal.append) as node:
        await node.do(put("a"))
        outcomes = await node.run(put("b"), POISON, put("c"))
    assert all(isinstance(item, NotDone) and item.code == "outcome_unknown" for item in outcomes)
    (message,) = fatal
    return message


async def run_command_in(message: str, *flags: str) -> Result:
    _, *arguments = shlex.split(message.partition("on one node only: ")[2])
    return await asyncio.to_thread(CliRunner().invoke, raftqd, [*arguments, *flags])


async def test_recover_keeps_all_other_writes_and_the_inbox(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    raise_on_poison_tasks(monkeypatch)
    message = await poison(database)
    await insert_by_sql(database, "/q", "during-the-outage")
    with pytest.raises(StartError) as raised:
        async with node_over(database):
            pass
    assert raised.value.sentence == message

    result = await run_command_in(message, "--yes")
    assert result.exit_code == 0, result.stderr
    assert "is not a poison entry here" in (await run_command_in(message, "--yes")).stderr
    async with node_over(database) as one, node_over(database) as two:
        await one.do(put("new"))
        assert await ids_in(one) == await ids_in(two) == {*"abc", "during-the-outage", "new"}


async def test_recover_keeps_the_other_sql_inserts_of_a_poison_entry(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    raise_on_poison_tasks(monkeypatch)
    fatal: list[str] = []
    async with node_over(database, on_fatal=fatal.append), connection_to(database) as person:
        insert = f"{database.schema}.insert"
        await person.execute(
            f"SELECT {insert}('/q', '1', 'a'), {insert}('/poison', '1', 'x'), {insert}('/q', '1', 'b')"
        )
        await until(lambda: fatal)
    assert (await run_command_in(fatal[0], "--yes")).exit_code == 0
    async with node_over(database) as node:
        await node.do(put("new"))
        assert await ids_in(node) == {"a", "b", "new"}


async def test_recover_prepares_no_named_statement(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    """By default, PgBouncer before 1.24 leaves such a statement in a session that other clients get next.

    See ``max_prepared_statements`` in its manual. Unlike a node, the command does not ask for ``--postgres-poll``.
    """
    raise_on_poison_tasks(monkeypatch)
    message = await poison(database)
    close, prepared = Connection.close, []

    def note_and_close(connection: Connection) -> None:
        prepared.extend(connection._prepared)
        close(connection)

    monkeypatch.setattr(Connection, "close", note_and_close)
    assert (await run_command_in(message, "--yes")).exit_code == 0
    assert prepared == []


async def test_recover_exports_the_inbox_too_and_leaves_the_log(
    database: Database, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    raise_on_poison_tasks(monkeypatch)
    message = await poison(database)
    await insert_by_sql(database, "/q", "during-the-outage")
    for name in ("first", "second"):  # the log still has the poison entry at the second run
        assert (await run_command_in(message, "--export", str(tmp_path / name))).exit_code == 0
    reader = Reader()
    list(reader.feed((tmp_path / "second").read_bytes()))
    assert reader.end().counts.tasks == 4


async def test_recover_refuses_while_a_node_runs_and_fences_one_that_it_cannot_see(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with node_over(database, node_id="healthy") as healthy, connection_to(database) as person:
        old_state = healthy.backend._machine
        raise_on_poison_tasks(monkeypatch, lambda state: state is not old_state)
        message = await poison(database)
        assert isinstance(await healthy.do(put("later")), Modified)
        assert "x" in await ids_in(healthy)
        await until(lambda: recovery.running_nodes(person, database))
        assert "nodes are running: healthy" in (await run_command_in(message, "--yes")).stderr

        monkeypatch.setattr(recovery, "RUNNING_S", -60)  # as if the node were frozen
        assert (await run_command_in(message, "--yes")).exit_code == 0
        await healthy.do(put("new"))
        assert await ids_in(healthy) == {*"abc", "later", "new"}


async def test_replace_log_refuses_a_log_that_has_grown_since_the_replay(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with connection_to(database) as person:
        with monkeypatch.context() as patch:
            raise_on_poison_tasks(patch)
            await poison(database)
            index = await person.fetchval(f"SELECT max(index) FROM {database.schema}.log")
            decisions = Recovery(index)
            replayed = await recovery.replay(person, Primary(database), decisions, None)
        async with node_over(database) as node:
            await node.do(put("later"))
        with pytest.raises(StartError, match="the log has changed during the recovery"):
            await recovery.replace_log(person, database, replayed)
    async with node_over(database) as node:
        assert await ids_in(node) == {*"abcx", "later"}


async def test_read_fails_if_a_poison_entry_comes_between_its_steps(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    raise_on_poison_tasks(monkeypatch)
    async with node_over(database) as node:
        monkeypatch.setattr(node.backend._pages, "answer", lambda *_: node.do(POISON))
        with pytest.raises(BackendError, match="the node is not running"):
            await node.ask(queries.Time())
