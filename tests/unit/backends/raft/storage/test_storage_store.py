"""Hard state, log and snapshots together: one sync, and consistency between them."""

import errno
from pathlib import Path

import pytest
from tests.support.samples import bounded
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.storage_checker import DIRECTORY, SEGMENT_BYTES, open_store, sync

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageFailedError,
    StorageFullError,
)

WAL = DIRECTORY / "journal"
SNAPSHOTS = DIRECTORY / "snapshots"
VOTES = DIRECTORY / "votes"


def disk_with(*entries: bytes, snapshot: int = 0, term: int = 1, drop: int = 0) -> VirtualDisk:
    """A node's disk after a power cut; all of this was durable."""
    disk = VirtualDisk()
    store = open_store(disk)
    store.hard_state.set(term, "n1")
    for data in entries:
        store.wal.append(term, data)
    sync(store)
    if snapshot:
        store.snapshots.begin(snapshot, term, b"").finish()
    store.wal.compact_before(drop)
    sync(store)
    disk.cut_power(Loss.EVERYTHING)
    return disk


def test_new_store_is_empty_and_clean() -> None:
    store = open_store(VirtualDisk())
    assert (store.hard_state.term, store.wal.memory.last_index, store.snapshots.latest()) == (
        0,
        0,
        None,
    )
    assert (store.last_number, store.durable_number, store.dirty) == (0, 0, False)


def test_note_committed_waits_until_term_is_durable() -> None:
    store = open_store(disk_with(b"a"))
    store.hard_state.set(2, None)
    store.note_committed(1)
    assert store.wal.commit_index == 0
    sync(store)
    store.note_committed(1)
    assert store.wal.commit_index == 1


def test_sync_covers_votes_and_log() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    vote = store.hard_state.set(1, "n1")
    store.wal.append(1, b"a")
    assert (vote, store.last_number, store.dirty) == (1, 2, True)
    sync(store)
    assert (store.durable_number, store.dirty) == (2, False)
    disk.cut_power(Loss.EVERYTHING)
    store = open_store(disk)
    assert (store.hard_state.term, store.hard_state.voted_for, store.wal.memory.last_index) == (
        1,
        "n1",
        1,
    )


def test_vote_alone_makes_store_dirty() -> None:
    store = open_store(VirtualDisk())
    store.hard_state.set(1, None)
    assert store.dirty
    sync(store)
    assert not store.dirty


def test_begin_sync_orders_vote_file_before_log() -> None:
    store = open_store(VirtualDisk())
    store.hard_state.set(1, "n1")
    store.wal.append(1, b"a")
    assert next(file.path.name for file in store.begin_sync().files) == VOTES.name


def test_sync_does_not_cover_writes_made_during_it() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.wal.append(1, b"a")
    plan = store.begin_sync()
    vote = store.hard_state.set(2, "n2")
    plan.run()
    store.end_sync(plan)
    assert store.durable_number < vote
    disk.cut_power(Loss.EVERYTHING)
    assert open_store(disk).hard_state.term == 0


def test_sync_keeps_vote_when_log_hits_full_disk() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.hard_state.set(1, "n1")
    store.wal.append(1, b"a")
    disk.faults.append(Fault("write", errno.ENOSPC, name="journal"))
    with pytest.raises(StorageFullError):
        store.begin_sync()
    store.hard_state.set(2, "n2")
    sync(store)
    disk.cut_power(Loss.EVERYTHING)
    store = open_store(disk)
    assert (store.hard_state.term, store.hard_state.voted_for, store.wal.memory.last_index) == (
        2,
        "n2",
        1,
    )


# --- a lost past -------------------------------------------------------------------------------------


@pytest.mark.parametrize("snapshot", [0, 2])
def test_open_rejects_log_without_vote_file(snapshot: int) -> None:
    disk = disk_with(b"a", b"b", snapshot=snapshot)
    disk.remove(VOTES)
    with pytest.raises(CorruptError, match="the term and vote are gone") as corrupt:
        open_store(disk)
    assert corrupt.value.path == VOTES


def test_open_rejects_snapshot_without_vote_file() -> None:
    disk = disk_with(b"a", snapshot=1)
    for path in (VOTES, *(path for path in disk.paths() if path.parent == WAL)):
        disk.remove(path)
    with pytest.raises(CorruptError, match="the term and vote are gone"):
        open_store(disk)


def test_open_repeatedly_rejects_vote_file_without_log() -> None:
    disk = disk_with(b"a")
    for path in disk.paths():
        if path.parent == WAL:
            disk.remove(path)
    for _ in range(2):
        with pytest.raises(CorruptError, match="the log is gone"):
            open_store(disk)


def test_open_rejects_log_with_missing_snapshot() -> None:
    entries = [bytes([65 + n]) * 1500 for n in range(8)]
    disk = disk_with(*entries, snapshot=6, drop=7)
    (path,) = [path for path in disk.paths() if path.parent == SNAPSHOTS]
    disk.remove(path)
    with pytest.raises(CorruptError, match="the newest snapshot ends at 0"):
        open_store(disk)


