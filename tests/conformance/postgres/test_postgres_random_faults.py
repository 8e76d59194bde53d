"""Three nodes share a log with tiny limits, while random faults strike before and after each of their statements.

In each round, one node is the victim. While it waits for the database, the other nodes write and store snapshots, its
callers time out, its request or reply is lost, or the log loses its last commits. No timer runs, so the other nodes
fall behind until they are used. The test checks that:

1. Each caller is answered once.
2. ``unavailable`` was not applied, a success was, and nothing is applied twice.
3. A read sees all earlier writes.
4. The digests of all nodes are equal at the end, and a new node has the same.

A seed fixes the random choices, but not how a node's snapshot interleaves with its round trips. So a failure logs its
steps. ``scripts/e2e postgres-faults`` runs more seeds.
"""

import asyncio
import logging
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from random import Random
from typing import Any, Final

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from tests.support.in_process.backend_subjects import ANSWER_S
from tests.support.postgres.backends import postgres_backend
from tests.support.postgres.callers import Callers
from tests.support.postgres.log_observer import LogObserver
from tests.support.postgres.server import shared_server

from raftq_cluster.backends.postgres import backend, inbox, log_connection, schema, snapshots
from raftq_cluster.backends.postgres.backend import PostgresBackend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.backends.postgres.maintenance import Maintenance
from raftq_cluster.backends.postgres.notifications import Peers
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.backends.readiness import Readiness
from raftq_cluster.core import queries

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

FIRST_SEED: Final = int(os.environ.get("TEST_FIRST_SEED", "0"))
SEEDS: Final = int(os.environ.get("TEST_SEEDS", "6"))
ROUNDS: Final = 15
FAULTS_PER_ROUND: Final = 12
# The chance of one more fault at a step. A snapshot has many statements, which would otherwise get most faults.
FAULT_CHANCES: Final = {"BEGIN": 0.6, ".append": 0.6, ".snapshot": 0.15}
MAX_ROWS: Final = 3
# The statements of a round trip, a load and a snapshot. The others only check a new connection.
STEP: Final = re.compile(
    r"\.(append|read|peek|snapshot|check_node|compact|lock)\b|SELECT at|BEGIN|COMMIT"
)

_log = logging.getLogger(__name__)
_node_name: ContextVar[str] = ContextVar("node_name", default="")  # a node's tasks inherit it


@pytest.fixture(autouse=True)
def _tiny_limits_and_no_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_connection, "MAX_ROWS", MAX_ROWS)
    monkeypatch.setattr(log_connection, "MAX_LOCKED_BYTES", 100)
    monkeypatch.setattr(snapshots, "ENTRIES_KEPT", 1)
    monkeypatch.setattr(snapshots, "RECORDS", 2)
    monkeypatch.setattr(snapshots, "_PARTS_PER_STATEMENT", 4)
    for module, name in (snapshots, "RETRY_S"), (snapshots, "BUSY_S"), (backend, "_RETRY_DELAY_S"):
        monkeypatch.setattr(module, name, 0)
    for module, name in (inbox, "PASS_S"), (inbox, "SWEEP_S"), (backend, "REQUEST_TIMEOUT_S"):
        monkeypatch.setattr(module, name, ANSWER_S)
    for owner, loop in (Peers, "run"), (Maintenance, "run"), (Primary, "watch"):
        monkeypatch.setattr(owner, loop, lambda _: asyncio.sleep(0))
    monkeypatch.setattr(Readiness, "start", lambda *_, **__: None)


