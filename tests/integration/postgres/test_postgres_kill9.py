"""``kill -9`` of the database server under load.

Acknowledged writes survive, refused writes have no effect, and nothing is done twice.
"""

import asyncio
import time

from tests.support.in_process.backend_subjects import NodeOverPostgres, Subject
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.server import PostgresServer, fresh_schema
from tests.support.state_machine.task_table import modify
from tests.support.waiting import until

from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Modified, NotDone

WORKERS = 8
KILLS = 3
BETWEEN = 100  # changes that are acknowledged from one kill to the next
DURABLE = {"fsync": "on", "shared_buffers": "64MB"}
RESTART_S = 60.0


class Ledger:
    """What callers were told."""

    def __init__(self) -> None:
        self.inserted: set[str] = set()
        self.deleted: set[str] = set()
        self.not_inserted: set[str] = set()
        self.unknown: set[str] = set()
        self.is_over = False

    async def more(self, changes: int) -> None:
        """Wait until so many more have been acknowledged."""
        wanted = len(self.inserted) + 2 * len(self.deleted) + changes
        await until(lambda: len(self.inserted) + 2 * len(self.deleted) >= wanted)

    async def work(self, subject: Subject, name: str) -> None:
        number = 0
        while not self.is_over:
            number += 1
            id_ = f"{name}-{number}"
            outcome = await subject.do(modify(inserts=[op.Insert("/a", id_)]))
            if isinstance(outcome, NotDone):
                (self.unknown if outcome.code == "outcome_unknown" else self.not_inserted).add(id_)
                continue
            assert isinstance(outcome, Modified), outcome
            self.inserted.add(id_)
            if number % 2:
                continue
            version = outcome.inserted[0].version
            outcome = await subject.do(modify(deletes=[op.Target(id_, version)]))
            if isinstance(outcome, Modified):
                self.inserted.remove(id_)
                self.deleted.add(id_)
            else:
                assert isinstance(outcome, NotDone), outcome
                if outcome.code == "outcome_unknown":
                    self.inserted.remove(id_)
                    self.unknown.add(id_)


def restart(server: PostgresServer) -> None:
    """Start it again; its killed children may hold its memory for a moment."""
    deadline = time.monotonic() + RESTART_S
    while True:
        try:
            server.start()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
        else:
            return


async def go_through(server: PostgresServer, database: Database) -> tuple[Ledger, list[str], int]:
    backend = postgres_backend(database)
    await backend.start()
    node = NodeOverPostgres(server, database)
    node.backend = backend
    subject = Subject(node)
    ledger = Ledger()
    workers = [asyncio.create_task(ledger.work(subject, f"w{number}")) for number in range(WORKERS)]
    for _ in range(KILLS):
        await ledger.more(BETWEEN)
        server.kill()
        restart(server)
    await ledger.more(BETWEEN)
    ledger.is_over = True
    await asyncio.wait_for(asyncio.gather(*workers), RESTART_S)
    answer = await backend.read(queries.Tasks("/a", "", (), 1_000_000, omit_values=True))
    counted = backend.load().tasks
    await backend.stop()
    return ledger, [row.id for row in answer.value], counted


def test_killed_server_loses_no_acknowledged_write() -> None:
    server = PostgresServer(DURABLE)

    async def run() -> tuple[Ledger, list[str], int]:
        async with fresh_schema(server) as database:
            return await go_through(server, database)

    try:
        server.start()
        ledger, found, counted = asyncio.run(run())
    finally:
        server.remove()
    there = set(found)
    assert len(found) == len(there) == counted
    assert ledger.inserted - there == set(), "acknowledged, and lost"
    assert ledger.deleted & there == set(), "deleted, and back"
    assert ledger.not_inserted & there == set(), "said not to be done, and done"
    assert there - ledger.inserted <= ledger.unknown
    assert len(ledger.inserted) > KILLS * WORKERS