def test_open_rejects_corrupt_snapshot() -> None:
    disk = disk_with(b"a", b"b", snapshot=1)
    (path,) = [path for path in disk.paths() if path.parent == SNAPSHOTS]
    disk.flip(path, 50)
    with pytest.raises(CorruptError):
        open_store(disk)


# --- a log and its snapshot --------------------------------------------------------------------------


def test_open_keeps_log_tail_after_matching_snapshot_entry() -> None:
    store = open_store(disk_with(b"a", b"b", b"c", snapshot=2))
    assert (store.wal.memory.last_index, store.wal.memory.entry(3)) == (3, (1, b"c"))


@pytest.mark.parametrize("held", [0, 1, 3])
def test_open_resets_log_ending_before_snapshot(held: int) -> None:
    disk = disk_with(*[b"x"] * held)
    store = open_store(disk)
    store.snapshots.begin(5, 9, b"").finish()
    disk.cut_power(Loss.EVERYTHING)
    for _ in range(2):
        store = open_store(disk)
        assert (
            store.wal.memory.base_index,
            store.wal.memory.base_term,
            len(store.wal.memory),
        ) == (5, 9, 0)
        assert (store.wal.durable_index, store.dirty) == (5, False)
        disk.cut_power(Loss.EVERYTHING)


def test_open_resets_log_conflicting_with_snapshot() -> None:
    disk = disk_with(b"a", b"b", b"c")
    store = open_store(disk)
    store.snapshots.begin(2, 9, b"").finish()
    disk.cut_power(Loss.EVERYTHING)
    store = open_store(disk)
    assert (
        store.wal.memory.base_index,
        store.wal.memory.base_term,
        len(store.wal.memory),
    ) == (2, 9, 0)


def test_open_removes_older_snapshots() -> None:
    disk = disk_with(b"a", b"b", b"c", snapshot=1)
    store = open_store(disk)
    store.snapshots.begin(2, 1, b"").finish()
    disk.kill()
    open_store(disk)
    assert len(disk.names(SNAPSHOTS)) == 1


# --- closing -----------------------------------------------------------------------------------------


def test_close_syncs_and_writes_mark() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.wal.append(1, b"a")
    store.hard_state.set(1, "n1")
    store.close()
    assert disk.opened == []
    disk.cut_power(Loss.EVERYTHING)
    store = open_store(disk)
    assert (store.wal.memory.last_index, store.hard_state.term) == (1, 1)
    store.wal.mark()
    assert not store.dirty


def test_close_releases_files_despite_io_error() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.wal.append(1, b"a")
    disk.faults.append(Fault("sync_data", errno.EIO))
    store.close()
    assert disk.opened == []


def test_close_of_failed_store_writes_nothing() -> None:
    disk = VirtualDisk()
    store = open_store(disk)
    store.wal.append(1, b"a")
    store.fail(StorageFailedError(Path("x"), "failed"))
    before = disk.calls
    store.close()
    assert disk.calls == before


# --- flipped bits ------------------------------------------------------------------------------------


def content(disk: VirtualDisk) -> object:
    store = open_store(disk)
    reader = store.snapshots.latest()
    chunks = list(reader.chunks()) if reader else []
    wal = store.wal
    entries = wal.memory.entries(wal.memory.first_index, wal.memory.last_index + 1)
    disk.kill()
    return (
        store.hard_state.term,
        store.hard_state.voted_for,
        wal.memory.base_index,
        entries,
        chunks,
    )


def closed_disk() -> VirtualDisk:
    disk = VirtualDisk()
    store = open_store(disk)
    store.hard_state.set(3, "n1")
    for n in range(12):
        store.wal.append(3, bytes([97 + n]) * (100 * n))
        sync(store)
    store.wal.truncate_from(11)
    store.wal.append(4, b"end")
    writer = store.snapshots.begin(5, 3, b"members")
    writer.write(b"state" * 50)
    writer.finish()
    store.close()
    disk.cut_power(Loss.NOTHING)
    return disk


def refused_or_the_same(stride: int) -> None:
    disk = closed_disk()
    before = content(disk)
    for path in disk.paths():
        for offset in range(0, min(len(disk.content(path)), SEGMENT_BYTES), stride):
            bit = 8 * offset + offset // stride % 8
            disk.flip(path, bit)
            original = {other: disk.content(other) for other in disk.paths()}
            try:
                after = content(disk)
            except CorruptError:
                after = before
            assert after == before, (path, offset)
            disk.kill()
            for other in disk.paths():
                disk.replace(other, original[other])
            disk.flip(path, bit)
    assert content(disk) == before


@pytest.mark.slow
def test_open_rejects_or_is_unaffected_by_flipped_bit() -> None:
    refused_or_the_same(stride=bounded(37, 1))
