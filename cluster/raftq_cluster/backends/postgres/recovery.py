"""Recover from a poison entry: a log entry that raises when it is applied (``backends/poison_entry``).

First the log is replayed, which writes nothing. Then one transaction replaces the log with a snapshot of the replayed
state, and gives the last log entry a new id.

A node sends the id of its last applied entry with each database call. After the recovery, no old id matches, so every
node must load the new snapshot before it can read or append. This includes a node that never failed on the poison
entry, and was frozen or disconnected during the recovery.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple
from uuid import uuid4

from raftq_cluster.backends.api import InsertValidator
from raftq_cluster.backends.poison_entry import PoisonEntry, Recovery
from raftq_cluster.backends.postgres import inbox, snapshots
from raftq_cluster.backends.postgres.connections import Database
from raftq_cluster.backends.postgres.driver import Connection
from raftq_cluster.backends.postgres.log_connection import TASKS, Position, Row
from raftq_cluster.backends.postgres.log_rows import decode_row, prepare_machine
from raftq_cluster.backends.postgres.notifications import RUNNING_S
from raftq_cluster.backends.postgres.primary import Primary
from raftq_cluster.backends.postgres.values import TableReader
from raftq_cluster.backends.values.loading import ValueLoader
from raftq_cluster.config import StartError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.rules import NEWEST

_ROWS: Final = (
    "SELECT index, id, at, epoch, kind, format, entry FROM {schema}.log"
    " WHERE index > $1 ORDER BY index"
)
_INBOX: Final = (
    "SELECT key, may_change, is_new_id, is_json, task, value FROM {schema}.inbox ORDER BY key"
)
_RUNNING_NODES: Final = """
SELECT name FROM {schema}.member WHERE seen_at > clock_timestamp() - make_interval(secs => $1) ORDER BY name
"""
_LOCK: Final = "SELECT FROM {schema}.lock FOR UPDATE"
_RENAME_LAST_ENTRY: Final = """
UPDATE {schema}.log SET id = $3 WHERE index = $1 AND id = $2 AND index = (SELECT max(index) FROM {schema}.log)
RETURNING index
"""


class Replayed(NamedTuple):
    """The state after the replay, and the last entry of the log."""

    machine: Machine
    last: Position


async def replay(
    connection: Connection,
    primary: Primary,
    recovery: Recovery,
    validator: InsertValidator | None,
) -> Replayed:
    """Load the snapshot and replay the log after it.

    If ``validator`` is given, also insert the valid tasks that wait in the table ``inbox`` into the replayed state.

    Raises:
        StartError: a log entry is missing, or has a newer format than this version can read. Also raised if
            ``recovery`` was created with an index that is not the log's first poison entry.
        UnusableLogError: the snapshot is damaged, or was written by a newer version.
        FAILURES: the database cannot be used at the moment.
    """
    schema = primary.database.schema
    while True:
        machine, last = await snapshots.load(primary)
        found = await connection.fetch(_ROWS.format(schema=schema), last.log_index)
        rows = [Row._make(row) for row in found]
        _check_rows(rows, last.log_index)
        if rows:
            last = Position(rows[-1].log_index, rows[-1].id)
        if rows and validator is not None:
            pending = await connection.fetch(_INBOX.format(schema=schema))
            batch = inbox.prepare(validator, pending, inbox.Cursor(), set(), rows[-1].format)
            tasks = b"".join(filter(None, batch.segments))
            rows.append(rows[-1]._replace(log_index=last.log_index + 1, kind=TASKS, entry=tasks))
        if recovery.replay(machine, _entries(machine, rows)):
            return Replayed(machine, last)


@asynccontextmanager
async def value_loader(primary: Primary, machine: Machine) -> AsyncIterator[ValueLoader]:
    """Yield a loader that reads the large task values of ``machine`` from the database."""
    reader = TableReader(primary, lambda: machine, lambda: asyncio.sleep(0, result=True))
    try:
        yield ValueLoader(reader, on_omitted=lambda: None)
    finally:
        await reader.close()


def _check_rows(rows: Sequence[Row], after: int) -> None:
    for index, row in enumerate(rows, after + 1):
        if row.log_index != index:
            raise StartError(f"entry {index} is missing in the log: restore a backup of the schema")
        if row.format > NEWEST:
            raise StartError(f"entry {index} has format {row.format}: install a newer raftq")


def _entries(machine: Machine, rows: Sequence[Row]) -> Iterator[PoisonEntry]:
    for row in rows:
        prepare_machine(machine, row)
        yield PoisonEntry(row.log_index, row.at_ms, *decode_row(row))


async def running_nodes(connection: Connection, database: Database) -> list[str]:
    """Return the names of the nodes that have sent a heartbeat within ``RUNNING_S``."""
    rows = await connection.fetch(_RUNNING_NODES.format(schema=database.schema), RUNNING_S)
    return [name for (name,) in rows]


async def replace_log(connection: Connection, database: Database, replayed: Replayed) -> None:
    """Store the replayed state as the snapshot, and delete all log entries but the last.

    Tasks that wait in the table ``inbox`` stay there.

    Raises:
        StartError: the log has changed since the replay. Nothing is written.
    """
    schema = database.schema
    machine = replayed.machine
    position = Position(replayed.last.log_index, uuid4())
    async with connection.transaction():
        await connection.execute(_LOCK.format(schema=schema))
        sql = _RENAME_LAST_ENTRY.format(schema=schema)
        if await connection.fetchval(sql, *replayed.last, position.id) is None:
            raise StartError(
                "the log has changed during the recovery, so nothing was written:"
                " stop all nodes, and run the command only once"
            )
        records = machine.snapshot(snapshots.RECORDS)
        await snapshots.store(connection, schema, records, machine.rules, position)
        while await connection.fetchval(f"SELECT {schema}.compact(0, 0)"):
            pass
