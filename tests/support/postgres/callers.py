"""Send requests to PostgreSQL backends, and check their answers against what a ``LogObserver`` has seen."""

import asyncio
from collections import Counter
from itertools import count
from random import Random
from typing import Any, Final

from raftq_cluster.backends.api import UNAVAILABLE, UNKNOWN, Backend
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import NotDone
from tests.support.postgres.log_observer import LogObserver
from tests.support.state_machine.task_table import claim, modify

_PUTS: Final = "/puts"  # these tasks are deleted, and never claimed
_SQL_INSERTS: Final = "/sql"  # these tasks are claimed, and never deleted
_LEASE_MS: Final = 3_600_000


class Callers:
    """Each method sends one request. If it returns a future, that is done once the request is answered."""

    def __init__(self, log: LogObserver, random: Random) -> None:
        self._log = log
        self._random = random
        self._numbers = count(1)
        self._answers: dict[str, list[tuple[int, Any]]] = {}  # log indexes and outcomes, by name
        self._sql_inserts: set[str] = set()
        self._wrong_reads: list[str] = []
        self._pending: list[asyncio.Future[None]] = []

    def write(self, node: Backend) -> asyncio.Future[None]:
        """Insert a task, and perhaps delete an earlier one."""
        name = f"put-{next(self._numbers)}"
        operations = [modify(inserts=[op.Insert(_PUTS, name, value=b"1", encoding=op.BYTES)])]
        puts = sorted(id_ for id_ in self._log.states[-1] if id_.startswith("put"))
        if len(puts) > self._random.randint(2, 8):
            operations.append(modify(deletes=[op.Target(self._random.choice(puts), 0)]))
        return self._submit(node, name, operations)

    def claim(self, node: Backend) -> asyncio.Future[None]:
        name = f"claim-{next(self._numbers)}"
        return self._submit(node, name, [claim(_SQL_INSERTS, claimant=name, lease_ms=_LEASE_MS)])

    def insert_by_sql(self) -> None:
        self._sql_inserts.add(name := f"sql-{next(self._numbers)}")
        self._log.execute("SELECT raftq.insert_bytes(%s, '', %s)", _SQL_INSERTS, name)

    def read(self, node: Backend) -> asyncio.Future[None]:
        """List all tasks."""
        self._log.update()
        reading = self._read(node, len(self._log.states) - 1, {*self._sql_inserts})
        return self._track(asyncio.ensure_future(reading))

    async def _read(self, node: Any, first_state: int, sql_inserts: set[str]) -> None:
        await node.read(queries.Time())
        ids = frozenset(node._machine.tasks)
        self._log.update()
        if ids not in self._log.states[first_state:]:
            self._wrong_reads.append(
                f"the log has not had this state during the read: {sorted(ids)}"
            )
        if missing := sql_inserts - ids - self._log.lost:
            self._wrong_reads.append(f"a read lacks earlier SQL inserts: {sorted(missing)}")

    def _submit(self, node: Backend, name: str, operations: list[Any]) -> asyncio.Future[None]:
        answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        answers = self._answers[name] = []

        def sink(index: int, outcomes: Any) -> None:
            answers.append((index, outcomes[0]))
            if not answered.done():
                answered.set_result(None)

        node.submit(operations, sink)
        return self._track(answered)

    def _track(self, answered: asyncio.Future[None]) -> asyncio.Future[None]:
        self._pending.append(answered)
        return asyncio.shield(answered)

    async def wait_for_answers(self) -> None:
        while self._pending:
            await self._pending.pop()

    def check(self) -> None:
        """Check all requests so far. They must have been answered."""
        self._log.update()
        assert not self._wrong_reads, self._wrong_reads[0]
        repeated = [name for name, times in Counter(self._log.names()).items() if times > 1]
        assert not repeated, f"applied twice: {repeated}"
        for name, answers in self._answers.items():
            assert len(answers) == 1, f"{name} has the answers {answers}"
            ((index, outcome),) = answers
            logged = self._log.indexes[name]
            if isinstance(outcome, NotDone):
                is_true = outcome.code == UNKNOWN or (outcome.code == UNAVAILABLE and not logged)
            elif name.startswith("claim"):
                is_true = index in logged or not (logged or outcome.tasks)
            else:
                is_true = index in logged and outcome.inserted
            assert is_true, f"{name} is logged at {logged}, but has got {outcome} at {index}"
