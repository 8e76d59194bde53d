"""Four nodes on PostgreSQL, deployed as in the chaos test, with inserts by SQL and the maintenance of a database."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

import asyncpg

import raftq
from raftq.postgres import insert
from raftq.wire.verification import VerifyReply
from tests.chaos.cluster import PROGRAM
from tests.chaos.postgres import PROXIES, Deployment
from tests.chaos.raftqd import POSTGRES_LOG_BYTES
from tests.chaos.timeline import MIB
from tests.checkers.history import HARNESS_ERROR
from tests.soak.application import RECEIPTS, payload_of
from tests.soak.cluster import FAULT_S, SNAPSHOT_BYTES, STEADY_NODE, Injector, use_new_threads
from tests.soak.events import Acknowledged, Cancelled, Counted, LogMeasured, Usage
from tests.soak.options import Options
from tests.soak.resources import CONNECTIONS, LOG, TABLE
from tests.soak.traffic import SQL, TRANSIENT, Traffic
from tests.support.postgres.cutting_proxy import CuttingProxy
from tests.support.postgres.sizes import LOG_AFTER_SNAPSHOT, TABLE_BYTES
from tests.support.processes.node import NodeProcess
from tests.workloads.sql import SQL_FAILURES

NODES: Final = 4  # one for each way to connect
# Snapshots come more often than by default, so autovacuum does too.
_SETTINGS: Final = {"autovacuum_naptime": "10s", "max_connections": "100"}
_SQL_S: Final = 20.0  # for a transaction or a sample
_SAMPLE_S: Final = 5.0
_ROLLBACK_SHARE: Final = 0.15
_OLD_SNAPSHOT_SHARE: Final = 0.2  # of a cycle: one minute
_VERIFY_ATTEMPTS: Final = 10
_VERIFY_S: Final = 120
_STILL_S: Final = 1.0  # the log stands still for less time than makes a node unready
_CLIENTS: Final = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
# Upper estimates of what a snapshot holds.
_WAITING_TASK_BYTES: Final = 120
_SCHEDULE_BYTES: Final = 500
_WORK_BYTES: Final = 12 * MIB  # the application's tasks, and the large values that are in memory
_DELAY_BYTES: Final = (
    32 * MIB
)  # about a minute of the load, in which faults can keep a snapshot from being stored


def max_log_bytes(options: Options) -> int:
    """Return the bound of the log after the stored snapshot. The next one is due at twice the size of a snapshot.

    The load is known, so this is lower than the backend's ``LOG_BOUND``, which holds under any load.
    """
    state_bytes = _WAITING_TASK_BYTES * options.waiting + _SCHEDULE_BYTES * options.schedules
    return max(SNAPSHOT_BYTES, 2 * (state_bytes + _WORK_BYTES)) + _DELAY_BYTES


@asynccontextmanager
async def _connection_to(dsn: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(dsn, statement_cache_size=0)
    try:
        yield connection
    finally:
        connection.terminate()


async def _digest_of(client: raftq.AsyncClient) -> VerifyReply:
    async with asyncio.timeout(_VERIFY_S):
        reply = await client.cluster.verify()
        while reply.members[0].state == "pending":
            reply = await client.cluster.verify(reply.entry)
    return reply


class PostgresCluster:
    """Implements ``Cluster``. Each fault comes about once in ``cycle_s``."""

    _deployment: Deployment

    def __init__(self, options: Options, folder: Path, traffic: Traffic, cycle_s: float) -> None:
        self._options, self._folder = options, folder
        self._traffic, self._cycle_s = traffic, cycle_s

    async def start(self, stack: AsyncExitStack) -> str:
        use_new_threads()
        os.environ[POSTGRES_LOG_BYTES] = str(SNAPSHOT_BYTES)
        proxies = [await stack.enter_async_context(CuttingProxy(0)) for _ in range(PROXIES)]
        self._deployment = Deployment(self._folder, proxies, NODES, PROGRAM, _SETTINGS)
        self._deployment.spared = {STEADY_NODE}
        stack.callback(self._deployment.close)
        await self._deployment.start()
        return f"{NODES} nodes with PostgreSQL"

    def processes(self) -> dict[str, NodeProcess]:
        return self._deployment.nodes

    def address(self, node: str, listener: str) -> str:
        return "{}:{}".format(*self._deployment.address(node, listener))

    def all_addresses(self, listener: str) -> list[str]:
        return [self.address(node, listener) for node in self.processes()]

    def starts(self) -> int:
        return self._deployment.node_starts

    # --- faults ---------------------------------------------------------------------------------

    def faults(self) -> dict[str, Injector]:
        deployment = self._deployment
        return {
            "cut_connections": deployment.cut_connections,
            "terminate": deployment.terminate,
            "restart_pooler": deployment.restart_pooler,
            "crash_primary": deployment.crash_primary,
            "promote": deployment.promote,
            "kill_node": deployment.kill_node,
            "pause_node": partial(self._stall, deployment.pause_node),
            "isolate_node": self._isolate_node,
            "old_snapshot": self._hold_old_snapshot,
            "reindex": self._reindex,
        }

    async def _stall(self, inject: Callable[[Random], Awaitable[str]], rng: Random) -> None:
        if finding := await inject(rng):
            self._traffic.report(finding)
        self._traffic.record(Counted("stalled nodes"))

    async def _isolate_node(self, rng: Random) -> None:
        await self._stall(self._deployment.isolate_node, rng)
        # The proxy would keep the dead connections open, which TCP keepalive ends in a real network.
        self._deployment.hang_up()

    async def _hold_old_snapshot(self, _rng: Random) -> None:
        """Keep vacuum from removing rows, as ``pg_dump`` does."""
        async with _connection_to(self._deployment.primary.dsn) as connection:
            await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
            await connection.execute(LOG_AFTER_SNAPSHOT)
            await self._traffic.pause(_OLD_SNAPSHOT_SHARE * self._cycle_s)

    async def _reindex(self, _rng: Random) -> None:
        async with _connection_to(self._deployment.primary.dsn) as connection:
            try:
                await connection.execute("REINDEX SCHEMA CONCURRENTLY raftq")
            except asyncpg.PostgresError as error:
                self._traffic.report(f"unexpected response: REINDEX: {error!r}")

    async def recover(self) -> None:
        await self._restart_crashed_nodes()
        try:
            await asyncio.wait_for(self._deployment.recover(), FAULT_S)
        except TimeoutError:
            self._traffic.report(f"no progress: a node accepts no writes after {FAULT_S:g} s")

    async def _restart_crashed_nodes(self) -> None:
        for name, node in self.processes().items():
            if not node.is_running:
                self._traffic.report(f"node crashed: {name}: {node.logs()[-300:]}")
                await self._deployment.start_node(node)

    # --- inserts by SQL -------------------------------------------------------------------------

    def producers(self) -> list[Coroutine[Any, Any, None]]:
        return [self._traffic.produce(SQL, 1, self._insert)]

    async def _insert(self, item: str) -> None:
        """Insert a receipt in a transaction, directly or through PgBouncer. If that fails, it may arrive or not."""
        rng = Random(f"{self._options.seed}/{item}")
        dsn = rng.choice((self._deployment.dsn, self._deployment.pooler.dsn))
        is_committed = rng.random() > _ROLLBACK_SHARE
        verb = "commit" if is_committed else "rollback"

        async def transact() -> None:
            async with asyncio.timeout(_SQL_S), _connection_to(dsn) as connection:
                await connection.execute("BEGIN")
                await insert(connection, RECEIPTS, {"item": item, "payload": payload_of(item)})
                await asyncio.sleep(3 * rng.random() ** 3)  # so that some commit after later ones
                await connection.execute(verb)

        with suppress(*SQL_FAILURES):
            await self._traffic.request(SQL, verb, transact, ())
            self._traffic.record(Acknowledged(item) if is_committed else Cancelled(item))

    # --- checks ---------------------------------------------------------------------------------

    async def watch(self) -> None:
        while True:
            with suppress(*SQL_FAILURES):  # a fault is on
                await asyncio.wait_for(self._sample(), _SQL_S)
            await asyncio.sleep(_SAMPLE_S)

    async def _sample(self) -> None:
        record = self._traffic.record
        async with _connection_to(self._deployment.primary.dsn) as connection:
            log_bytes = await connection.fetchval(LOG_AFTER_SNAPSHOT)
            record(LogMeasured(log_bytes, max_log_bytes(self._options)))
            clients = await connection.fetchval(_CLIENTS)
            record(Usage("database", {LOG: round(log_bytes / MIB, 2), CONNECTIONS: clients}))
            for table, size_bytes in await connection.fetch(TABLE_BYTES):
                record(Usage(table, {TABLE: round(size_bytes / MIB, 2)}))

    async def verify(self) -> None:
        """Compare the digests. Each node computes its own at its last entry, so repeat until that is the same one."""
        await self._restart_crashed_nodes()
        for name, node in self.processes().items():
            if "this replica differs" in node.logs():
                self._traffic.report(f"replicas differ: {name} has logged a mismatch of the hashes")
        async with AsyncExitStack() as stack:
            clients = [
                await stack.enter_async_context(raftq.AsyncClient(node.http_url))
                for node in self.processes().values()
            ]
            for _ in range(_VERIFY_ATTEMPTS):
                with suppress(*TRANSIENT):
                    await asyncio.gather(*(it.queues(exact=RECEIPTS) for it in clients))  # connects
                    if self._compare(await self._digests(clients)):
                        return
                await asyncio.sleep(1)
        self._traffic.report(f"{HARNESS_ERROR}the nodes had no digests of the same entry")

    async def _digests(self, clients: list[raftq.AsyncClient]) -> list[VerifyReply]:
        """Hold the lock of the log while the nodes catch up and begin, because schedules never stop appending."""
        async with _connection_to(self._deployment.primary.dsn) as connection:
            await connection.execute("BEGIN; SELECT raftq.lock_log()")
            await asyncio.sleep(_STILL_S / 2)
            replies = asyncio.gather(*map(_digest_of, clients))
            await asyncio.sleep(_STILL_S / 2)
            await connection.execute("ROLLBACK")
        return await replies

    def _compare(self, replies: list[VerifyReply]) -> bool:
        """Report a difference. Return False if the replies cannot be compared."""
        own = {it.members[0].id: it.members[0] for it in replies}
        is_complete = own.keys() == self.processes().keys() and all(
            it.state != "none" for it in own.values()
        )
        if not is_complete or len({it.entry for it in replies}) > 1:
            return False
        digests = {name: it.digest or it.state for name, it in own.items()}
        if len(set(digests.values())) > 1 or not all(it.digest for it in own.values()):
            self._traffic.report(
                f"replicas differ: entry {replies[0].entry} has the digests {digests}"
            )
        return True
