"""Leases outlast a period in which a node could not write, whichever statement was delayed or has failed."""

import time
from collections.abc import AsyncIterator, Iterator
from itertools import cycle
from types import SimpleNamespace
from typing import Any, Final

import pytest
import pytest_asyncio
from tests.support.in_process.backend_subjects import Subject
from tests.support.postgres.nodes import connection_to, node_over
from tests.support.state_machine.task_table import START_MS, claim, modify

from raftq_cluster.backends.postgres import backend
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Time

pytestmark = pytest.mark.asyncio
LEASE_MS: Final = 2_000
OUTAGE_MS: Final = 3_000


class Lease:
    """A node with one leased task. The clocks of the node and of the database move only with ``now_ms``."""

    node: Subject

    def __init__(self) -> None:
        self.now_ms = START_MS
        self.append_delays_ms: Iterator[int] = iter(())  # until the database reads its clock

    def stamp(self) -> int:
        self.now_ms += next(self.append_delays_ms, 0)
        return self.now_ms

    async def has_expired(self, after_ms: int = 0) -> bool:
        self.now_ms += after_ms
        return bool((await self.node.do(claim("/a", lease_ms=LEASE_MS))).tasks)

    async def assert_extended(self) -> None:
        assert [await self.has_expired(ms) for ms in (0, OUTAGE_MS - 1, 1)] == [False, False, True]


@pytest_asyncio.fixture
async def lease(database: Database, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Lease]:
    lease = Lease()
    clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: lease.now_ms / 1_000})
    monkeypatch.setattr(backend, "time", clock)
    # Otherwise the test could move the clocks during a round trip of a background loop.
    monkeypatch.setattr(backend.Readiness, "start", lambda *_, **__: None)
    for loop in (backend.Peers, backend.Maintenance):
        monkeypatch.setattr(loop, "run", _do_nothing)
    async with node_over(database, clock=lambda: lease.now_ms) as lease.node:
        lease.node.backend._connection._test_clock = lease.stamp
        await lease.node.run(modify(inserts=[op.Insert("/a", "t")]), claim("/a", lease_ms=LEASE_MS))
        yield lease


async def _do_nothing(_self: object) -> None:
    pass


async def test_lease_expires_on_time_at_an_idle_node(lease):
    assert await lease.has_expired(LEASE_MS)


async def test_lease_outlasts_each_late_append(lease):
    for _ in range(5):
        lease.append_delays_ms = iter([OUTAGE_MS])
        await lease.node.do(op.Tick())
        await lease.node.do(op.Tick())
        await lease.assert_extended()


async def test_lease_outlasts_a_late_append_of_sql_inserts_on_every_node(lease, database):
    async with connection_to(database) as person:
        await person.execute(f"SELECT {database.schema}.insert('/b', '1')")
    lease.append_delays_ms = iter([OUTAGE_MS])
    await lease.node.ask(Time())
    assert lease.now_ms == START_MS + OUTAGE_MS
    async with node_over(database, clock=lambda: lease.now_ms) as lease.node:
        await lease.assert_extended()


@pytest.mark.parametrize("is_reading", [False, True])
async def test_lease_outlasts_a_slow_statement_that_appends_nothing(lease, is_reading):
    async def check() -> None:
        lease.now_ms = max(lease.now_ms, START_MS + OUTAGE_MS)

    lease.node.backend._values.check = check
    await (lease.node.ask(Time()) if is_reading else lease.node.do(op.Tick()))
    await lease.node.do(op.Tick())
    await lease.assert_extended()


async def test_lease_outlasts_a_failure_that_leaves_the_log_connection_open(lease):
    errors: list[Any] = [StartError("values cannot be read")]

    async def check() -> None:
        if errors:
            raise errors.pop()

    lease.node.backend._values.check = check
    lease.now_ms += OUTAGE_MS
    await lease.assert_extended()


@pytest.mark.parametrize("delays_ms", [[1_500], [4_000], [1_500, 0], [4_000, 0, 0]], ids=str)
@pytest.mark.parametrize("idle_ms", [0, 500])
async def test_lease_expires_if_the_database_is_always_slow(lease, delays_ms, idle_ms):
    lease.append_delays_ms = cycle(delays_ms)
    while not await lease.has_expired(idle_ms):
        await lease.node.do(op.Tick())
        assert lease.now_ms < START_MS + 25_000


async def test_lease_outlasts_an_outage_after_many_stalls(lease):
    lease.append_delays_ms = iter([1_500, 0] * 3 + [45_000])
    for _ in range(7):
        await lease.node.do(op.Tick())
    assert not await lease.has_expired()
