"""The connection over which a node reads the log and appends to it. The SQL functions are in ``sql/``.

Before a connection is made, and during a slow append, clients may have been unable to renew their leases. So the next
append first logs the marker entry ``AFTER_GAP``, which gives the leases a grace period (see ``LeaseGrace``).

The inbox is the table of tasks that applications have inserted by SQL. An append first moves them into the log,
unless the caller holds the inbox, as during an import.
"""

import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from uuid import UUID, uuid4

import asyncpg

from raftq_cluster.backends.postgres import connections, schema
from raftq_cluster.backends.postgres.batches import Batch
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.codec.entries import encode_entry, encode_segment
from raftq_cluster.config import StartError
from raftq_cluster.core.operations import Tick

# The values of ``Row.kind``, which says what ``Row.entry`` contains.
OPERATIONS: Final = 0  # a node's batch
TASKS: Final = 1  # tasks from the inbox
PROMOTION: Final = 2  # nothing: a standby has become the primary
INBOX: Final = 3  # not an entry: the inbox has tasks that the next ``append`` will log
FORMAT: Final = 4  # nothing: an operator has raised the log format

MAX_ROWS: Final = 500  # one call returns at most this many rows, and about MAX_BYTES bytes
MAX_BYTES: Final = 16 * 2**20
MIN_TIMEOUT_MS: Final = 5_000  # the database's own timeouts must allow a commit this much time
SLOW_S: Final = 1.0  # an append slower than this may have kept clients from renewing leases
# An encoded entry has a time, which this backend ignores in favour of ``Row.at_ms``. So that field serves as a tag: it
# is 1 in the marker and 0 in every batch, and all nodes can recognize the marker by its bytes.
AFTER_GAP: Final = encode_entry(1, 0, [encode_segment([Tick()])])
# The SQLSTATE codes that the SQL functions raise.
_NOT_IN_LOG: Final = "RQ003"
_FORMAT_TOO_NEW: Final = "RQ004"
_SELECT_SETTINGS: Final = """
SELECT current_setting('transaction_isolation'), {schema}.timeline(),
    (SELECT array_agg(name ORDER BY name) FROM pg_settings
        WHERE name IN ('lock_timeout', 'statement_timeout') AND setting::bigint BETWEEN 1 AND $1)
"""
_BEGIN: Final = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = 5000"


class NotInLogError(Exception):
    """The log lacks this node's last applied entry: commits are lost, or the log was trimmed while the node lagged."""


class UnusableLogError(Exception):
    """This version cannot read the log, or part of it is missing. The message is one sentence for the operator."""


class Position(NamedTuple):
    """The last entry that a node has applied."""

    log_index: int
    id: UUID


START: Final = Position(0, UUID(int=0))


class Row(NamedTuple):
    """An entry of the log."""

    log_index: int
    id: UUID
    at_ms: int
    timeline: int
    kind: int
    format: int
    entry: bytes  # may be empty if it is the node's own


class StoreInfo(NamedTuple):
    """What a node reads about the store once, at its start."""

    cluster_id: str = ""
    durability: str = ""  # for ``Status``


async def read_store_info(database: Database) -> StoreInfo:
    """Read the facts about a store, over a connection of its own."""
    sql = f"SELECT cluster_id, current_setting('synchronous_commit') FROM {database.schema}.store"  # noqa: S608 - validated name
    connection = await connect(database)
    try:
        cluster_id, commit = await connection.fetchrow(sql)
    finally:
        connection.terminate()
    return StoreInfo(cluster_id, f"postgres (synchronous_commit = {commit})")


def is_full_reply(rows: Sequence[Row]) -> bool:
    """Return whether one call could not have returned more rows, so that the log may have further entries."""
    return len(rows) >= MAX_ROWS or sum([len(row.entry) for row in rows]) >= MAX_BYTES


async def fetch(connection: asyncpg.Connection, database: Database, sql: str, *values: Any) -> Any:
    """Run one query and return its rows. After an error, close the connection, because nothing is rolled back.

    Behind a connection pooler the query runs in an explicit transaction. Otherwise the pooler could send its prepare
    and execute steps to different server connections.
    """
    if database.listens:  # there is no pooler
        return await connection.fetch(sql, *values)
    await connection.execute(_BEGIN)
    rows = await connection.fetch(sql, *values)
    await connection.execute("COMMIT")
    return rows


async def connect(database: Database, seen_timeline: int = 0) -> asyncpg.Connection:
    """Connect, and check the schema, the server's settings and its timeline.

    A timeline below ``seen_timeline`` means that the server is an old primary that a standby has replaced.

    Raises:
        StartError: the connection or one of the checks failed.
    """
    connection, _ = await _connect_and_check(database, seen_timeline)
    return connection


async def _connect_and_check(
    database: Database, seen_timeline: int
) -> tuple[asyncpg.Connection, int]:
    """Return a checked connection and the server's timeline."""
    connection = await connections.connect(database)
    try:
        async with connection.transaction():
            await schema.check(connection, database)
            sql = _SELECT_SETTINGS.format(schema=database.schema)
            isolation, timeline, short_timeouts = await connection.fetchrow(sql, MIN_TIMEOUT_MS - 1)
        _check_settings(isolation, short_timeouts)
        _check_timeline(timeline, seen_timeline)
    except BaseException:  # including a cancellation by the caller's timeout
        connection.terminate()
        raise
    return connection, timeline


def _check_timeline(timeline: int, seen_timeline: int) -> None:
    if timeline < seen_timeline:
        raise StartError(
            f"the server has timeline {timeline}, and this node has seen {seen_timeline}:"
            " another server has taken over from it"
        )


