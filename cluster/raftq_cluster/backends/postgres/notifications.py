"""Notice when other nodes or applications write to the database, and announce this node to the other nodes.

The node receives notifications on one connection, with LISTEN. Notifications can be lost, so the node also polls the
log once a second. Behind PgBouncer there are no notifications, and the node polls every 50 ms. Once a second the node
also updates its row in the table ``member``, reads the rows of the other nodes, and publishes its limits for the SQL
function ``insert``.

After the node has committed an append to the log, it notifies the other nodes in a separate transaction, over the
LISTEN connection. A NOTIFY inside the append's transaction would slow down appends, because PostgreSQL commits only one
notifying transaction at a time.
"""

import asyncio
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, Protocol, cast
from uuid import UUID, uuid4

from raftq_cluster.backends.api import DigestOf, WarningsOf, WorkersOf, skipped_release
from raftq_cluster.backends.lasting_failure import LastingFailure
from raftq_cluster.backends.postgres.connections import FAILURES, Session, error_message
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.backends.postgres.hash_check import Applied, HashCheck
from raftq_cluster.backends.postgres.log_connection import START
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.backends.status import NO_LIMIT, MemberStatus, NodeLimit, WorkerStatus
from raftq_cluster.backends.worker_lists import decode_workers, encode_workers
from raftq_cluster.config import StartError
from raftq_cluster.core.rules import oldest_peer_format
from raftq_cluster.version import VERSION

HEARTBEAT_S: Final = 1.0  # interval for updating the table ``member`` and polling the log
POLL_S: Final = 0.05  # how often the log is polled if LISTEN/NOTIFY is not available
RUNNING_S: Final = 5  # a node counts as running for this long after its last heartbeat
MEMBER_EXPIRY_S: Final = 60  # a node whose row has not been updated for this long counts as gone
# An SQL expression that lets a commit skip the wait for the disk and standbys. It is used for notifications and
# heartbeats, because losing one is harmless.
_NO_WAIT: Final = "set_config('synchronous_commit', 'off', true)"
_NOTIFY: Final = f"SELECT {_NO_WAIT}, pg_notify($1, $2)"
# The longest notification payload that is parsed as a log index. Any database role can send a notification, and a very
# long payload would make ``int`` raise.
_MAX_INDEX_DIGITS: Final = 19
# The heartbeat statement. It deletes the rows of expired nodes, and writes this node's row. It returns the rows of the
# other nodes, with columns that match the fields of ``Peer``.
_UPDATE_MEMBERS: Final = """
WITH gone AS (
    DELETE FROM {schema}.member WHERE seen_at < clock_timestamp() - interval '{expiry_s} s' AND session <> $1),
me AS (
    INSERT INTO {schema}.member (session, name, http, text, version, applied, applied_id, applied_hash, reads_format,
        workers, warnings, max_stored_bytes, needed_index, tokens_digest)
    SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14 FROM {no_wait}
    ON CONFLICT (session) DO UPDATE SET http = excluded.http, text = excluded.text, applied = excluded.applied,
        workers = excluded.workers, warnings = excluded.warnings, seen_at = excluded.seen_at,
        needed_index = excluded.needed_index, applied_id = excluded.applied_id, applied_hash = excluded.applied_hash,
        tokens_digest = excluded.tokens_digest)
SELECT m.session, m.name, m.http, m.text, m.version, m.applied, m.reads_format, m.workers, m.warnings,
    m.max_stored_bytes, coalesce(m.tokens_digest, ''),
    greatest(extract(epoch FROM clock_timestamp() - m.seen_at) * 1000, 0)::bigint,
    greatest(extract(epoch FROM clock_timestamp() - m.started_at) * 1000, 0)::bigint, m.applied_id, m.applied_hash
FROM {schema}.member m
WHERE m.session <> $1 AND m.seen_at >= clock_timestamp() - interval '{expiry_s} s' ORDER BY m.name, m.session
"""
# Writes the limits for SQL inserts to the table ``store`` if they have changed. The statement also returns whether the
# table ``rejected``, which keeps invalid SQL inserts, has any rows.
_UPDATE_LIMITS: Final = """
WITH published AS (
    UPDATE {schema}.store SET max_value_bytes = $1, is_full = $2, full_prefixes = $3
    WHERE (max_value_bytes, is_full, full_prefixes) <> ($1, $2, $3))
SELECT {no_wait}, EXISTS (SELECT FROM {schema}.rejected)
"""


class Peer(NamedTuple):
    """A node that uses the schema, as its row in the table ``member`` describes it."""

    session: UUID
    name: str
    http: str
    text: str
    version: str
    applied: int
    reads_format: int
    workers: tuple[WorkerStatus, ...]
    warnings: Sequence[str]
    max_stored_bytes: int
    tokens_digest: str
    silent_ms: int  # time since the node last updated its row
    up_ms: int
    applied_id: UUID = START.id
    applied_hash: str = ""

    def status(self, verified: int | None) -> MemberStatus:
        return MemberStatus(
            id=self.name,
            role="leader",
            peer="",
            http=self.http,
            text=self.text,
            applied=self.applied,
            lag=0,  # not reported, because ``applied`` is up to a second old
            last_contact_ms=self.silent_ms,
            version=self.version,
            workers=self.workers,
            up_ms=self.up_ms,
            warnings=tuple(self.warnings),
            verified=verified or 0,
            has_diverged=verified is None,
            tokens_digest=self.tokens_digest,
        )