class Run:
    """The nodes of one seed, and their faults."""

    def __init__(self, observer: LogObserver, random: Random) -> None:
        self.nodes: dict[str, PostgresBackend] = {}
        self.callers = Callers(observer, random)
        self._observer = observer
        self._random = random
        self._victim = ""
        self._faults: list[Callable[[], Awaitable[None]]] = []  # the kinds of this round
        self._faults_left = 0
        self._in_transaction: set[Connection] = set()

    async def play_round(self) -> None:
        self._victim = self._random.choice(sorted(self.nodes))
        faults = [
            self.callers_time_out,
            self.other_node_writes,
            self.other_node_stores_snapshot,
            self.application_inserts,
            self.log_loses_commits,
            self.connection_breaks,
        ]
        # With few kinds in a round, each pair of them meets more often.
        self._faults = [
            self.victim_gets_request,
            *self._random.choices(faults, [3, 3, 1, 2, 2, 3], k=3),
        ]
        self._faults_left = FAULTS_PER_ROUND
        _log.warning("the victim is %s", self._victim)
        victim = self.nodes[self._victim]
        for request in victim._snapshots.request, victim._inbox.request_sweep:
            if self._random.random() < 0.3:
                request()
        await self.victim_gets_request()
        await self._wait_for_victim()
        self._faults_left = 0
        self.callers.read(victim)  # ends after any fault that has begun
        await self._wait_for_victim()
        self.callers.check()

    async def _wait_for_victim(self) -> None:
        await self.callers.wait_for_answers()
        await self.nodes[self._victim]._snapshots.latest_index()
        await self.callers.wait_for_answers()

    def with_faults(
        self, statement: Callable[..., Awaitable[Any]]
    ) -> Callable[..., Awaitable[Any]]:
        """Wrap ``Connection.fetch`` or ``Connection.execute``."""

        async def wrapped(connection: Connection, sql: str, *values: Any) -> Any:
            if not (step := STEP.search(sql)):
                return await statement(connection, sql, *values)
            await self._strike(connection, "before", step[0])
            if step[0] == "BEGIN":
                self._in_transaction.add(connection)
            elif step[0] == "COMMIT":
                self._observer.update()
            result = await statement(connection, sql, *values)
            await self._strike(connection, "after", step[0])
            return result

        return wrapped

    async def _strike(self, connection: Connection, when: str, step: str) -> None:
        while (
            _node_name.get() == self._victim
            and self._faults_left > 0
            and self._random.random() < FAULT_CHANCES.get(step, 0.4)
        ):
            self._faults_left -= 1
            fault = self._random.choice(self._faults)
            _log.warning("%s %s: %s", when, step, fault.__name__)
            try:
                await fault()
            except ConnectionResetError:
                connection.close()
                raise

    async def victim_gets_request(self) -> None:
        callers = self.callers
        request = self._random.choice([callers.write, callers.write, callers.claim, callers.read])
        request(self.nodes[self._victim])

    async def callers_time_out(self) -> None:
        self.nodes[self._victim]._fail_overdue(float("inf"))

    async def other_node_writes(self) -> None:
        node = self._other_node()
        for _ in range(self._random.randint(1, MAX_ROWS + 1)):
            await self._random.choice([self.callers.write, self.callers.claim])(node)
        self.callers.read(self.nodes[self._victim])

    async def other_node_stores_snapshot(self) -> None:
        await self.callers.write(node := self._other_node())
        node._snapshots.request()
        await self.callers.read(node)
        await node._snapshots.latest_index()

    async def application_inserts(self) -> None:
        self.callers.insert_by_sql()
        await self.victim_gets_request()

    async def log_loses_commits(self) -> None:
        """End the open transactions. The other connections stay open, as they do behind a pooler."""
        while self._in_transaction:
            self._in_transaction.pop().close()
        self._observer.lose_commits(self._random)

    async def connection_breaks(self) -> None:
        raise ConnectionResetError

    def _other_node(self) -> PostgresBackend:
        return self.nodes[self._random.choice(sorted(self.nodes.keys() - {self._victim}))]


@asynccontextmanager
async def observed_schema() -> AsyncIterator[tuple[Database, LogObserver]]:
    """Create a schema whose SQL functions return at most ``MAX_ROWS`` entries."""
    name = f"raftq_faults_{os.getpid()}"
    dsn = make_conninfo(shared_server().dsn, connect_timeout=int(ANSWER_S))
    script, replaced = re.subn(r"(LIMIT|after \+) 500\b", rf"\1 {MAX_ROWS}", schema.script(name))
    assert replaced == 2
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute(script.encode())
        try:
            yield Database(dsn, name, statement_s=ANSWER_S), LogObserver(connection, name)
        finally:
            connection.execute(f"DROP SCHEMA {name} CASCADE".encode())


@asynccontextmanager
async def running_node(
    name: str, database: Database, random: Random
) -> AsyncIterator[PostgresBackend]:
    """Start a node. It may behave as behind a pooler, and may move all values to the database."""
    fatal: list[str] = []
    database = database._replace(listens=random.random() < 0.5)
    node = postgres_backend(database, spills_all=random.random() < 0.3, on_fatal=fatal.append)
    token = _node_name.set(name)
    await node.start()
    _node_name.reset(token)
    try:
        await node.read(queries.Time())
        yield node
    finally:
        node._fail_overdue(float("inf"))
        await node.stop()
        assert not fatal


async def digests_at_one_index(nodes: list[PostgresBackend]) -> set[str]:
    """Repeat the reads if a node has appended in between, for example to move values to the database."""
    while True:
        results = [await node.read(queries.Digest()) for node in nodes]
        if len({result.index for result in results}) == 1:
            return {result.value for result in results}


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
async def test_backends_keep_their_guarantees_under_random_faults(seed, monkeypatch):
    random = Random(seed)
    async with AsyncExitStack() as stack:
        database, log = await stack.enter_async_context(observed_schema())
        run = Run(log, random)
        for method in "fetch", "execute":
            monkeypatch.setattr(Connection, method, run.with_faults(getattr(Connection, method)))
        for name in "abc":
            run.nodes[name] = await stack.enter_async_context(running_node(name, database, random))
        for _ in range(ROUNDS):
            await asyncio.wait_for(run.play_round(), ANSWER_S)

        # Delete the values that the snapshot has marked. A digest reads every value that is still needed.
        log.execute("DELETE FROM raftq.value WHERE id IN (SELECT id FROM raftq.unused_value)")
        async with asyncio.timeout(ANSWER_S):
            nodes = [*run.nodes.values()]
            nodes.append(await stack.enter_async_context(running_node("new", database, random)))
            for node in nodes:
                await run.callers.read(node)
            digests = await digests_at_one_index(nodes)
        run.callers.check()
        assert len(digests) == 1
        assert all(digests)
