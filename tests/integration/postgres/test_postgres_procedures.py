"""What the procedures of ``docs/procedures.md`` do with the tables of a PostgreSQL schema."""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import pytest
from tests.support.postgres.server import fresh_flags, shared_server
from tests.support.processes.cluster import until
from tests.support.processes.hasty_raftqd import POISONED, PROGRAM
from tests.support.processes.node import NodeProcess, run_module, run_raftqd

import raftq

Flags = tuple[str, ...]


@pytest.fixture
def flags() -> Iterator[Flags]:
    with fresh_flags(shared_server()) as flags:
        yield flags


def end_tasks(node: NodeProcess, *values: str) -> None:
    with raftq.Client(node.text_url) as client:
        client.configure("q", history="1d")
        for value in values:
            client.delete(client.put("q", value))


def history_of(node: NodeProcess) -> list[str]:
    with raftq.Client(node.text_url) as client:
        page = client.search_history()
    assert not page.gaps
    return [record.value for record in reversed(page.records)]


def tables_with(text: str, flags: Flags) -> set[str]:
    columns = {"log": "entry", "snapshot": "records", "history": "convert_to(value, 'UTF8')"}

    async def find() -> set[str]:
        connection = await asyncpg.connect(flags[3])
        found = set()
        for table, column in columns.items():
            sql = (
                f"SELECT count(*) FROM {flags[5]}.{table} WHERE position($1::bytea IN {column}) > 0"
            )
            if await connection.fetchval(sql, text.encode()):
                found.add(table)
        await connection.close()
        return found

    return asyncio.run(find())


def test_erasure_leaves_no_row_with_the_data(tmp_path: Path, flags: Flags) -> None:
    first, second = (NodeProcess(tmp_path / name, *flags, program=PROGRAM) for name in "ab")
    with first, second, raftq.Client(first.text_url) as client:
        end_tasks(first, "ada, born 1815", "bob")
        assert (len(history_of(first)), tables_with("1815", flags)) == (2, {"log", "history"})
        client.put("q", "waiting")
        client.delete_history(text="ada")
        until(lambda: all("purged erased" in it.logs() for it in (first, second)), "the purges")
        assert (tables_with("born 1815", flags), history_of(second)) == (set(), ["bob"])
        assert [task.value for task in client.tasks("q")] == ["waiting"]


def test_recover_keeps_the_history_without_a_gap(tmp_path: Path, flags: Flags) -> None:
    env = {POISONED: "1"}
    with NodeProcess(tmp_path / "a", *flags, program=PROGRAM, env=env) as node:
        end_tasks(node, "before")
        with raftq.Client(node.text_url, timeout=1) as client, pytest.raises(raftq.RaftqError):
            client.put("/poison", 1)
        node.wait()
        (entry,) = set(re.findall(r"raftqd recover (\d+)", node.logs()))
        command = (PROGRAM, "recover", entry, "--yes", *flags)
        until(lambda: not run_module(*command, cwd=tmp_path, env=env).returncode, "it recovers")
        end_tasks(node.start(), "after")
        assert history_of(node) == ["before", "after"]


def test_history_backup_and_restore_work_between_backends(tmp_path: Path, flags: Flags) -> None:
    def copy(name: str, source: Flags, target: Flags) -> None:
        for command, settings in (("backup", source), ("restore", target)):
            result = run_raftqd("history", command, name, *settings, cwd=tmp_path)
            assert result.returncode == 0, result.stderr

    raft, postgres = NodeProcess(tmp_path / "raft"), NodeProcess(tmp_path / "pg", *flags)
    with raft, postgres:
        for node, value in ((raft, "in raft"), (postgres, "in postgres")):
            end_tasks(node, value)
            assert history_of(node) == [value]
        for name in ("first", "again"):
            copy(name, ("--data-dir", "raft"), flags)
        copy("back", flags, ("--data-dir", "raft"))
        assert history_of(raft) == history_of(postgres) == ["in raft", "in postgres"]
