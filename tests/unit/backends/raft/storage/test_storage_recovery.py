"""Reading a damaged log: a torn tail is cut, anything else that is missing stops the node."""

from itertools import count
from pathlib import Path

import pytest
from tests.support.virtual.disk import Loss, VirtualDisk

from raftq_cluster.backends.raft.storage.errors import CorruptError, UnsupportedFormatError
from raftq_cluster.backends.raft.storage.records import (
    END,
    ENTRY,
    MARK,
    MARK_BYTES,
    RECORD_HEADER_BYTES,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    Position,
    SegmentHeader,
    pack_header,
    pack_mark,
    pack_record,
    segment_seed,
)
from raftq_cluster.backends.raft.storage.segments import LogDirectory, segment_name, segment_numbers
from raftq_cluster.backends.raft.storage.wal import WriteAheadLog

DIRECTORY = Path("/journal")
IDENTITY = b"c1/n1"
SEGMENT_BYTES = 4096
ENTRY_SIZE = 700
RECORD_BYTES = RECORD_HEADER_BYTES + ENTRY_SIZE
BATCH_BYTES = MARK_BYTES + RECORD_BYTES


def open_wal(
    disk: VirtualDisk, *, may_create: bool = True, identity: bytes = IDENTITY
) -> WriteAheadLog:
    disk.make_directory(DIRECTORY)
    return WriteAheadLog.open(
        LogDirectory(disk, DIRECTORY, identity),
        count(1).__next__,
        may_create=may_create,
        segment_bytes=SEGMENT_BYTES,
    )


def sync(disk: VirtualDisk, wal: WriteAheadLog) -> None:
    files, directories = wal.begin_sync()
    for file in files:
        file.sync_data()
    for directory in directories:
        disk.sync_directory(directory)
    wal.end_sync(1 << 60)


def path(number: int) -> Path:
    return DIRECTORY / segment_name(number)


def batch(n: int) -> int:
    """Offset in its segment of the n-th batch of one entry (from 0)."""
    return SEGMENT_HEADER_BYTES + n % 5 * BATCH_BYTES


def entry(n: int) -> bytes:
    return b"%d." % n * ENTRY_SIZE


def written(entries: int, *, synced: int, marked: bool = False) -> VirtualDisk:
    """A disk after a crash in which nothing was lost; five entries fill a segment."""
    disk = VirtualDisk()
    wal = open_wal(disk)
    for n in range(entries):
        wal.append(1, entry(n)[:ENTRY_SIZE])
        wal.flush()
        if n < synced:
            sync(disk, wal)
    if marked:
        wal.mark()
        sync(disk, wal)
    disk.kill()
    return disk


def zero(disk: VirtualDisk, number: int, start: int, stop: int) -> None:
    """Lose a part of a segment that was not written back."""
    data = disk.content(path(number))
    disk.replace(path(number), data[:start] + bytes(stop - start) + data[stop:])


def spoil(disk: VirtualDisk, number: int, offset: int) -> None:
    disk.flip(path(number), 8 * offset + 3)


# --- a tail that was never synced ----------------------------------------------------------------------


def test_recovery_truncates_torn_batch() -> None:
    disk = written(3, synced=2)
    zero(disk, 1, batch(2), SEGMENT_BYTES)
    assert open_wal(disk).memory.last_index == 2


def test_recovery_keeps_records_before_tear() -> None:
    disk = VirtualDisk()
    wal = open_wal(disk)
    for n in range(4):
        wal.append(1, entry(n)[:ENTRY_SIZE])
    wal.flush()
    disk.kill()
    torn_sector = 3 * SECTOR_BYTES  # within the second entry
    zero(disk, 1, torn_sector, torn_sector + SECTOR_BYTES)
    assert open_wal(disk).memory.last_index == 1


def test_recovery_tolerates_lost_unsynced_batch_before_later_one() -> None:
    disk = written(4, synced=2)
    zero(disk, 1, batch(2), batch(3))
    wal = open_wal(disk)
    assert wal.memory.last_index == 2


def test_recovery_never_resurrects_truncated_records() -> None:
    disk = written(4, synced=2)
    zero(disk, 1, batch(2), batch(3))
    wal = open_wal(disk)
    wal.append(2, b"n" * ENTRY_SIZE)  # ends exactly where the lost batch ended
    sync(disk, wal)
    disk.cut_power(Loss.EVERYTHING)
    wal = open_wal(disk)
    assert (wal.memory.last_index, wal.memory.entry(3)) == (3, (2, b"n" * ENTRY_SIZE))


