"""Log entries that leave memory, and are read back from their segments."""

from pathlib import Path

import pytest
from tests.support.virtual.disk import VirtualDisk

from raftq_cluster.backends.raft.storage.errors import CorruptError
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.raft.storage.wal import PagingLimits

LIMITS = PagingLimits(min_entry_bytes=100, applied_bytes=2_000, unapplied_bytes=5_000)


def opened(disk: VirtualDisk) -> Store:
    return Store.open(disk, Path("/node"), b"n1", segment_bytes=4_096, paging=LIMITS)


def data_of(index: int, term: int = 1) -> bytes:
    return bytes((index, term)) * 500


def sync(store: Store) -> None:
    plan = store.begin_sync()
    plan.run()
    store.end_sync(plan)


def filled(disk: VirtualDisk) -> Store:
    store = opened(disk)
    for index in range(1, 11):
        store.wal.append(1, data_of(index))
    return store


def in_memory(store: Store) -> list[int]:
    log = store.wal.memory
    return [index for index in range(log.first_index, log.last_index + 1) if log.request(index)]


def test_wal_keeps_unsynced_entries_in_memory() -> None:
    store = filled(VirtualDisk())
    store.wal.note_applied(10)
    assert len(in_memory(store)) == 10
    sync(store)
    assert in_memory(store) == [9, 10]


def test_wal_pages_out_unapplied_entries_except_the_next() -> None:
    store = filled(VirtualDisk())
    sync(store)
    store.wal.note_applied(0)
    assert in_memory(store) == [1, 7, 8, 9, 10]


def test_wal_reads_entries_back_after_restart() -> None:
    disk = VirtualDisk()
    filled(disk).close()
    store = opened(disk)
    wal, missed = store.wal, list[int]()
    assert in_memory(store) == []
    wal.memory.on_miss = missed.append
    assert (wal.memory.entries(2, 9), missed) == ([], [2])
    run = wal.memory.paged_run(2)
    wal.page_in(run, wal.read_paged(run))
    assert wal.memory.entries(2, 9) == [(1, data_of(2)), (1, data_of(3))]  # one segment
    assert [wal.read(index) for index in range(1, 11)] == list(map(data_of, range(1, 11)))


def test_page_in_displaces_earlier_reads_although_nothing_is_written() -> None:
    store = filled(VirtualDisk())
    wal = store.wal
    sync(store)
    wal.note_applied(10)
    for index in range(1, 11):
        if run := wal.memory.paged_run(index):
            wal.page_in(run, wal.read_paged(run))
        assert index in in_memory(store)
        assert len(in_memory(store)) <= 2 + 3  # the limit, and one segment


def test_page_in_ignores_entry_that_was_replaced_during_the_read() -> None:
    disk = VirtualDisk()
    filled(disk).close()
    wal = opened(disk).wal
    run = wal.memory.paged_run(10)
    bodies = wal.read_paged(run)
    wal.truncate_from(10)
    wal.append(2, data_of(10, term=2))
    wal.page_in(run, bodies)
    assert wal.read(10) == data_of(10, term=2)


def test_wal_forgets_location_of_truncated_entry() -> None:
    store = filled(VirtualDisk())
    store.wal.truncate_from(3)
    for index in range(3, 11):
        store.wal.append(2, data_of(index, term=2))
    sync(store)
    store.wal.note_applied(10)
    assert store.wal.read(3) == data_of(3, term=2)


def test_read_detects_entry_that_was_damaged_after_the_start() -> None:
    disk = VirtualDisk()
    filled(disk).close()
    wal = opened(disk).wal
    disk.flip(next(path for path in disk.paths() if path.suffix == ".log"), 8 * 500)
    with pytest.raises(CorruptError, match="entry 1 is damaged"):
        wal.read(1)
