"""A write-ahead log on a virtual disk, with helpers to fill, sync and reopen it."""

from itertools import count
from pathlib import Path

from raftq_cluster.backends.raft.storage.records import (
    MARK_BYTES,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
)
from raftq_cluster.backends.raft.storage.segments import LogDirectory
from raftq_cluster.backends.raft.storage.wal import WriteAheadLog
from tests.support.virtual.disk import Loss, VirtualDisk

DIRECTORY = Path("/journal")
SEGMENT_BYTES = 4096
SPARE_BYTES = MARK_BYTES
ROOM_BYTES = SEGMENT_BYTES - SEGMENT_HEADER_BYTES - MARK_BYTES - SPARE_BYTES
"""The maximum size of a batch that fits into an empty segment."""


class WalNode:
    """A write-ahead log and its virtual disk."""

    def __init__(self, disk: VirtualDisk | None = None) -> None:
        self.disk = disk or VirtualDisk()
        self.disk.make_directory(DIRECTORY)
        self.open()

    def open(self) -> None:
        self.wal = WriteAheadLog.open(
            LogDirectory(self.disk, DIRECTORY, b"c1/n1"),
            count(1).__next__,
            may_create=True,
            segment_bytes=SEGMENT_BYTES,
        )

    def append(self, *entries: bytes, term: int = 1) -> None:
        for data in entries:
            self.wal.append(term, data)

    def fill_segment(self) -> None:
        """Leave no space in the segment for another record."""
        self.append(b"f" * (ROOM_BYTES - RECORD_HEADER_BYTES))

    def sync(self) -> None:
        number = self.wal.last_number
        files, directories = self.wal.begin_sync()
        for file in files:
            file.sync_data()
        for directory in directories:
            self.disk.sync_directory(directory)
        self.wal.end_sync(number)

    def restart(self, loss: Loss | None = None) -> None:
        if loss is None:
            self.disk.kill()
        else:
            self.disk.cut_power(loss)
        self.open()

    def data(self) -> list[bytes]:
        wal = self.wal
        return [d for _, d in wal.memory.entries(wal.memory.first_index, wal.memory.last_index + 1)]

    def segments(self) -> list[int]:
        return [int(path.stem) for path in self.disk.paths() if path.parent == DIRECTORY]


def record_bytes(*entries: bytes) -> int:
    return MARK_BYTES + sum(RECORD_HEADER_BYTES + len(entry) for entry in entries)


def filled(segments: int) -> WalNode:
    """Return a synced WAL with this many segments, each filled by one entry."""
    node = WalNode()
    for _ in range(segments):
        node.fill_segment()
        node.sync()
    return node