def _check_settings(isolation: str, short_timeouts: list[str] | None) -> None:
    if isolation != "read committed":
        raise StartError(
            f"default_transaction_isolation of the database is {isolation!r}: raftq needs 'read committed',"
            " for example by ALTER ROLE … SET default_transaction_isolation"
        )
    if short_timeouts:
        raise StartError(
            f"{short_timeouts[0]} of the database is below {MIN_TIMEOUT_MS} ms, and a commit can take longer:"
            f" raise it for the role of the nodes, for example by ALTER ROLE … SET {short_timeouts[0]} = 0"
        )


class _AppendArguments(NamedTuple):
    """The arguments of the SQL function ``append`` that follow the node's position, with their names in SQL."""

    seen_timeline: int
    reads_format: int
    holds: bool  # keep new tasks in the inbox
    # The first append over this connection. It checks whether the tables were copied to another server, and if so
    # repairs the transaction ids in the inbox.
    is_first: bool
    new_id: UUID
    new_entry: bytes
    test_ms: int | None


class LogConnection:
    """Reads the log and appends to it. Any error closes the connection, and the next ``open`` reconnects.

    Below, ``FAILURES`` stands for the driver's exceptions, which ``connections`` lists.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.timeline = 0  # PostgreSQL's timeline, which each promotion of a standby increases
        self._connection: asyncpg.Connection | None = None
        self._is_new = True  # no batch has been appended over this connection yet
        self._was_slow = False  # the last append took longer than ``SLOW_S``
        self._read_sql = f"SELECT * FROM {database.schema}.read($1, $2, $3)"  # noqa: S608 - validated name
        self._append_sql = (
            f"SELECT * FROM {database.schema}.append($1, $2, $3, $4, $5, $6, $7, $8, $9)"  # noqa: S608 - validated name
        )

    async def open(self) -> None:
        """Connect if there is no open connection. Call this before each ``read`` and ``append``.

        Raises:
            FAILURES, StartError, TimeoutError: try again.
        """
        if self._connection is None or self._connection.is_closed():
            self.close()
            self._connection, self.timeline = await _connect_and_check(self.database, self.timeline)

    async def read(self, after: Position) -> list[Row]:
        """Return the entries after ``after``, up to ``MAX_ROWS`` and about ``MAX_BYTES``.

        If the inbox has new tasks, the first row has the kind ``INBOX``.

        Raises:
            NotInLogError: the log does not have ``after``.
            FAILURES, StartError, TimeoutError: try again.
        """
        return await self._fetch(self._read_sql, *after, self.timeline)

    async def append(
        self,
        after: Position,
        batch: Batch,
        reads_format: int,
        *,
        hold_inbox: bool,
        test_ms: int | None,
    ) -> list[Row]:
        """Append a batch unless the log already has it, and return the entries after ``after``.

        If the batch is not among them, apply them and call again: a reply has limited size, and the database appends
        nothing for a node that is more than ``MAX_ROWS`` entries behind. ``test_ms`` replaces the database's clock.

        Raises:
            NotInLogError: the log does not have ``after``.
            UnusableLogError: the log has a newer format than ``reads_format``.
            FAILURES, StartError, TimeoutError: the batch may have been appended; call again.
        """
        earlier: list[Row] = []
        if self._is_new or self._was_slow:
            marker_id = uuid4()
            earlier = await self._append_marker(marker_id, after, reads_format, test_ms)
            last = earlier[-1]
            if last.id != marker_id:  # this node is far behind, and must apply these rows first
                return earlier
            if any(row.id == batch.id for row in earlier):  # an attempt whose reply was lost
                return earlier
            after = Position(last.log_index, last.id)
        began_s = time.monotonic()
        arguments = _AppendArguments(
            seen_timeline=self.timeline,
            reads_format=reads_format,
            holds=hold_inbox,
            is_first=False,
            new_id=batch.id,
            new_entry=batch.entry,
            test_ms=test_ms,
        )
        rows = await self._fetch(self._append_sql, *after, *arguments)
        self._is_new, self._was_slow = False, time.monotonic() - began_s > SLOW_S
        return earlier + rows

    async def _append_marker(
        self, id_: UUID, after: Position, reads_format: int, test_ms: int | None
    ) -> list[Row]:
        """Append ``AFTER_GAP``, and return the entries after ``after``, as ``append`` does for a batch.

        The inbox is held back, because its entry would come before the marker and its time would expire the leases.
        """
        arguments = _AppendArguments(
            seen_timeline=self.timeline,
            reads_format=reads_format,
            holds=True,
            is_first=self._is_new,
            new_id=id_,
            new_entry=AFTER_GAP,
            test_ms=test_ms,
        )
        rows = await self._fetch(self._append_sql, *after, *arguments)
        # If the marker is the only new entry, the database sends its row without the bytes.
        return [row._replace(entry=AFTER_GAP) if row.id == id_ else row for row in rows]

    async def _fetch(self, sql: str, *values: Any) -> list[Row]:
        try:
            return [
                Row._make(row) for row in await fetch(self._connection, self.database, sql, *values)
            ]
        except asyncpg.PostgresError as error:
            self.close()
            if error.sqlstate == _NOT_IN_LOG:
                raise NotInLogError from None
            if error.sqlstate == _FORMAT_TOO_NEW:
                raise UnusableLogError(f"{error}: install a newer raftq") from None
            raise
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection. Idempotent."""
        connection, self._connection, self._is_new = self._connection, None, True
        if connection is not None:
            connection.terminate()
