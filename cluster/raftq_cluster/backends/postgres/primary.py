"""Find the PostgreSQL primary among the configured hosts, and open all connections of a node to it.

A host is chosen only if all of this is true:

- It reports that it is writable.
- No responding host has a newer epoch. The epoch increases with each change of the primary.
- It passes the checks in ``Primary._check``.

The node chooses the host each time it opens its connection for the log. All other connections then use that same host,
so that none of them stays on an old primary.
"""

import asyncio
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from raftq_cluster.backends.postgres import connections, schema
from raftq_cluster.backends.postgres.connections import FAILURES, Address, Database
from raftq_cluster.backends.postgres.driver import Connection, ServerError
from raftq_cluster.config import StartError

# After finding a usable host, a node that reconnects waits this long for the other hosts, which may have a newer log. A
# node that has not seen the log yet uses the longer ``connections.WAIT_S``.
RECONNECT_WAIT_S: Final = 0.5
WATCH_S: Final = 3.0  # how often a node checks whether another host has become the primary
# While the schema is being restored from a dump, a starting node tries to connect again at this interval.
RESTORE_RETRY_S: Final = 1.0
# The SQLSTATE that the SQL functions raise while the schema is being restored from a dump.
_UNFINISHED_RESTORE: Final = "RQ006"
_CHECK: Final = """
SELECT {schema}.check_server(l.server, l.epoch, $1), (SELECT cluster_id FROM {schema}.store),
    current_setting('transaction_isolation')
FROM (SELECT) one LEFT JOIN (SELECT server, epoch FROM {schema}.log ORDER BY index DESC LIMIT 1) l ON true
"""


class Primary:
    """The PostgreSQL host that this node uses as the primary, with the epoch and cluster id found there."""

    def __init__(self, database: Database) -> None:
        self.database = database
        # The highest epoch that this node has seen. The log's epoch increases with each change of the primary.
        self.epoch = 0
        self.cluster_id = ""  # set by the first ``find``
        # Describes the server's ``synchronous_commit`` setting, for ``Status.durability``.
        self.durability = ""
        self._address: Address | None = None
        # The connection that the last call of ``find`` has returned.
        self._searcher: Connection | None = None
        self._followers: WeakSet[Connection] = WeakSet()
        # One timeout for each ``connect()`` call in progress. To abort those calls, ``find()`` expires their timeouts.
        self._attempts: set[asyncio.Timeout] = set()

    async def find(self) -> Connection:
        """Choose the primary, and return a connection to it. ``watch`` closes that connection after a failover.

        Raises ``StartError`` if no writable host is reachable, or if ``_check`` rejects the one with the newest log.
        The subclass ``UnfinishedRestoreError`` means that the schema is being restored, so a later call can succeed.
        """
        wait_s = RECONNECT_WAIT_S if self.epoch else connections.WAIT_S
        host = await connections.newest_host(self.database, self._check, wait_s)
        if host.address != self._address:
            self.close_followers()
            # Abort pending connection attempts, because the old host may never answer.
            while self._attempts:
                self._attempts.pop().reschedule(0)
        self._address = host.address
        self._searcher = host.connection
        self.epoch = max(self.epoch, host.rank.epoch)
        if not self.cluster_id:
            sql = (
                "SELECT cluster_id, current_setting('synchronous_commit')"  # noqa: S608 - validated name
                f" FROM {self.database.schema}.store"
            )
            ((self.cluster_id, commit),) = await host.connection.fetch(sql)
            self.durability = f"postgres (synchronous_commit = {commit})"
        return host.connection

    async def connect(self) -> Connection:
        """Open another connection to the host that ``find`` has chosen.

        The host is checked again, because the server behind an address can change. If no host was chosen yet, this
        method calls :meth:`find`.

        Raises:
            FAILURES, StartError: the database cannot be used at the moment. The caller should retry.
        """
        while address := self._address:
            try:
                async with asyncio.timeout(None) as attempt:
                    self._attempts.add(attempt)
                    connection = await connections.connect_to(self.database, address)
                    await self._check(connection)
            except TimeoutError:
                if attempt.expired():
                    continue
                raise
            finally:
                self._attempts.discard(attempt)
            if address == self._address:
                self._followers.add(connection)
                return connection
            connection.close()
        return await self.find()

    def close_followers(self) -> None:
        """Close the connections that ``connect`` has opened, because the log may have moved to another server."""
        for connection in list(self._followers):
            connection.close()

    async def watch(self) -> None:
        """Disconnect from the current primary if another host has taken over. Runs until cancelled."""
        while True:
            await asyncio.sleep(WATCH_S)
            # The search usually fails, because all other hosts are standbys. Then there is nothing to do.
            with suppress(*FAILURES, StartError):
                other = await connections.newest_host(
                    self.database, self._check, RECONNECT_WAIT_S, skipped=self._address
                )
                other.connection.close()
                is_newer = other.rank > (self.epoch, False) and other.address != self._address
                if is_newer and self._searcher is not None:
                    self._searcher.close()

    async def _check(self, connection: Connection) -> None:
        """Check the schema, the epoch, the cluster and the isolation level. Close the connection if one is wrong."""
        try:
            await schema.check(connection, self.database)
            sql = _CHECK.format(schema=self.database.schema)
            ((_, cluster_id, isolation),) = await connection.fetch(sql, self.epoch)
            _check_isolation(isolation)
            self._check_cluster(cluster_id)
        except ServerError as error:
            if error.sqlstate == _UNFINISHED_RESTORE:
                raise connections.UnfinishedRestoreError(str(error)) from None
            raise
        except StartError:
            connection.close()
            raise

    def _check_cluster(self, cluster_id: str | None) -> None:
        name = self.database.schema
        if cluster_id is None:
            raise schema.empty_table_error(name, "store")
        if self.cluster_id not in {"", cluster_id}:
            raise StartError(
                f"the schema {name} now belongs to another cluster; if you recreated it on purpose, restart the node"
            )


def _check_isolation(isolation: str) -> None:
    if isolation != "read committed":
        raise StartError(
            f"default_transaction_isolation of the database is {isolation!r}: raftq needs 'read committed',"
            " for example by ALTER ROLE … SET default_transaction_isolation"
        )
