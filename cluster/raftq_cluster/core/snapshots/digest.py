"""Calculate a digest of the whole state. It is equal on all machines that have applied the same entries.

The digest is the sum, modulo 2**128, of the BLAKE2b hashes of all snapshot records. A sum does not depend on the order
of the records, which suits queues and waiting tasks, whose order is not part of the state. Where order is part of the
state (ready tasks, idempotency keys), the position is hashed with the record. ``canonical_bytes`` encodes the records,
and produces the same bytes in all versions of Python.

Because the records come from a snapshot, entries can be applied while the digest is calculated.
"""

from hashlib import blake2b
from typing import Any, Final

from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.snapshot import Record, Snapshot
from raftq_cluster.core.state import State

_BYTES: Final = 16
# One step hashes at most this many records and bytes, which takes one to two milliseconds.
SLICE_RECORDS: Final = 200
SLICE_BYTES: Final = 1 << 20


def digest(state: State) -> str:
    """Return the digest of the state as 32 hexadecimal digits. This takes about 5 s for a million tasks."""
    digest = IncrementalDigest(state)
    for _ in digest:
        pass
    return digest.result


class IncrementalDigest:
    """Calculates the digest of the state at the moment of its creation, in slices. Iterate over it; it yields nothing.

    Close it if you do not iterate to the end. ``result`` is "" until it is complete, then 32 hexadecimal digits.
    """

    def __init__(self, state: State) -> None:
        self._snapshot = Snapshot(state, 1)
        self._position = 0  # position of the last ready task within the current queue
        self._key_position = 0
        self._docs: Record = ()  # namespace and key of the current set of docs
        self._total = 0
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
                self.result = f"{self._total % 2 ** (8 * _BYTES):0{2 * _BYTES}x}"
                raise StopIteration
            if record[0] == snapshot.GRACE:  # skipped, so that a restart keeps the digest
                continue
            hashed = canonical_bytes(self._hashed_form(record))
            self._total += int.from_bytes(blake2b(hashed, digest_size=_BYTES).digest(), "big")
            size += len(hashed)
            if size >= SLICE_BYTES:
                break

    def close(self) -> None:
        """Close the underlying snapshot. Idempotent."""
        self._snapshot.close()

    def _hashed_form(self, record: Record) -> Record:
        """Return a record as it is hashed: with its position or set, and without fields that are not state."""
        kind = record[0]
        if kind in (snapshot.READY, snapshot.UNSORTED):
            self._position += 1
            return (kind, self._position, *record[1:])
        if kind == snapshot.WAITING:
            return (snapshot.WAITING, 0, *record[1:])
        if kind == snapshot.QUEUE:
            self._position = 0
        elif kind == snapshot.DOC_SET:
            self._docs = record[1:3]
        elif kind in (snapshot.DOC, snapshot.LOCKED_BY):
            return (kind, *self._docs, *record[1:])
        elif kind == snapshot.KEY:
            position, self._key_position = self._key_position, self._key_position + 1
            return (*record, position)
        elif kind == snapshot.HEAD:
            return (snapshot.HEAD, *record[2:5])  # index, now_ms and seq
        return record


def canonical_bytes(value: Any) -> bytes:
    """Encode a value unambiguously, so that different values have different bytes."""
    if value is None:
        return b"n"
    if isinstance(value, int):  # includes bool, because True == 1 in the state as well
        return b"i%d;" % value
    if isinstance(value, str):
        text = value.encode()
        return b"s%d:%b" % (len(text), text)
    if isinstance(value, bytes):
        return b"b%d:%b" % (len(value), value)
    return b"(%b)" % b"".join(map(canonical_bytes, value))
