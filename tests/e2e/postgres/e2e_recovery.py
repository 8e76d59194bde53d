"""The manual's recovery procedures for PostgreSQL, with its own commands. ``scripts/e2e postgres`` runs this file.

Each runs once as it is, and once after a restart of every process that has survived. No task may be missing.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import pytest
import pytest_asyncio
from tests.support.postgres.server import PostgresServer, find_binaries
from tests.support.postgres.standby import PostgresPair
from tests.support.processes.cluster import until
from tests.support.processes.hasty_raftqd import POISONED, PROGRAM
from tests.support.processes.node import NodeProcess, child_environment

import raftq

pytestmark = [pytest.mark.asyncio, pytest.mark.parametrize("restarts", [False, True])]
DOCS: Final = Path(__file__).parents[3] / "docs"
TASKS: Final = 300
ENV: Final = {POISONED: "1"}


def value_of(number: int) -> str:
    return f"{number:08}" * 2_048  # 16 KiB


def command_in(page: str, beginning: str) -> str:
    """Return the command in the manual that begins like this."""
    text = (DOCS / page).read_text()
    return text[text.index(beginning) :].split("\n")[0].split("`")[0]


class Site:
    """Two nodes on a primary and its standby.

    Call its methods in a thread: the standby streams through the event loop.
    """

    def __init__(self, pair: PostgresPair, folder: Path, stack: ExitStack) -> None:
        self.pair, self.folder = pair, folder
        self.flags = ("--backend", "postgres", "--postgres-dsn", pair.place.dsn)
        self.nodes = [
            NodeProcess(folder / it, *self.flags, program=PROGRAM, env=ENV) for it in "ab"
        ]
        for node in self.nodes:
            stack.callback(node.kill)

    def start_nodes(self) -> None:
        for node in self.nodes:
            node.kill()
            node.start()

    def fill(self, numbers: range) -> None:
        with raftq.Client(self.nodes[0].text_url, timeout=60) as client:
            inserts = [raftq.Insert("q", value_of(number), id=f"t{number}") for number in numbers]
            for first in range(0, len(inserts), 20):
                client.modify(inserts=inserts[first : first + 20])

    def has_tasks(self, count: int, *nodes: NodeProcess) -> None:
        for node in nodes or self.nodes:
            with raftq.Client(node.text_url, timeout=60) as client:
                found = {task.id: task.value for task in client.tasks("q", limit=1_000)}
            assert len(found) == count
            assert found == {f"t{number}": value_of(number) for number in range(count)}

    def shell(self, command: str) -> bool:
        programs = (str(find_binaries()), str(Path(sys.executable).parent), os.environ["PATH"])
        env = {**ENV, "PATH": os.pathsep.join(programs), "RAFTQ_POSTGRES_DSN": self.pair.place.dsn}
        command = command.replace("raftqd ", f"python -m {PROGRAM} ")
        command = command.replace(" DSN", ' "$RAFTQ_POSTGRES_DSN"')
        done = subprocess.run(
            ["sh", "-c", command], cwd=self.folder, env=child_environment(env), check=False
        )
        return done.returncode == 0

    def poison(self) -> str:
        """Stop both nodes with a poison entry, and return its index."""
        with raftq.Client(self.nodes[0].text_url, timeout=1) as client, suppress(raftq.RaftqError):
            client.put("/poison", 1)
        for node in self.nodes:
            node.wait()
        return self.nodes[0].logs().split("raftqd recover ")[1].split()[0]


def restart(server: PostgresServer) -> None:
    """Call this in the main thread, because a server ends with the thread that has started it."""
    server.crash()
    server.start()


@pytest_asyncio.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    pair = PostgresPair(is_synchronous=False)
    for server in (pair.primary, pair.standby):
        server.settings |= {"wal_log_hints": "on", "wal_keep_size": "256MB"}  # for pg_rewind
    async with pair:
        with ExitStack() as stack:
            site = Site(pair, tmp_path, stack)
            await asyncio.to_thread(site.start_nodes)
            await asyncio.to_thread(site.fill, range(TASKS))
            yield site


async def test_restore_from_pg_dump(site: Site, restarts: bool) -> None:
    assert site.shell(command_in("postgres.md", "pg_dump --format"))
    site.fill(range(TASKS, TASKS + 50))
    if restarts:
        restart(site.pair.primary)
        site.start_nodes()
    restore = command_in("postgres.md", "pg_restore --clean")
    if not site.shell(f"{restore} 2>errors"):  # the manual says to stop the nodes after a deadlock
        assert "deadlock detected" in (site.folder / "errors").read_text()
        site.has_tasks(TASKS + 50)
        for node in site.nodes:
            node.kill()
        assert site.shell(restore)
        site.start_nodes()
    site.has_tasks(TASKS)
    site.fill(range(TASKS, TASKS + 1))
    site.has_tasks(TASKS + 1)


async def test_recover_from_a_poison_entry(site: Site, restarts: bool) -> None:
    entry = site.poison()
    if restarts:
        restart(site.pair.primary)
    assert site.shell(command_in("recovery.md", "pg_dump --schema"))
    recover = command_in("recovery.md", "raftqd recover 5012 --backend").replace("5012", entry)

    assert site.shell(f"{recover} --export raftq.export")
    with NodeProcess(site.folder / "new") as new:
        restore = command_in("backup.md", "raftq import raftq.export --url")
        assert site.shell(restore.replace("raftqs://NEW:7979", new.text_url))
        site.has_tasks(TASKS, new)

    until(lambda: site.shell(f"{recover} --yes"), "the last heartbeats are old enough")
    site.start_nodes()
    site.has_tasks(TASKS)


async def test_failover_and_pg_rewind(site: Site, restarts: bool) -> None:
    old, new = site.pair.primary, site.pair.standby
    await site.pair.catch_up()
    await asyncio.to_thread(old.stop)
    await site.pair.promote()
    site.fill(range(TASKS, 2 * TASKS))
    if restarts:  # also the old primary, against the manual's advice
        restart(new)
        old.start()
        site.start_nodes()
        site.has_tasks(2 * TASKS)
        old.stop()
    data = str(old.folder / "data")
    new.run("psql", "--command", "CHECKPOINT", new.dsn)
    old.run(
        "pg_rewind", "--write-recovery-conf", "--no-sync", "-D", data, "--source-server", new.dsn
    )
    old.start()
    site.has_tasks(2 * TASKS)
