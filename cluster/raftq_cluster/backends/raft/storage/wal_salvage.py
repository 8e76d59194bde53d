"""Read what is left of a log that ``wal_recovery`` refuses, for an offline export. This module only reads.

The checksum of a record does not depend on earlier records, so the records after a damaged one can be found again.
Damage before the snapshot's last entry loses nothing, because the snapshot covers the damaged entries. With later
damage, the salvaged log ends where the damage begins.
"""

from collections.abc import Iterator
from contextlib import closing
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.storage.errors import StorageFailedError
from raftq_cluster.backends.raft.storage.files import File
from raftq_cluster.backends.raft.storage.records import (
    END,
    ENTRY,
    RESET,
    SEGMENT_HEADER_BYTES,
    Record,
    next_record_offset,
    parse_record,
)
from raftq_cluster.backends.raft.storage.segments import LogDirectory, segment_numbers
from raftq_cluster.backends.raft.storage.snapshots import SnapshotInfo

# Files are read one page at a time, because a bad sector makes its whole page unreadable.
_BLOCK_BYTES: Final = 4096


class SalvagedLog(NamedTuple):
    """The intact entries after a snapshot."""

    # The entries that follow the snapshot without a gap.
    entries: list[Record]
    # The intact entries after the first damage, in file order.
    later: list[Record]


def salvage_log(directory: LogDirectory, snapshot: SnapshotInfo) -> SalvagedLog:
    """Return the entries after a snapshot. Blocks.

    Raises:
        StorageError: a segment cannot be opened.
    """
    entries, later = log = SalvagedLog([], [])
    is_after_gap = False
    # True if the log conflicts with the snapshot. That happens if a leader's snapshot was installed, but the node
    # stopped before resetting its log.
    is_superseded = False
    for record in _records(directory):
        if record is None:
            is_after_gap = True
        elif later:
            later += [record] if record.kind == ENTRY else []
        elif record.kind == RESET:
            entries.clear()
            is_superseded = False
        elif record.kind == END:
            del entries[max(0, record.index - snapshot.index) :]
        elif record.kind == ENTRY and record.index <= snapshot.index:
            entries.clear()
            is_superseded = record.index == snapshot.index and record.term != snapshot.term
        elif record.kind == ENTRY and not is_superseded:
            if record.index == snapshot.index + 1:
                entries.clear()
            elif not _continues(entries, record, is_after_gap=is_after_gap):
                later.append(record)
                continue
            entries.append(record)
            is_after_gap = False
    return log


def _continues(entries: list[Record], record: Record, *, is_after_gap: bool) -> bool:
    if not entries or record.index != entries[-1].index + 1:
        return False
    # After unreadable records, accept an entry only if it has the previous entry's term. With another term, the
    # unreadable part could include a truncation by a new leader.
    return not is_after_gap or record.term == entries[-1].term


def _records(directory: LogDirectory) -> Iterator[Record | None]:
    """Yield the intact records of all segments, and None wherever some may be missing."""
    numbers = segment_numbers(directory.files.names(directory.directory))
    for number in numbers:
        with closing(directory.files.open(directory.path(number))) as file:
            data = _readable_content(file)
        if number - 1 not in numbers:
            yield None
        seed = directory.seed(number)
        offset = SEGMENT_HEADER_BYTES
        used_bytes = len(data.rstrip(b"\0"))
        while offset < used_bytes:
            record = parse_record(data, offset, seed)
            if isinstance(record, Record):
                yield record
                offset = record.end
            else:
                yield None
                is_header_intact = record.start > offset
                offset = record.stop if is_header_intact else next_record_offset(data, offset)


def _readable_content(file: File) -> bytes:
    """Return the bytes of a file, with 0xFF in place of the blocks that the disk cannot read."""
    blocks = []
    for offset in range(0, file.size(), _BLOCK_BYTES):
        try:
            blocks.append(file.read(_BLOCK_BYTES, offset))
        except StorageFailedError:
            blocks.append(b"\xff" * _BLOCK_BYTES)
    return b"".join(blocks)
