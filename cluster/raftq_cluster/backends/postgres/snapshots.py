"""Write a snapshot of the state to the database, and load it. All nodes share one snapshot.

The parameter ``timeline`` is the highest PostgreSQL timeline that the node has seen; each failover increases it. The
SQL functions that are called here are in ``sql/0001_log.sql``.
"""

import asyncio
import time
from typing import Any, Final, NamedTuple

import structlog

from raftq_cluster.backends.garbage_collection import freeze_large_state, gc_paused
from raftq_cluster.backends.postgres.connections import FAILURES, Database, error_message
from raftq_cluster.backends.postgres.log_connection import (
    START,
    Position,
    UnusableLogError,
    connect,
)
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.formats import FORMATS
from raftq_cluster.config import StartError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import SnapshotRestore
from raftq_cluster.core.rules import NEWEST
from raftq_cluster.core.snapshots.snapshot import Snapshot
from raftq_cluster.core.state import MachineError

RECORDS: Final = 500  # records in one row of a snapshot: a few milliseconds of work
# A snapshot is due when replaying the log would take longer than this, and also three times as long as writing the last
# snapshot took.
REPLAY_S: Final = 2.0
ENTRIES_KEPT: Final = 1_000  # entries kept before a snapshot, for nodes that lag a little
_LOAD: Final = "SELECT index, id, format, records FROM {schema}.snapshot ORDER BY index, part"
_LOCK: Final = "SELECT pg_try_advisory_xact_lock(hashtextextended('{schema}.snapshot', 0))"

_log = structlog.get_logger(__name__)


class LoadedState(NamedTuple):
    """A state machine, and the last log entry that it reflects."""

    machine: Machine
    position: Position


async def load(database: Database, timeline: int) -> LoadedState:
    """Load the latest snapshot, yielding to the event loop between parts. Without one, return an empty state.

    Raises:
        UnusableLogError: the snapshot is damaged, or was written by a newer version.
        FAILURES, StartError, TimeoutError: try again.
    """
    connection = await connect(database, timeline)
    restore, position = SnapshotRestore(NEWEST), START
    try:
        with gc_paused():
            async with connection.transaction(isolation="repeatable_read", readonly=True):
                sql = _LOAD.format(schema=database.schema)
                async for index, id_, log_format, records in connection.cursor(sql, prefetch=20):
                    if log_format > NEWEST:
                        raise UnusableLogError(
                            f"the snapshot has format {log_format}, which is newer than this raftq: install a newer one"
                        )
                    restore.machine.rules = log_format
                    restore.take(FORMATS[log_format].decode_chunk(records))
                    position = Position(index, id_)
                    await asyncio.sleep(0)
            freeze_large_state(len(restore.machine.tasks))
    except (CodecError, MachineError) as error:
        raise _damaged_error(database, error) from error
    finally:
        connection.terminate()
    if position != START and not restore.complete:
        raise _damaged_error(database, "its end is missing")
    return LoadedState(restore.machine, position)


def _damaged_error(database: Database, reason: object) -> UnusableLogError:
    return UnusableLogError(
        f"the table {database.schema}.snapshot is damaged ({reason}): restore a backup of the schema"
    )


class SnapshotWriter:
    """Decides when a node writes a snapshot, and writes it in a background task."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._replay_s = self._last_write_s = 0.0
        self._latest_index = 0  # log index of the latest snapshot that this node knows
        self._task: asyncio.Task[None] | None = None

    def note_loaded(self, index: int) -> None:
        """Record that the snapshot at ``index`` was loaded, and reset the estimated replay time."""
        self._latest_index, self._replay_s = index, 0.0

    def note_applied(self, seconds: float) -> None:
        """Add the time that applying one entry took to the estimated replay time."""
        self._replay_s += seconds

    def start_if_due(self, machine: Machine, position: Position, timeline: int) -> None:
        """Start writing a snapshot of the current state, if one is due."""
        if self._task is None and self._replay_s > max(REPLAY_S, 3 * self._last_write_s):
            self._replay_s = 0.0
            with gc_paused():
                snapshot = machine.snapshot(RECORDS)
                freeze_large_state(len(machine.tasks))
            writing = self._write(snapshot, machine.rules, position, timeline)
            self._task = asyncio.create_task(writing)

    async def stop(self) -> None:
        """Cancel the snapshot that is being written, if any."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            self._task = None

    async def _write(
        self, snapshot: Snapshot, log_format: int, position: Position, timeline: int
    ) -> None:
        began_s = time.monotonic()
        connection = None
        try:
            connection = await connect(self._database, timeline)
            # Use one transaction, so that a crash leaves nothing behind and other nodes see the old snapshot until the
            # new one is complete.
            async with connection.transaction():
                if not await self._prepare_write(connection, position):
                    return
                schema = self._database.schema
                await store(connection, schema, snapshot, log_format, position)
                await connection.execute(
                    f"SELECT {schema}.compact($1, $2)", position.log_index, ENTRIES_KEPT
                )
                self._latest_index = position.log_index
            self._last_write_s = time.monotonic() - began_s
        except (*FAILURES, StartError, TimeoutError) as error:
            _log.warning("no snapshot was written", reason=error_message(error))
        finally:
            self._task = None
            snapshot.close()
            if connection is not None:
                connection.terminate()

    async def _prepare_write(self, connection: Any, position: Position) -> bool:
        """Take the snapshot lock, delete the old snapshot and return True.

        Return False instead if another node is writing a snapshot, or has written one that this node did not know of.
        """
        schema = self._database.schema
        if not await connection.fetchval(_LOCK.format(schema=schema)):
            return False
        newest = await connection.fetchval(f"SELECT coalesce(max(index), 0) FROM {schema}.snapshot")  # noqa: S608 - validated name
        if newest > self._latest_index:
            self._latest_index = newest
            return False
        # Fail if the log no longer has this entry. Otherwise the snapshot would bring back commits that a failover has
        # lost.
        await connection.execute(f"SELECT {schema}.check_node($1, $2)", *position)
        await connection.execute(f"DELETE FROM {schema}.snapshot")  # noqa: S608 - validated name
        return True


async def store(
    connection: Any, schema: str, snapshot: Snapshot, log_format: int, position: Position
) -> None:
    """Insert the parts of a snapshot. The caller has deleted the old one in the same transaction."""
    encode = FORMATS[log_format].encode_chunk
    sql = f"INSERT INTO {schema}.snapshot VALUES ($1, $2, $3, $4, $5)"  # noqa: S608 - validated name
    for part, records in enumerate(snapshot):
        await connection.execute(
            sql, position.log_index, part, position.id, log_format, encode(records)
        )
