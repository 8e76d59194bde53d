"""Recognise the inserts and moves that would forge what only workers write. They need the permission ``change``. Pure.

Workers and clients believe these things, so a client that may only enqueue must not be able to produce them:

- The tasks in some queues: finished jobs with their results. The state machine
  knows these queues (``core.tables.task_state``), because a move can fill them too.
- The docs in a namespace such as ``APP/raftq-functions``, in which a component begins with ``raftq-``: the records of
  functions, and the bindings, results and schedules of adapters. Also the definitions of SQS queues.
- The result of a job, and some fields in its header, such as its progress.

``tests/unit/service/test_forged_inserts.py`` takes these names from the client, and fails if it gets a new one.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from raftq.wire.job_header import RawHeader
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import job_header_of
from raftq_cluster.core.permissions import CHANGE, Grants, allows
from raftq_cluster.core.stored_value import Value, loaded
from raftq_cluster.core.tables.task_state import is_worker_queue

WORKER_FIELDS: Final = frozenset(
    ("fork_of", "incompatible_since", "progress", "runs", "successor", "validated")
)


def protected_queues(modify: op.Modify, grants: Grants = ()) -> Iterator[str]:
    """Yield the queues in which a modification writes data that is reserved for workers.

    Skip the queues on which the grants have ``change``.
    """
    for insert in modify.inserts:
        if not allows(grants, CHANGE, insert.queue) and (
            is_worker_queue(insert.queue) or _has_fields(job_header_of(insert.optional))
        ):
            yield insert.queue
    for change in modify.changes:
        if change.queue and change.options and not allows(grants, CHANGE, change.queue):
            options = op.ChangeOptions(*change.options)
            if op.kept_result(change.queue, options) or _has_fields(options.job_header):
                yield change.queue


def _has_fields(header: Value | None) -> bool:
    if not header:
        return False
    try:
        fields = msgspec.json.decode(loaded(header), type=RawHeader)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        # Treat an unreadable header as if it had fields that are reserved for workers, because a client's JSON parser
        # may be able to read it.
        return True
    return any(getattr(fields, name) for name in WORKER_FIELDS)
