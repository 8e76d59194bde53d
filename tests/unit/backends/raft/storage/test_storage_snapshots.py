"""Snapshot files are written atomically, and corruption is detected."""

import errno
import json
from collections.abc import Generator
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, Loss, PowerCut, VirtualDisk

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageFailedError,
    StorageFullError,
    UnsupportedFormatError,
)
from raftq_cluster.backends.raft.storage.snapshots import (
    LOG_RESERVE_BYTES,
    MAX_CHUNK_BYTES,
    MAX_CONFIG_BYTES,
    ReceivedSnapshot,
    SnapshotInfo,
    SnapshotReader,
    SnapshotStore,
    SnapshotWriter,
)

VECTORS = json.loads(
    (Path(__file__).parents[4] / "vectors" / "raft_storage.json").read_text("utf-8")
)
SNAPSHOTS = Path("/snapshots")
CHUNKS = [b"first chunk", b"x" * 5000, b"last"]


def new_disk() -> VirtualDisk:
    disk = VirtualDisk()
    disk.make_directory(SNAPSHOTS)
    return disk


def begun(disk: VirtualDisk, index: int = 42) -> SnapshotWriter:
    writer = SnapshotStore(disk, SNAPSHOTS).begin(index, 3, b"members")
    for chunk in CHUNKS:
        writer.write(chunk)
    return writer


def taken(index: int = 42) -> VirtualDisk:
    disk = new_disk()
    begun(disk, index).finish()
    return disk


def latest(disk: VirtualDisk) -> SnapshotReader:
    reader = SnapshotStore(disk, SNAPSHOTS).latest()
    assert reader is not None
    return reader


def read(disk: VirtualDisk) -> list[bytes]:
    reader = latest(disk)
    try:
        return list(reader.chunks())
    finally:
        reader.close()


def test_latest_is_none_without_snapshots() -> None:
    assert SnapshotStore(new_disk(), SNAPSHOTS).latest() is None


def test_finished_snapshot_survives_power_cut() -> None:
    disk = taken()
    disk.cut_power(Loss.EVERYTHING)
    reader = latest(disk)
    assert (reader.info.index, reader.info.term, reader.config) == (42, 3, b"members")
    assert list(reader.chunks()) == CHUNKS
    assert list(reader.chunks()) == CHUNKS


def test_snapshot_may_be_empty() -> None:
    disk = new_disk()
    SnapshotStore(disk, SNAPSHOTS).begin(0, 0, b"").finish()
    assert (read(disk), latest(disk).config) == ([], b"")


@pytest.mark.parametrize("loss", list(Loss))
def test_unfinished_snapshot_is_discarded(loss: Loss) -> None:
    disk = new_disk()
    begun(disk).sync()
    disk.cut_power(loss)
    assert SnapshotStore(disk, SNAPSHOTS).latest() is None
    assert disk.paths() == []


def test_latest_picks_highest_index() -> None:
    disk = taken(9)
    begun(disk, 100).finish()
    begun(disk, 20).finish()
    assert latest(disk).info.index == 100


def test_prune_keeps_newest() -> None:
    disk = taken(9)
    begun(disk, 100).finish()
    reader = latest(disk)
    SnapshotStore(disk, SNAPSHOTS).prune()
    assert len(disk.paths()) == 1
    assert list(reader.chunks()) == CHUNKS


def test_reader_finishes_snapshot_pruned_meanwhile() -> None:
    disk = taken(9)
    reader = latest(disk)
    begun(disk, 100).finish()
    SnapshotStore(disk, SNAPSHOTS).prune()
    assert list(reader.chunks()) == CHUNKS


def test_snapshot_can_be_retaken_at_same_index() -> None:
    disk = taken()
    begun(disk).finish()
    assert read(disk) == CHUNKS


def test_abort_leaves_no_file() -> None:
    disk = new_disk()
    begun(disk).abort()
    assert (disk.paths(), disk.opened) == ([], [])


def test_read_at_returns_transferable_bytes() -> None:
    disk = taken()
    reader = latest(disk)
    raw = b"".join(reader.read_at(offset, 1000) for offset in range(0, reader.size, 1000))
    assert raw == disk.content(disk.paths()[0])
    other = new_disk()
    other.replace(disk.paths()[0], raw)
    assert read(other) == CHUNKS


def test_writer_size_tracks_written_bytes() -> None:
    disk = new_disk()
    writer = begun(disk)
    before = writer.size
    writer.write(b"x" * 1000)
    assert 1000 < writer.size - before < 1020


@pytest.mark.parametrize("size", [0, MAX_CHUNK_BYTES + 1])
def test_write_rejects_chunk_size_out_of_range(size: int) -> None:
    with pytest.raises(ValueError, match="not within"):
        begun(new_disk()).write(bytes(size))


