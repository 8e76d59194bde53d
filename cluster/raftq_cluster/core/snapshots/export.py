"""Divide the whole state into parts for an export, count them, and calculate the digest of the export.

Two stores with the same content have the same digest, whatever their backends. So it leaves out what belongs to one
store: index and time of its log, the applied hash, the last insertion number, whether a task is ready (which depends on
the clock), and the positions for random choices. It includes the order of tasks in ordered queues.

An export cannot describe work that is spread over several entries. So the caller must pass ``UNSORTED`` records as
``READY``, and must not export while changed settings are spreading; ``backends/export_check`` does both.
"""

from hashlib import blake2b
from typing import Any, Final

from raftq_cluster.core.snapshots.digest import canonical_bytes
from raftq_cluster.core.snapshots.snapshot import (
    DOC,
    DOC_SET,
    END,
    FIRST_VERSIONS,
    GRACE,
    HEAD,
    IMPORT,
    KEY,
    LATE,
    LOCKED_BY,
    QUEUE,
    READY,
    SETTING,
    SPENT,
    WAITING,
    Record,
)

# Limits of one part, chosen so that applying it takes about a millisecond and several parts fit into a log entry.
PART_RECORDS_MAX: Final = 256
PART_BYTES_MAX: Final = 256 * 1024  # a larger record gets a part of its own
RECORD_BYTES: Final = 200  # estimated size of a record without its values
_DIGEST_BYTES: Final = 16
_TASKS: Final = (READY, WAITING)
# Kinds of records that belong to one store.
_NOT_EXPORTED: Final = (HEAD, IMPORT, GRACE, LATE, LOCKED_BY, END)
_NOT_HASHED: Final = (FIRST_VERSIONS, SPENT)
_COUNTED: Final = {
    SETTING: "settings",
    QUEUE: "queues",
    READY: "tasks",
    WAITING: "tasks",
    DOC_SET: "doc_sets",
    DOC: "docs",
    KEY: "keys",
}
EXPORTED: Final = (*_COUNTED, *_NOT_HASHED)  # the kinds of records in an export


class ExportDigest:
    """Sums the hashes of an export's records. A sum ignores their order, so each doc is hashed with its set's name."""

    def __init__(self) -> None:
        self._total = 0
        self._set: Record = ()  # namespace and key of the current set of docs

    def add(self, record: Record) -> None:
        """Add a record to the digest. Records must come in snapshot order."""
        kind = record[0]
        # ``_NOT_HASHED`` records are exported but not hashed, because they can differ after an import: the target
        # may already remember other ids, and rate tokens depend on its clock.
        if kind in _NOT_EXPORTED or kind in _NOT_HASHED:
            return
        if kind in _TASKS:
            record = (READY, *record[1:])
        elif kind == DOC_SET:
            self._set = record[1:3]
        elif kind == DOC:
            record = (DOC, *self._set, *record[1:])
        hashed = blake2b(canonical_bytes(record), digest_size=_DIGEST_BYTES).digest()
        self._total += int.from_bytes(hashed, "big")

    @property
    def result(self) -> str:
        """The digest of the records so far, as 32 hexadecimal digits."""
        return f"{self._total % 2 ** (8 * _DIGEST_BYTES):0{2 * _DIGEST_BYTES}x}"


class ExportParts:
    """Divides the records of a state into parts, and counts the records."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = dict.fromkeys(_COUNTED.values(), 0)
        self._digest = ExportDigest()
        self._part: list[Record] = []
        self._size = 0
        self._context: Record = ()  # the record of the current queue or set of docs

    @property
    def digest(self) -> str:
        """The digest of all records that were added so far."""
        return self._digest.result

    def add(self, record: Record) -> list[Record]:
        """Add the next record. If it starts a new part, return the completed part; otherwise return an empty list.

        A part that continues the tasks of a queue, or the docs of a set, repeats the record of that queue or set first.
        """
        kind = record[0]
        if kind in _NOT_EXPORTED:
            return []
        self._digest.add(record)
        if kind in _COUNTED:
            self.counts[_COUNTED[kind]] += 1
        part, size, completed = self._part, _size(record), []
        if len(part) >= PART_RECORDS_MAX or (part and self._size + size > PART_BYTES_MAX):
            completed = self.flush()
            part = self._part
        if kind in (QUEUE, DOC_SET):
            self._context = record
        elif not part and kind in (*_TASKS, DOC):
            part.append(self._context)
        part.append(record)
        self._size += size
        return completed

    def flush(self) -> list[Record]:
        """Return the current part, even if it is not full, and start a new one."""
        part, self._part, self._size = self._part, [], 0
        return part


def _size(record: Record) -> int:
    """Return the estimated size of a record in bytes."""
    kind = record[0]
    if kind in _TASKS:
        fields: Any = record[2]
        return RECORD_BYTES + len(fields[4]) + len(fields[10])  # TaskRow.value and TaskRow.err
    if kind == DOC:
        return RECORD_BYTES + len(record[3])  # the doc's value
    if kind == KEY:
        size_bytes: int = record[4]
        return size_bytes
    return RECORD_BYTES
