"""The move from the tables of version 1: while programs go on inserting, nothing is left behind."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import asyncpg
import pytest
import pytest_asyncio
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.postgres.nodes import node_over, person_at
from tests.support.postgres.server import shared_server
from tests.support.state_machine.moves import cut
from tests.support.state_machine.task_table import TaskTable, claim, modify

from raftq.postgres import insert as insert_in_own_transaction
from raftq_cluster.backends.postgres import schema
from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries

pytestmark = pytest.mark.asyncio

NAME = f"raftq_v{os.getpid()}"
OLD_TABLES = (Path(__file__).parents[2] / "support" / "old_tables.sql").read_text("utf-8")
ALL = queries.Tasks("/a", "", (), 100_000, omit_values=True)


@pytest_asyncio.fixture
async def old() -> AsyncIterator[Database]:
    database = Database(shared_server().dsn, NAME)
    async with person_at(database) as person:
        await person.execute(
            schema.in_schema(OLD_TABLES, NAME).replace("SCHEMA raftq", f"SCHEMA {NAME}")
        )
        yield database
        await person.execute("SET client_min_messages = warning")
        await person.execute(f"DROP SCHEMA {NAME} CASCADE")


async def test_an_upgrade_of_the_tables_changes_nothing_and_says_what_to_do(old: Database) -> None:
    async with person_at(old) as person:
        tables = f"SELECT count(*) FROM pg_class WHERE relnamespace = '{NAME}'::regnamespace"
        before = await person.fetchval(tables)
        for init in (False, True):
            with pytest.raises(StartError, match="nothing was changed: run raftqd pg move"):
                await schema.migrate(person, NAME, init=init)
        with pytest.raises(StartError, match="raftqd pg move"):
            await PostgresBackend(old).start()
        assert await person.fetchval(tables) == before


class Program:
    """Inserts all the time, and repeats a transaction that it should repeat."""

    def __init__(self, database: Database, name: str) -> None:
        self._database = database
        self._name = name
        self.inserted: list[str] = []
        self.is_over = False

    async def run(self) -> None:
        async with person_at(self._database) as connection:
            while not self.is_over:
                id_ = f"{self._name}-{len(self.inserted)}"
                try:
                    async with connection.transaction():
                        await insert_in_own_transaction(connection, "/a", 1, id=id_, schema=NAME)
                except asyncpg.SerializationError:
                    continue
                self.inserted.append(id_)

    async def more(self, tasks: int = 10) -> None:
        """Wait until it has inserted so many more."""
        wanted = len(self.inserted) + tasks
        while len(self.inserted) < wanted:
            await asyncio.sleep(0)


async def test_programs_that_insert_throughout_the_move_leave_nothing_behind(old: Database) -> None:
    programs = [Program(old, f"p{number}") for number in range(4)]
    async with person_at(old) as person:
        running = [asyncio.ensure_future(program.run()) for program in programs]
        await programs[0].more()
        await schema.move(person, NAME)
        await programs[0].more()
        async with node_over(old) as node:
            refused = await node.do(modify(inserts=[op.Insert("/a", "early")]))
            assert (refused.code, "raftq import" in refused.detail) == ("unavailable", True)
            assert await node.ask(ALL) == []
            exported = TaskTable()
            for (id_,) in await person.fetch(f"SELECT id FROM {NAME}.task"):
                exported.insert("/a", id_)
            await programs[1].more()
            await node.backend.import_state(cut(exported.machine))
            await programs[2].more()
            for program in programs:
                program.is_over = True
            await asyncio.gather(*running)
            await person.execute(f"SELECT {NAME}.drop_old_tables()")
        async with node_over(old) as node:
            expected = sorted(id_ for program in programs for id_ in program.inserted)
            assert sorted(row.id for row in await node.ask(ALL)) == expected
            assert len((await node.do(claim("/a"))).tasks) == 1


async def test_what_programs_insert_before_the_import_arrives_although_nothing_follows(
    old: Database,
) -> None:
    async with person_at(old) as person:
        await schema.move(person, NAME)
        await insert_in_own_transaction(person, "/a", 1, id="meanwhile", schema=NAME)
    async with node_over(old) as node:
        (warning,) = node.backend.status().warnings
        assert "raftq import" in warning
        await node.backend.import_state(cut(TaskTable().machine))
        assert node.backend.status().warnings == ()
        async with asyncio.timeout(ANSWER_S):
            while not await node.ask(ALL):
                pass
