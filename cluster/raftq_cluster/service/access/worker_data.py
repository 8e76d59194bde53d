"""Recognise the inserts that would forge what only workers write. They need the permission ``change``. Pure.

Workers and clients believe these things, so a client that may only enqueue must not be able to produce them:

- The tasks in some queues: finished jobs with their results, and schedules. The state machine
  knows these queues (``core.permissions``), because a move can fill them too.
- The docs with the records of functions.
- Some fields in the header of a job, the object under the key "#" of its value: its progress, result, and so on.

``tests/unit/service/test_forged_inserts.py`` takes these names from the client, and fails if it gets a new one.
"""

from typing import Final

import msgspec
from msgspec import Raw

from raftq_cluster.core import operations as op
from raftq_cluster.core.patterns import FUNCTIONS_SUFFIX
from raftq_cluster.core.permissions import is_worker_queue, may_have_header

WORKER_FIELDS: Final = frozenset(
    (
        "fork_of",
        "incompatible_since",
        "progress",
        "result",
        "result_zones",
        "runs",
        "successor",
    )
)
_decode_object: Final = msgspec.json.Decoder(dict[str, Raw]).decode


def is_worker_insert(insert: op.Insert) -> bool:
    """Return whether only workers may make this insert."""
    return is_worker_queue(insert.queue) or (
        insert.encoding == op.JSON and _has_fields(insert.value)
    )


def is_worker_namespace(namespace: str) -> bool:
    """Return whether only workers may insert docs into a namespace."""
    return namespace.lstrip("/").endswith(FUNCTIONS_SUFFIX)


def _has_fields(value: bytes) -> bool:
    if not may_have_header(value):  # so few values are parsed
        return False
    try:
        header = _decode_object(value).get("#")
        return header is not None and not WORKER_FIELDS.isdisjoint(_decode_object(header))
    except msgspec.ValidationError:  # the value or its header is not an object
        return False
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return True  # another parser may accept it