def test_begin_rejects_oversized_config() -> None:
    with pytest.raises(ValueError, match="exceeds"):
        SnapshotStore(new_disk(), SNAPSHOTS).begin(1, 1, bytes(MAX_CONFIG_BYTES + 1))


# --- damage ------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_reader_detects_any_changed_byte() -> None:
    disk = taken()
    disk.kill()
    path = disk.paths()[0]
    for offset in range(len(disk.content(path))):
        disk.flip(path, 8 * offset + offset % 8)
        with pytest.raises(CorruptError) as corrupt:
            read(disk)
        assert corrupt.value.path == path
        disk.flip(path, 8 * offset + offset % 8)
    assert disk.opened == []
    assert read(disk) == CHUNKS


def test_reader_rejects_truncation_anywhere() -> None:
    disk = taken()
    path = disk.paths()[0]
    data = disk.content(path)
    for size in (*range(200), *range(5000, len(data))):
        disk.replace(path, data[:size])
        with pytest.raises(CorruptError):
            read(disk)


def test_reader_rejects_trailing_bytes() -> None:
    disk = taken()
    path = disk.paths()[0]
    disk.replace(path, disk.content(path) + b"\0")
    with pytest.raises(CorruptError):
        read(disk)


def test_reader_rejects_missing_middle_bytes() -> None:
    disk = taken()
    path = disk.paths()[0]
    data = disk.content(path)
    disk.replace(path, data[:100] + data[200:])
    with pytest.raises(CorruptError, match="the trailer is not where it belongs"):
        read(disk)


def test_reader_rejects_reordered_chunks() -> None:
    disk = new_disk()
    writer = SnapshotStore(disk, SNAPSHOTS).begin(1, 1, b"")
    start = writer.size
    writer.write(b"aaaa")
    stop = writer.size
    writer.write(b"bbbb")
    writer.finish()
    path = disk.paths()[0]
    data = disk.content(path)
    size = stop - start
    swapped = data[:start] + data[stop:][:size] + data[start:stop] + data[stop + size :]
    disk.replace(path, swapped)
    with pytest.raises(CorruptError, match="not those that were written"):
        read(disk)


def test_latest_never_falls_back_from_corrupt_snapshot() -> None:
    disk = taken(9)
    begun(disk, 100).finish()
    disk.kill()
    disk.flip(disk.paths()[1], 8 * 3)
    with pytest.raises(CorruptError):
        SnapshotStore(disk, SNAPSHOTS).latest()


def test_latest_rejects_renamed_snapshot() -> None:
    disk = taken(9)
    path = disk.paths()[0]
    other = path.with_name(path.name.replace("9", "8"))
    disk.rename(path, other)
    with pytest.raises(CorruptError, match="the header is damaged"):
        SnapshotStore(disk, SNAPSHOTS).latest()


def test_snapshot_store_ignores_other_files() -> None:
    disk = new_disk()
    for name in ("1-1.snap", "notes.txt", "a-b.snap"):
        disk.replace(SNAPSHOTS / name, b"hello")
    store = SnapshotStore(disk, SNAPSHOTS)
    assert store.latest() is None
    store.prune()
    assert len(disk.paths()) == 3