def test_recovery_removes_segments_after_tear() -> None:
    disk = written(12, synced=2)
    zero(disk, 1, batch(3), batch(4))
    wal = open_wal(disk)
    assert wal.memory.last_index == 3
    assert disk.paths() == [path(1)]
    for n in range(9):
        wal.append(2, entry(n)[:ENTRY_SIZE])
    sync(disk, wal)
    disk.cut_power(Loss.EVERYTHING)
    assert open_wal(disk).memory.last_index == 12


def test_recovery_drops_next_segment_after_wholly_lost_batch() -> None:
    disk = written(7, synced=2)
    zero(disk, 1, batch(4), SEGMENT_BYTES)
    assert open_wal(disk).memory.last_index == 4
    assert disk.paths() == [path(1)]


@pytest.mark.parametrize("size", [0, 10, SEGMENT_HEADER_BYTES, SEGMENT_BYTES])
def test_recovery_ignores_unwritten_newest_segment(size: int) -> None:
    disk = written(5, synced=5, marked=False)
    disk.replace(path(2), bytes(size))
    wal = open_wal(disk)
    assert wal.memory.last_index == 5
    assert disk.paths() == [path(1)]


def test_recovery_ends_log_at_missing_unsynced_segment() -> None:
    disk = written(12, synced=4)
    disk.remove(path(2))
    assert open_wal(disk).memory.last_index == 5
    assert disk.paths() == [path(1)]


def test_recovery_restarts_log_with_unwritten_first_segment() -> None:
    disk = VirtualDisk()
    open_wal(disk)
    disk.kill()
    disk.replace(path(1), b"")
    wal = open_wal(disk)
    assert wal.append(1, b"a") == 1


# --- what was on disk --------------------------------------------------------------------------------


def test_recovery_rejects_zeros_in_range_known_synced() -> None:
    disk = written(4, synced=4)
    zero(disk, 1, batch(2), batch(3))
    with pytest.raises(CorruptError, match="records that were on disk are gone") as corrupt:
        open_wal(disk)
    assert (corrupt.value.path, corrupt.value.offset) == (path(1), batch(2))


def test_recovery_rejects_zeroed_last_segment_marked_synced() -> None:
    disk = written(4, synced=4, marked=True)
    zero(disk, 1, batch(0), batch(4))
    with pytest.raises(CorruptError):
        open_wal(disk)


def test_recovery_rejects_missing_synced_segment() -> None:
    disk = written(12, synced=12)
    disk.remove(path(2))
    with pytest.raises(CorruptError, match="the segment is missing") as corrupt:
        open_wal(disk)
    assert corrupt.value.path == path(2)


def test_recovery_rejects_missing_first_segment() -> None:
    disk = written(7, synced=7)
    disk.remove(path(1))
    with pytest.raises(CorruptError, match="the segment is missing"):
        open_wal(disk)


@pytest.mark.parametrize("size", [0, 20, SEGMENT_HEADER_BYTES])
def test_recovery_rejects_truncated_synced_segment(size: int) -> None:
    disk = written(12, synced=12)
    disk.replace(path(2), disk.content(path(2))[:size])
    with pytest.raises(CorruptError):
        open_wal(disk)


def test_recovery_rejects_zeroed_header_of_synced_segment() -> None:
    disk = written(12, synced=12)
    zero(disk, 2, 0, SEGMENT_HEADER_BYTES)
    with pytest.raises(CorruptError, match="header is gone") as corrupt:
        open_wal(disk)
    assert corrupt.value.path == path(2)


@pytest.mark.parametrize("n", range(5))
def test_recovery_does_not_mistake_flipped_bit_for_torn_write(n: int) -> None:
    disk = written(5, synced=5)
    for offset in range(batch(n), batch(n) + BATCH_BYTES, 53):
        spoil(disk, 1, offset)
        with pytest.raises(CorruptError, match=r"0001\.log: corrupt at byte"):
            open_wal(disk)
        spoil(disk, 1, offset)
    assert open_wal(disk).memory.last_index == 5


def test_recovery_rejects_flipped_bit_in_header() -> None:
    disk = written(1, synced=1)
    for offset in range(SEGMENT_HEADER_BYTES):
        spoil(disk, 1, offset)
        with pytest.raises(CorruptError) as corrupt:
            open_wal(disk)
        assert corrupt.value.offset == 0
        spoil(disk, 1, offset)


def test_recovery_rejects_stale_copy_of_segment() -> None:
    disk = written(3, synced=3)
    old = disk.content(path(1))
    wal = open_wal(disk)
    for n in range(3, 9):
        wal.append(1, entry(n)[:ENTRY_SIZE])
        sync(disk, wal)
    disk.kill()
    disk.replace(path(1), old)
    with pytest.raises(CorruptError):
        open_wal(disk)


def test_recovery_rejects_segment_of_other_node() -> None:
    disk = written(3, synced=3)
    disk.kill()
    with pytest.raises(CorruptError):
        open_wal(disk, identity=b"c1/n2")


