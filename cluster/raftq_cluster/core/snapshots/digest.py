"""Calculate a digest of the whole state. It is equal on all machines that have applied the same entries.

The digest is the sum, modulo 2**128, of the BLAKE2b hashes of all snapshot records. A sum ignores the order of the
records. That is intended, because equal states may list their queues and waiting tasks in different orders. The order
of ready tasks and of idempotency keys does matter, so these records are hashed together with their position.
``canonical_bytes`` encodes the records, and produces the same bytes in all versions of Python.

Because the records come from a snapshot, entries can be applied while the digest is calculated. Only the ``GRACE``
record (the leases' grace period after an outage) is left out. Each new leader changes that record, so including it
would change the digest at every restart of the cluster.
"""

from hashlib import blake2b
from typing import Any, Final

from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.snapshot import Record, Snapshot
from raftq_cluster.core.state import State
from raftq_cluster.core.stored_value import UnloadedValueError

_BYTES: Final = 16
# One step of ``IncrementalDigest`` ends when it reaches either of these limits. A step takes one to two milliseconds.
SLICE_RECORDS: Final = 200
SLICE_BYTES: Final = 1 << 20


def digest(state: State) -> str:
    """Return the digest of the state as 32 hexadecimal digits. This takes about 5 s for a million tasks.

    Raises ``UnloadedValueError`` if a value is on disk.
    """
    steps = IncrementalDigest(state)
    for _ in steps:
        pass
    if steps.unloaded:
        raise UnloadedValueError("the digest needs values that are on disk")
    return steps.result


class IncrementalDigest:
    """Calculates a digest of the state as it was when this object was created. Each iteration step hashes one slice.

    Close this object if you do not iterate to the end. The attribute ``result`` is "" until the digest is complete, and
    then has 32 hexadecimal digits.

    A record whose value is on disk cannot be hashed yet, so it goes into ``unloaded``. The caller must load those
    values, and pass the records to ``add_loaded``.
    """

    def __init__(self, state: State) -> None:
        self._snapshot = Snapshot(state, chunk_records=1)
        # Where in the snapshot the current record is; see ``_advance``.
        self._ready_count = 0  # ready tasks of the current queue so far
        self._key_count = 0  # idempotency keys so far
        self._set_name: Record = ()  # namespace and key of the current set of docs
        self._total = 0
        self._has_ended = False
        self.unloaded: list[Record] = []
        self.result = ""

    def __iter__(self) -> "IncrementalDigest":
        return self

    def __next__(self) -> None:
        """Hash some more records."""
        size = 0
        for _ in range(SLICE_RECORDS):
            (record,) = next(self._snapshot)
            if record[0] == snapshot.END:
                self.close()
                self._has_ended = True
                self._set_result()
                raise StopIteration
            if record[0] == snapshot.GRACE:
                continue
            self._advance(record)
            if references := snapshot.references_in(record):
                self.unloaded.append(self._hashed_form(record))
                size += sum([len(stored) for _, stored in references])
            else:
                size += self._add(self._hashed_form(record))
            if size >= SLICE_BYTES:
                break

    def add_loaded(self, records: list[Record]) -> None:
        """Hash the records whose values the caller has loaded from disk, and clear ``self.unloaded``.

        Pass the records that were set aside in ``self.unloaded``, now with their values.
        """
        for record in records:
            self._add(record)
        self.unloaded = []
        self._set_result()

    def _add(self, record: Record) -> int:
        """Add the hash of a record from ``_hashed_form`` to the total. Return the record's encoded size in bytes."""
        hashed = canonical_bytes(record)
        self._total += int.from_bytes(blake2b(hashed, digest_size=_BYTES).digest(), "big")
        return len(hashed)

    def _set_result(self) -> None:
        if self._has_ended and not self.unloaded:
            self.result = f"{self._total % 2 ** (8 * _BYTES):0{2 * _BYTES}x}"

    def close(self) -> None:
        """Close the underlying snapshot. Idempotent."""
        self._snapshot.close()

    def _advance(self, record: Record) -> None:
        """Track where in the snapshot ``record`` is, so that ``_hashed_form`` can include its position in the hash."""
        kind = record[0]
        if kind == snapshot.QUEUE:
            self._ready_count = 0
        elif kind in (snapshot.READY, snapshot.UNSORTED):
            self._ready_count += 1
        elif kind == snapshot.KEY:
            self._key_count += 1
        elif kind == snapshot.DOC_SET:
            _, namespace, key = record[:3]
            self._set_name = (namespace, key)

    def _hashed_form(self, record: Record) -> Record:
        """Return the tuple to hash for a record.

        The digest is a sum of hashes, so it ignores the order of the records. Where that order has a meaning, the tuple
        must include it. So ready tasks and idempotency keys get their position, and docs get the name of their doc set.

        The snapshot's head record is hashed without the fields that are not part of the state.

        Changing these forms requires a new log format, because nodes compare their digests.
        """
        kind, *fields = record
        if kind in (snapshot.READY, snapshot.UNSORTED):
            return (kind, self._ready_count, *fields)
        if kind == snapshot.WAITING:  # waiting tasks have no order, so all get the position 0
            return (kind, 0, *fields)
        if kind in (snapshot.DOC, snapshot.LOCKED_BY):
            return (kind, *self._set_name, *fields)
        if kind == snapshot.KEY:
            return (kind, *fields, self._key_count - 1)
        if kind == snapshot.HEAD:
            _version, index, now_ms, seq, _applied_hash = fields
            return (kind, index, now_ms, seq)
        return record


def canonical_bytes(value: Any) -> bytes:
    """Encode a value unambiguously, so that different values have different bytes."""
    if value is None:
        return b"n"
    # A bool is encoded as an int, because states that differ only in True versus 1 are equal.
    if isinstance(value, int):
        return b"i%d;" % value
    if isinstance(value, str):
        text = value.encode()
        return b"s%d:%b" % (len(text), text)
    if isinstance(value, bytes):
        return b"b%d:%b" % (len(value), value)
    return b"(%b)" % b"".join(map(canonical_bytes, value))