def test_latest_rejects_newer_format(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq_cluster.backends.raft.storage.snapshots.VERSION", 2)
    disk = taken()
    monkeypatch.undo()
    with pytest.raises(UnsupportedFormatError, match="has format 2"):
        latest(disk)


def test_snapshot_file_matches_golden_vector() -> None:
    disk = new_disk()
    writer = SnapshotStore(disk, SNAPSHOTS).begin(42, 3, b"members")
    writer.write(b"one")
    writer.write(b"two")
    writer.finish()
    (path,) = disk.paths()
    assert path.name == VECTORS["snapshot"]["name"]
    assert disk.content(path).hex() == VECTORS["snapshot"]["hex"]


# --- a bad disk --------------------------------------------------------------------------------------


def test_begin_on_full_disk_raises_and_keeps_last_snapshot() -> None:
    disk = taken(9)
    disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        begun(disk, 100)
    assert (len(disk.paths()), len(disk.opened)) == (1, 0)
    assert latest(disk).info.index == 9


def test_abort_cleans_up_after_enospc() -> None:
    disk = new_disk()
    writer = begun(disk)
    disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        writer.write(b"more")
    writer.abort()
    assert disk.paths() == []


@pytest.mark.parametrize("call", ["sync", "rename", "sync_directory"])
def test_finish_raises_on_io_error(call: str) -> None:
    disk = new_disk()
    writer = begun(disk)
    disk.faults.append(Fault(call, errno.EIO))
    with pytest.raises(StorageFailedError):
        writer.finish()


def test_abort_after_failed_finish_keeps_renamed_file() -> None:
    disk = new_disk()
    writer = begun(disk)
    disk.faults.append(Fault("sync_directory", errno.EIO))
    with pytest.raises(StorageFailedError):
        writer.finish()
    writer.abort()
    assert read(disk) == CHUNKS


# --- from another node -------------------------------------------------------------------------------


def sent(index: int = 42) -> bytes:
    disk = taken(index)
    return disk.content(disk.paths()[0])


class NoValues:
    def rewrite(self, config: bytes, chunk: bytes) -> Generator[int, bytes, bytes]:
        yield from ()
        return chunk

    def flush(self) -> None:
        pass

    def discard(self) -> None:
        pass


def received(disk: VirtualDisk, raw: bytes, info: SnapshotInfo | None = None) -> ReceivedSnapshot:
    store = SnapshotStore(disk, SNAPSHOTS)
    snapshot = store.receive(info or SnapshotInfo(42, 3), len(raw), NoValues())
    for offset in range(0, len(raw), 700):
        snapshot.write(raw[offset : offset + 700])
    return snapshot


def test_publish_makes_received_snapshot_latest() -> None:
    disk = new_disk()
    snapshot = received(disk, sent())
    reader = snapshot.open()
    assert list(reader.chunks()) == CHUNKS
    reader.close()
    assert SnapshotStore(new_disk(), SNAPSHOTS).latest() is None
    snapshot.publish()
    disk.cut_power(Loss.EVERYTHING)
    assert read(disk) == CHUNKS


@pytest.mark.parametrize("loss", list(Loss))
def test_received_snapshot_is_discarded_unless_published(loss: Loss) -> None:
    disk = new_disk()
    received(disk, sent()).sync()
    disk.cut_power(loss)
    assert SnapshotStore(disk, SNAPSHOTS).latest() is None
    assert disk.paths() == []


@pytest.mark.parametrize("loss", list(Loss))
def test_publish_is_atomic_under_power_cut(
    loss: Loss,
) -> None:
    for cut in range(1, 20):
        disk = taken(9)
        snapshot = received(disk, sent())
        disk.cut_at = disk.calls + cut
        try:
            snapshot.publish()
        except PowerCut:
            pass
        else:
            assert cut > 3
            return
        disk.cut_power(loss)
        assert latest(disk).info.index in {9, 42}
        assert read(disk) == CHUNKS
    raise AssertionError("publishing never ends")


def test_received_snapshot_detects_corrupt_byte() -> None:
    raw = sent()
    for place in range(0, len(raw), 13):
        disk = new_disk()
        snapshot = received(disk, raw[:place] + bytes((raw[place] ^ 1,)) + raw[place + 1 :])
        with pytest.raises(CorruptError):
            list(snapshot.open().chunks())


def test_received_snapshot_with_corrupt_header_leaks_no_descriptor() -> None:
    disk = new_disk()
    snapshot = received(disk, b"no snapshot at all")
    for _ in range(3):
        with pytest.raises(CorruptError):
            snapshot.open()
    snapshot.abort()
    assert (disk.opened, disk.paths()) == ([], [])


def test_received_snapshot_must_match_announced_info() -> None:
    snapshot = received(new_disk(), sent(), SnapshotInfo(43, 3))
    with pytest.raises(CorruptError, match="the header is damaged"):
        snapshot.open()


def test_received_snapshot_rejects_bytes_beyond_announced_size() -> None:
    snapshot = received(new_disk(), sent())
    with pytest.raises(ValueError, match="received more than"):
        snapshot.write(b"x")


def test_receive_rejects_snapshot_needing_space_reserved_for_log() -> None:
    disk = new_disk()
    disk.room_bytes = LOG_RESERVE_BYTES + 1_000
    store = SnapshotStore(disk, SNAPSHOTS)
    store.receive(SnapshotInfo(42, 3), 1_000, NoValues()).abort()
    with pytest.raises(StorageFullError, match="no space for 1001 bytes"):
        store.receive(SnapshotInfo(42, 3), 1_001, NoValues())
    assert (disk.opened, disk.paths()) == ([], [])


def test_received_and_own_snapshot_of_same_entry_do_not_collide() -> None:
    disk = new_disk()
    store = SnapshotStore(disk, SNAPSHOTS)
    own = store.begin(42, 3, b"members")
    one, other = (store.receive(SnapshotInfo(42, 3), len(sent()), NoValues()) for _ in range(2))
    for snapshot in (one, other):
        snapshot.write(sent())
        snapshot.sync()
    one.abort()
    other.abort()
    own.finish()
    one.abort()
    assert read(disk) == []
