"""Measure the inserts and other changes that a job adds to its final commit, and refuse more than fits into one request.

Otherwise the node would refuse the commit after the work is done. An early error lets the function react.
"""

from dataclasses import fields
from typing import Final

from raftq.client import PARTS_MAX
from raftq.docs import add_docs
from raftq.requests import change_document, insert_document
from raftq.tasks import Modification, versions_of
from raftq.transport.failover import BODY_BYTES_MAX
from raftq.values import VALUE_BYTES_MAX
from raftq.wire.documents import ModifyRequest
from raftq.wire.formats import encode

# These limits leave room for the job's own task with its result, and for the rest of the request.
ADDED_PARTS_MAX: Final = PARTS_MAX - 1
ADDED_BYTES_MAX: Final = BODY_BYTES_MAX - VALUE_BYTES_MAX - 4096


class FinalCommitSize:
    """The size of a job's final commit, apart from the change of its own task."""

    def __init__(self) -> None:
        self._parts = 0
        self._bytes = 0

    def add(self, parts: Modification) -> None:
        """Add a modification to the total.

        Raises:
            ValueError: the total would exceed a limit, or a value is too large.
            InvalidRequest: a value cannot be written as JSON.
        """
        count = self._parts + sum(len(getattr(parts, field.name)) for field in fields(parts))
        size_bytes = self._bytes + _size_of(parts)
        if count > ADDED_PARTS_MAX or size_bytes > ADDED_BYTES_MAX:
            raise ValueError(
                f"at its end, a job can enqueue or change {ADDED_PARTS_MAX} others at most, of {ADDED_BYTES_MAX / 2**20:.0f} MiB together:"
                " enqueue a few jobs that enqueue the others"
            )
        self._parts, self._bytes = count, size_bytes


def _size_of(parts: Modification) -> int:
    """Return the size of a modification in a request, in bytes."""
    request = ModifyRequest(
        inserts=[insert_document(insert, VALUE_BYTES_MAX) for insert in parts.inserts],
        changes=[change_document(change, VALUE_BYTES_MAX) for change in parts.changes],
        deletes=versions_of(parts.deletes),
        depends=versions_of(parts.depends),
    )
    add_docs(
        request,
        VALUE_BYTES_MAX,
        parts.doc_inserts,
        parts.doc_changes,
        parts.doc_deletes,
        parts.doc_depends,
        parts.doc_leases,
    )
    return len(encode(request, "json"))