class InsertLimits(NamedTuple):
    """The limits that a node writes to the table ``store``, so that the SQL function ``insert`` can enforce them."""

    max_value_bytes: int
    is_full: bool
    # The queue name prefixes that are over their storage quota. Tasks that are inserted by SQL into these queues stay
    # in the table ``inbox`` until there is room.
    full_prefixes: list[str]


class Reader(Protocol):
    """What this module needs from the node that reads the log."""

    def applied(self) -> int:
        """Return the index of the last applied entry."""
        ...

    def log_format(self) -> int:
        """Return the log format of that entry."""
        ...

    def oldest_needed_index(self) -> int:
        """Return the log index of the oldest state whose task values the node may still read from the database."""
        ...

    def insert_limits(self) -> InsertLimits:
        """Return what the SQL function ``insert`` should refuse."""
        ...

    async def refresh(self) -> None:
        """Apply the entries of other nodes, and move the tasks that were inserted by SQL into the log."""
        ...


class Peers:
    """Exchanges notifications and status with the other nodes that use the same schema.

    Args:
        primary: opens the connection.
        name: this node's name.
        reads_format: the newest log format that this node can read.
        reader: reads the log.
    """

    def __init__(self, primary: Primary, name: str, reads_format: int, reader: Reader) -> None:
        self._primary = primary
        self._database = database = primary.database
        self.session = uuid4()
        self.name = name
        self._reads_format = reads_format
        self._reader = reader
        self._started_s = time.monotonic()
        self._channel = f"{database.schema}_log"
        self._connection = Session(self._connect)
        # True from a successful connect until a statement fails. Cancelling a statement does not reset it.
        self._is_reachable = False
        self._has_appended = asyncio.Event()
        self._was_notified = asyncio.Event()
        self._heartbeats = LastingFailure("heartbeats fail")
        self._limits = LastingFailure("the limits for SQL inserts cannot be published")
        self._notices = LastingFailure("the other nodes cannot be notified")
        self._versions = LastingFailure("versions are incompatible")
        self.failures = (self._heartbeats, self._limits, self._notices, self._versions)
        self._mismatch = LastingFailure("this replica differs from those of other nodes")
        self._has_rejected = False  # the table ``rejected`` has rows
        self.others: Sequence[Peer] = ()  # the other nodes, as of the last heartbeat
        # Compares this node's state hashes with those of the other nodes. The backend adds a hash for each entry.
        self.hashes = HashCheck(Applied(*START, ""))
        # What this node publishes in its row. ``PostgresBackend.advertise`` sets these.
        self.http = self.text = ""
        self.workers: WorkersOf = list
        self.warnings: WarningsOf = list
        self.tokens_digest: DigestOf = str
        self.max_stored_bytes = sys.maxsize

    def members(self) -> tuple[MemberStatus, ...]:
        """Return the status of all nodes. Each has the role "leader", because each accepts writes on its own."""
        this_node = Peer(
            session=self.session,
            name=self.name,
            http=self.http,
            text=self.text,
            version=VERSION,
            applied=self._reader.applied(),
            reads_format=self._reads_format,
            workers=(),  # the service adds this node's workers and warnings
            warnings=(),
            max_stored_bytes=self.max_stored_bytes,
            tokens_digest=self.tokens_digest(),
            silent_ms=0,
            up_ms=int((time.monotonic() - self._started_s) * 1000),
        )
        others = [peer.status(self.hashes.verified.get(peer.session, 0)) for peer in self.others]
        return this_node.status(max((member.verified for member in others), default=0)), *others

    def max_memory(self) -> NodeLimit:
        """Return the lowest ``max_stored_bytes`` of the other nodes."""
        limits = [NodeLimit(peer.max_stored_bytes, peer.name) for peer in self.others]
        return min(limits, default=NO_LIMIT)

    def inbox_warnings(self) -> Iterator[str]:
        """Yield a warning if SQL inserts wait for a quota, and one if the table ``rejected`` has rows.

        The warnings must not reveal queue names, because clients can read warnings regardless of their permissions. So
        the text includes neither the queue prefixes nor the reasons for the rejections.
        """
        schema = self._database.schema
        if self._reader.insert_limits().full_prefixes:
            yield (
                "tasks that were inserted by SQL wait for a storage quota:"
                f" see full_prefixes in the table {schema}.store"
            )
        if self._has_rejected:
            yield (
                "tasks that were inserted by SQL are invalid:"
                f" inspect and delete the rows of the table {schema}.rejected"
            )

    def note_appended(self) -> None:
        """Schedule a notification to the other nodes that there is a new entry."""
        if self._database.listens and self.others:
            self._has_appended.set()

    async def check_versions(self) -> None:
        """Raise ``StartError`` if a running node is older than the previous release.

        The database cannot refuse such a node if it starts later, so that only causes a warning.
        """
        await self._update_members()
        if self._versions.message:
            raise StartError(self._versions.message)

    async def run(self) -> None:
        """Update the member table, poll the log and send notifications, until cancelled."""
        async with asyncio.TaskGroup() as group:
            for loop in (self._heartbeat_loop, self._refresh_loop, self._notify_loop):
                group.create_task(loop())

    async def close(self) -> None:
        """Delete this node's row from the table ``member``, and close the connection."""
        if self._is_reachable:
            sql = f"DELETE FROM {self._database.schema}.member WHERE session = $1"  # noqa: S608 - validated name
            await self._try_fetch(self._heartbeats, sql, self.session)
        self._connection.close()

    async def raise_format(self, number: int) -> bool:
        """Switch the log to format ``number``, over this connection. Return whether the statement has succeeded."""
        sql = f"SELECT {self._database.schema}.raise_format($1)"
        # The return value already reports a failure. So do not add ``failure`` to ``self.failures``, where it would
        # also become a node warning.
        failure = LastingFailure("the log format cannot be raised")
        return await self._try_fetch(failure, sql, number) is not None

    async def _heartbeat_loop(self) -> None:
        while True:
            await self._update_members()
            if self._is_reachable:
                await self._update_limits()
            await asyncio.sleep(HEARTBEAT_S)

    async def _update_members(self) -> None:
        """Write this node's row to the table ``member``, and read the rows of the other nodes into ``others``."""
        database = self._database
        own_row = (
            self.session,
            self.name,
            self.http,
            self.text,
            VERSION,
            *self.hashes.own[-1],
            self._reads_format,
            encode_workers(self.workers(), self._reader.log_format()),
            list(self.warnings()),
            self.max_stored_bytes,
            self._reader.oldest_needed_index(),
            self.tokens_digest(),
        )
        sql = _UPDATE_MEMBERS.format(
            schema=database.schema, expiry_s=MEMBER_EXPIRY_S, no_wait=_NO_WAIT
        )
        if (rows := await self._try_fetch(self._heartbeats, sql, *own_row)) is not None:
            peers = map(Peer._make, rows)
            self.others = [
                peer._replace(workers=decode_workers(cast(bytes, peer.workers))) for peer in peers
            ]
            running = [peer for peer in self.others if peer.silent_ms < RUNNING_S * 1000]
            self.hashes.compare(
                {
                    peer.session: Applied(peer.applied, peer.applied_id, peer.applied_hash)
                    for peer in running
                }
            )
            if names := ", ".join(member.id for member in self.members() if member.has_diverged):
                self._mismatch.note(names)
            oldest = oldest_peer_format(self._reads_format)
            if too_old := [peer.name for peer in running if peer.reads_format < oldest]:
                self._versions.note(skipped_release(too_old[0]))
            else:
                self._versions.clear()

    async def _update_limits(self) -> None:
        sql = _UPDATE_LIMITS.format(schema=self._database.schema, no_wait=_NO_WAIT)
        if rows := await self._try_fetch(self._limits, sql, *self._reader.insert_limits()):
            _, self._has_rejected = rows[0]

    async def _refresh_loop(self) -> None:
        pause_s = HEARTBEAT_S if self._database.listens else POLL_S
        while True:
            try:
                async with asyncio.timeout(pause_s):
                    await self._was_notified.wait()
            except TimeoutError:
                pass
            self._was_notified.clear()
            await self._reader.refresh()

    async def _notify_loop(self) -> None:
        while True:
            await self._has_appended.wait()
            self._has_appended.clear()
            index = str(self._reader.applied())
            if await self._try_fetch(self._notices, _NOTIFY, self._channel, index) is None:
                self._has_appended.set()
                await asyncio.sleep(HEARTBEAT_S)

    async def _try_fetch(self, failure: LastingFailure, sql: str, *values: Any) -> list[Any] | None:
        """Return the rows of a statement, or None if it fails."""
        try:
            async with self._connection.use() as connection:
                rows = await connection.fetch(sql, *values)
        except (*FAILURES, StartError) as error:
            self._is_reachable = False
            failure.note(error_message(error))
            return None
        failure.clear()
        return rows

    async def _connect(self) -> Connection:
        connection = await self._primary.connect()
        if self._database.listens:
            connection.on_notification = self._on_notification
            await connection.execute(f"LISTEN {self._channel}")
        self._is_reachable = True
        return connection

    def _on_notification(self, payload: bytes) -> None:
        """Handle a notification. Its payload is a log index, or empty if an application has inserted tasks."""
        is_index = payload.isdigit() and len(payload) <= _MAX_INDEX_DIGITS
        if not is_index or int(payload) > self._reader.applied():
            self._was_notified.set()
