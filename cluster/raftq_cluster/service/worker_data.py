"""Recognise the inserts and moves that would forge what only workers write. They need the permission ``change``. Pure.

Workers and clients believe these things, so a client that may only enqueue must not be able to produce them:

- The tasks in some queues: finished jobs with their results, and schedules. The state machine
  knows these queues (``core.tables.task_state``), because a move can fill them too.
- The docs in a namespace such as ``APP/raftq-functions``, in which a later component begins with ``raftq-``: the
  records of functions, and the bindings, results and schedules of adapters.
- Some fields in the header of a job, the object under the key "#" of its value: its progress, result, and so on.

``tests/unit/service/test_forged_inserts.py`` takes these names from the client, and fails if it gets a new one.
"""

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import Raw

from raftq.wire.job_header import HEADER
from raftq_cluster.core import operations as op
from raftq_cluster.core.permissions import CHANGE, Grants, allows
from raftq_cluster.core.tables.task_state import is_worker_queue

WORKER_FIELDS: Final = frozenset(
    (
        "fork_of",
        "incompatible_since",
        "progress",
        "result",
        "result_meta",
        "runs",
        "successor",
        "validated",
    )
)
# These skip all other fields without using memory, because a value can have millions.
_Job: Final[Any] = msgspec.defstruct("Job", [("header", Raw, Raw())], rename={"header": HEADER})
_Header: Final[Any] = msgspec.defstruct("Header", [(name, Raw, Raw()) for name in WORKER_FIELDS])
_decode_job: Final = msgspec.json.Decoder(_Job).decode
_decode_header: Final = msgspec.json.Decoder(_Header).decode


def protected_queues(modify: op.Modify, grants: Grants = ()) -> Iterator[str]:
    """Yield the queues into which a modification puts what only workers write, unless the grants allow that."""
    for insert in modify.inserts:
        if not allows(grants, CHANGE, insert.queue) and (
            is_worker_queue(insert.queue) or _has_fields(insert.value, insert.encoding)
        ):
            yield insert.queue
    for change in modify.changes:  # most come from workers, and have a header
        queue, value = change.queue, change.value or b""
        if queue and not allows(grants, CHANGE, queue) and _has_fields(value, change.encoding):
            yield queue


def is_worker_namespace(namespace: str) -> bool:
    """Return whether only workers may insert docs into a namespace."""
    return "/raftq-" in namespace.lstrip("/")


def _has_fields(value: bytes, encoding: int) -> bool:
    if encoding == op.JOB_HEADER:
        return True
    # Few values are parsed, because JSON has only two spellings of the header's key.
    if encoding != op.JSON or (b'"#"' not in value and b'"\\u0023"' not in value):
        return False
    try:
        header = _decode_job(value).header
        return bool(header) and any(msgspec.structs.astuple(_decode_header(header)))
    except msgspec.ValidationError:  # the value or its header is not an object
        return False
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return True  # another parser may accept it
