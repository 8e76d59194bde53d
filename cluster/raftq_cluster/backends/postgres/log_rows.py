"""Turn the rows of the log into operations for the state machine."""

import json
from collections.abc import Sequence
from struct import Struct
from typing import Final

import structlog

from raftq_cluster.backends.postgres.log_connection import (
    AFTER_GAP,
    FORMAT,
    OPERATIONS,
    PROMOTION,
    TASKS,
    Row,
)
from raftq_cluster.codec.entries import decode_segment
from raftq_cluster.codec.formats import FORMATS
from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine

# How many integer task ids each queue skips after a failover, because lost entries may have used them.
SERIALS_SKIPPED: Final = 1_000_000
_LENGTHS: Final = Struct(">ii")  # lengths of a task's head (a JSON array) and of its value

_log = structlog.get_logger(__name__)


def prepare_machine(machine: Machine, row: Row) -> None:
    """Apply what a row says besides its operations. Call this right before the operations are applied."""
    machine.rules = row.format  # each log format has the rules with the same number
    if row.entry == AFTER_GAP or row.kind == PROMOTION:
        machine.grace.interrupt()  # clients may have been unable to renew their leases


def decode_row(row: Row) -> tuple[int, list[Sequence[op.Operation]]]:
    """Return an entry's seed, and its operations by proposal. Only ``OPERATIONS`` has a seed; others use the index."""
    if row.kind == OPERATIONS:
        _, seed, segments = FORMATS[row.format].split_entry(row.entry)
        return seed, [decode_segment(segment) for segment in segments]
    if row.kind == TASKS:
        return row.log_index, [[decode_tasks(row.entry)]]
    if row.kind == FORMAT:
        _log.info("an operator allowed a newer log format", format=row.format)
        return row.log_index, []
    # The only other kind of entry is ``PROMOTION``.
    _log.warning("the database was promoted", timeline=row.timeline)
    return row.log_index, [[op.SkipSerials(op.SKIP_SERIALS, SERIALS_SKIPPED)]]


def decode_tasks(data: bytes) -> op.InsertCommitted:
    """Return the operation for the tasks that were inserted with the SQL function ``raftq.insert_bytes``."""
    inserts, offset = [], 0
    while offset < len(data):
        head_bytes, value_bytes = _LENGTHS.unpack_from(data, offset)
        head_start = offset + _LENGTHS.size
        value_start = head_start + head_bytes
        offset = value_start + value_bytes
        head, value = json.loads(data[head_start:value_start]), data[value_start:offset]
        # The order is that of ``insert_bytes`` in ``sql/0001_log.sql``.
        queue, id_, at_ms, kind, attempt, priority, is_new_id, group = head
        insert = op.Insert(
            queue,
            id_,
            op.AT,
            at_ms,
            value,
            kind,
            attempt,
            priority,
            is_new_id=is_new_id,
            group=group,
        )
        inserts.append(insert)
    return op.InsertCommitted(op.INSERT_COMMITTED, inserts)