def test_recovery_rejects_missing_log_unless_creating() -> None:
    with pytest.raises(CorruptError, match="the log is gone"):
        open_wal(VirtualDisk(), may_create=False)


def test_recovery_ignores_non_segment_files() -> None:
    disk = written(2, synced=2)
    disk.replace(DIRECTORY / "notes.txt", b"hello")
    disk.replace(DIRECTORY / "12.log", b"hello")
    assert open_wal(disk).memory.last_index == 2
    assert len(disk.paths()) == 3


def test_segment_names_sort_numerically() -> None:
    names = sorted(segment_name(n) for n in (10, 9, 100))
    assert segment_numbers(names) == [9, 10, 100]


# --- records that cannot follow each other -----------------------------------------------------------


def built(*records: tuple[int, int, int, bytes], number: int = 1, end: int = 0) -> bytes:
    """A whole and undamaged segment of these records."""
    seed = segment_seed(IDENTITY, number)
    data = pack_header(SegmentHeader(number, 0, 0, end), seed)
    data += pack_mark(Position(0, 0), 1, 0, seed ^ len(data))
    for kind, index, term, body in records:
        data += pack_record(kind, index, term, body, seed ^ len(data)) + body
    return data


@pytest.mark.parametrize(
    "records",
    [
        [(ENTRY, 2, 1, b"a")],
        [(ENTRY, 1, 1, b"a"), (ENTRY, 3, 1, b"a")],
        [(END, 1, 1, b"")],
        [(ENTRY, 1, 1, b"a"), (END, 1, 2, b"")],
        [(9, 1, 1, b"a")],
        [(MARK, 1, 44, b"less")],
    ],
)
def test_recovery_rejects_valid_records_inconsistent_with_log(
    records: list[tuple[int, int, int, bytes]],
) -> None:
    disk = VirtualDisk()
    open_wal(disk)
    disk.kill()
    disk.replace(path(1), built(*records))
    with pytest.raises(CorruptError, match="does not fit the log"):
        open_wal(disk)


def test_recovery_rejects_discontinuous_segment() -> None:
    disk = VirtualDisk()
    open_wal(disk)
    disk.kill()
    first = built((ENTRY, 1, 1, b"a"))
    disk.replace(path(1), first)
    disk.replace(path(2), built((ENTRY, 1, 1, b"a"), number=2, end=len(first)))
    with pytest.raises(CorruptError, match="does not continue"):
        open_wal(disk)


def test_recovery_rejects_records_past_end_given_by_next_segment() -> None:
    disk = VirtualDisk()
    open_wal(disk)
    disk.kill()
    first = built((ENTRY, 1, 1, b"a"))
    disk.replace(path(1), first)
    disk.replace(path(2), built(number=2, end=len(first) - 1))
    with pytest.raises(CorruptError, match="records after the end"):
        open_wal(disk)


def test_recovery_rejects_segment_of_newer_format(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = VirtualDisk()
    monkeypatch.setattr("raftq_cluster.backends.raft.storage.records.VERSION", 2)
    open_wal(disk)
    disk.kill()
    with pytest.raises(UnsupportedFormatError, match="has format 2, this node reads format 1"):
        open_wal(disk)


# --- a crash while recovering ------------------------------------------------------------------------


def crash_while_opening(disk: VirtualDisk, call: str, loss: Loss) -> None:
    """Cut the power at the first such call of a recovery."""

    class Cut(BaseException):
        pass

    def cut(name: str, _path: Path) -> None:
        if name == call:
            raise Cut

    disk.before_call = cut
    with pytest.raises(Cut):
        open_wal(disk)
    disk.before_call = VirtualDisk().before_call
    disk.cut_power(loss)


def test_recovery_syncs_before_removing_obsolete_segment() -> None:
    disk = written(12, synced=12)
    wal = open_wal(disk)
    wal.compact_before(7)
    wal.flush()  # the floor is written and not synced
    disk.kill()
    seen: list[str] = []
    disk.before_call = lambda call, _path: seen.append(call)
    assert open_wal(disk).memory.base_index == 5
    assert seen.index("unlink") > seen.index("sync")
    assert seen[seen.index("unlink") - 1] == "sync_directory"


RECOVERY_CALLS: list[str] = ["truncate", "sync", "allocate", "unlink", "sync_directory"]


@pytest.mark.parametrize("call", RECOVERY_CALLS)
@pytest.mark.parametrize("loss", list(Loss))
def test_recovery_can_be_repeated_after_crash(call: str, loss: Loss) -> None:
    disk = written(12, synced=2)
    zero(disk, 1, batch(3), batch(4))
    crash_while_opening(disk, call, loss)
    assert open_wal(disk).memory.last_index == 3
