"""Reading a damaged log for an offline export: all entries before the damage, and never a mix of two leaders' logs."""

import errno
from itertools import count
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, VirtualDisk

from raftq_cluster.backends.raft.storage.records import RECORD_HEADER_BYTES
from raftq_cluster.backends.raft.storage.segments import LogDirectory
from raftq_cluster.backends.raft.storage.snapshots import SnapshotInfo
from raftq_cluster.backends.raft.storage.wal import WriteAheadLog
from raftq_cluster.backends.raft.storage.wal_salvage import salvage_log

NO_SNAPSHOT = SnapshotInfo(0, 0)


class Log:
    """A log in which each entry is written by itself, and begins with its index and term, as in ``<3/1>``."""

    def __init__(self, *terms: int, entry_bytes: int = 0) -> None:
        self.disk, self._entry_bytes = VirtualDisk(), entry_bytes
        self.disk.make_directory(Path("/journal"))
        self.directory = LogDirectory(self.disk, Path("/journal"), b"c1/n1")
        self.wal = WriteAheadLog.open(
            self.directory, count(1).__next__, may_create=True, segment_bytes=4096
        )
        self.append(*terms)

    def append(self, *terms: int) -> None:
        for term in terms:
            name = b"<%d/%d>" % (self.wal.memory.last_index + 1, term)
            self.wal.append(term, name.ljust(self._entry_bytes, b"."))
            self.sync()

    def sync(self) -> None:
        self.wal.begin_sync()
        self.wal.end_sync(1 << 60)

    def salvaged(self, snapshot: SnapshotInfo = NO_SNAPSHOT) -> list[list[bytes]]:
        parts = salvage_log(self.directory, snapshot)
        return [[record.body.rstrip(b".") for record in records] for records in parts]


def test_salvage_log_loses_only_the_entry_that_has_the_damaged_byte() -> None:
    log, names = Log(1, 1, 1), [b"<1/1>", b"<2/1>", b"<3/1>"]
    path = log.directory.path(1)
    data = log.disk.content(path)
    for offset in range(len(data.rstrip(b"\0")) + 40):
        log.disk.flip(path, 8 * offset)
        hit = [
            position
            for position, name in enumerate(names)
            if -RECORD_HEADER_BYTES <= offset - data.index(name) < len(name)
        ]
        expected = [names[: hit[0]], names[hit[0] + 1 :]] if hit else [names, []]
        assert log.salvaged() == expected, offset
        log.disk.flip(path, 8 * offset)


@pytest.mark.parametrize("fault", ["missing", "unreadable"])
def test_salvage_log_continues_after_a_lost_segment(fault: str) -> None:
    log = Log(1, 1, 1, entry_bytes=3_000)
    if fault == "missing":
        log.disk.remove(log.directory.path(2))
    else:
        log.disk.faults.append(Fault("read", errno.EIO, name="2.log", times=100))
    assert log.salvaged() == [[b"<1/1>"], [b"<3/1>"]]
    assert log.salvaged(SnapshotInfo(2, 1)) == [[b"<3/1>"], []]


def test_salvage_log_never_continues_entries_that_a_lost_record_has_replaced() -> None:
    log = Log(1, 1)
    log.wal.truncate_from(2)
    log.append(2, 2)
    assert log.salvaged() == [[b"<1/1>", b"<2/2>", b"<3/2>"], []]
    path = log.directory.path(1)
    data = log.disk.content(path)
    start, stop = data.index(b"<2/1>") + 5, data.index(b"<2/2>") + 5
    log.disk.replace(path, data[:start] + bytes(stop - start) + data[stop:])
    assert log.salvaged() == [[b"<1/1>", b"<2/1>"], [b"<3/2>"]]


def test_salvage_log_ignores_a_log_that_a_snapshot_has_replaced() -> None:
    log, snapshot = Log(1, 1, 1), SnapshotInfo(2, 2)
    assert log.salvaged(snapshot) == [[], []]
    log.wal.reset_to(2, 2)
    log.append(2)
    assert log.salvaged(snapshot) == [[b"<3/2>"], []]
