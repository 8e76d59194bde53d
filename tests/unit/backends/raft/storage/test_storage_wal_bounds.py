"""The WAL under compaction, on a full disk and on a failing disk."""

import errno
from collections import Counter

import pytest
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.wal_node import (
    DIRECTORY,
    SEGMENT_BYTES,
    WalNode,
    filled,
    record_bytes,
)

from raftq_cluster.backends.raft.storage.errors import StorageFailedError, StorageFullError
from raftq_cluster.backends.raft.storage.records import (
    MARK_BYTES,
    SEGMENT_HEADER_BYTES,
    Record,
    parse_record,
    segment_seed,
)

# --- dropping ----------------------------------------------------------------------------------------


def test_compact_before_frees_memory_then_whole_segments_once_durable() -> None:
    node = filled(4)
    node.wal.compact_before(3)
    assert (
        node.wal.memory.base_index,
        node.wal.memory.first_index,
        len(node.wal.memory),
    ) == (2, 3, 2)
    assert node.wal.collect() is None
    node.sync()
    remove = node.wal.collect()
    assert remove is not None
    remove()
    assert node.segments() == [3, 4]
    assert node.wal.collect() is None


def test_compact_before_sync_keeps_durable_index_correct() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.append(b"d")
    node.wal.compact_before(3)  # a snapshot holds a and b
    assert node.wal.durable_index == 2
    node.wal.end_sync(number)
    assert node.wal.durable_index == 3
    node.sync()
    assert node.wal.durable_index == 4


def test_compacted_wal_recovers_from_remaining_segments() -> None:
    node = filled(4)
    node.wal.compact_before(3)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert (node.wal.memory.base_index, node.wal.memory.base_term, node.segments()) == (
        2,
        1,
        [3, 4],
    )


def test_unsynced_compaction_keeps_segments_after_power_cut() -> None:
    node = filled(4)
    node.wal.compact_before(3)
    node.restart(Loss.EVERYTHING)
    assert (node.wal.memory.base_index, node.segments()) == (0, [1, 2, 3, 4])


def test_collect_keeps_segment_with_live_entry() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    node.fill_segment()
    node.sync()
    node.wal.compact_before(3)
    node.sync()
    assert node.wal.collect() is None
    assert node.wal.memory.base_index == 2
    node.restart()
    assert (node.wal.memory.base_index, node.segments()) == (0, [1, 2])


def test_collect_keeps_unsynced_segment() -> None:
    node = WalNode()
    node.fill_segment()
    node.fill_segment()
    node.wal.flush()
    node.wal.compact_before(3)
    node.sync()
    assert node.wal.collect() is None


def test_compact_before_can_drop_all_entries() -> None:
    node = filled(2)
    node.wal.compact_before(3)
    assert (node.wal.memory.base_index, len(node.wal.memory)) == (2, 0)
    node.append(b"x", term=2)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.wal.memory.entry(3) == (2, b"x")


def test_compact_before_earlier_index_is_no_op() -> None:
    node = filled(3)
    node.wal.compact_before(3)
    node.sync()
    node.wal.compact_before(2)
    assert (node.wal.memory.base_index, node.wal.dirty) == (2, False)


def test_compact_before_rejects_future_index() -> None:
    node = filled(2)
    with pytest.raises(IndexError):
        node.wal.compact_before(4)


def test_recovery_replays_truncation_below_dropped_segment() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    node.fill_segment()  # entry 4 rolls to segment 2
    node.wal.truncate_from(3)
    node.append(b"C", term=2)
    node.sync()
    node.wal.compact_before(3)
    node.sync()
    job = node.wal.collect()
    assert job is not None
    job()
    node.restart(Loss.EVERYTHING)
    assert node.segments()[0] > 1
    assert (node.wal.memory.base_index, node.wal.memory.base_term) == (2, 1)
    assert node.data() == [b"C"]


def test_collect_drops_segment_emptied_by_reset() -> None:
    node = filled(2)
    node.wal.reset_to(100, 5)
    node.append(b"x", term=5)
    node.sync()
    node.wal.compact_before(101)
    assert node.wal.collect() is None
    node.append(b"y", term=5)
    node.wal.compact_before(102)
    node.sync()
    job = node.wal.collect()
    assert job is not None
    job()
    node.restart(Loss.EVERYTHING)
    assert node.data()[-1] == b"y"


# --- a full disk -------------------------------------------------------------------------------------


def full_node() -> WalNode:
    """A node whose segment and disk are both full; everything is durable."""
    node = WalNode()
    node.fill_segment()
    node.sync()
    node.disk.capacity_bytes = node.disk.used_bytes()
    return node


def test_append_on_full_disk_raises_and_changes_nothing() -> None:
    node = full_node()
    for change in (
        lambda: node.append(b"x"),
        lambda: node.wal.reserve(1, 1),
        lambda: node.wal.truncate_from(1),
        lambda: node.wal.reset_to(9, 9),
    ):
        with pytest.raises(StorageFullError):
            change()
    assert (
        node.wal.memory.last_index,
        node.wal.durable_index,
        node.wal.last_number,
    ) == (
        1,
        1,
        1,
    )
    assert (node.wal.dirty, node.segments()) == (False, [1])


def test_append_succeeds_when_space_returns() -> None:
    node = full_node()
    with pytest.raises(StorageFullError):
        node.append(b"x")
    node.disk.capacity_bytes = None
    node.append(b"x")
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.data()[1:] == [b"x"]


def test_reserve_allows_append_on_full_disk() -> None:
    node = WalNode()
    node.append(b"a")
    node.wal.reserve(30 * 100, 30)
    node.disk.capacity_bytes = node.disk.used_bytes()
    node.wal.truncate_from(1)
    for n in range(30):
        node.append(b"%02d" % n * 50)
        node.wal.flush()
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert len(node.wal.memory) == 30


def test_reserve_can_exceed_segment_size() -> None:
    node = WalNode()
    node.wal.reserve(5 * SEGMENT_BYTES, 5)
    node.disk.capacity_bytes = node.disk.used_bytes()
    node.append(*[b"x" * SEGMENT_BYTES] * 5)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert len(node.wal.memory) == 5


def test_collect_works_on_full_disk() -> None:
    node = filled(2)
    node.disk.capacity_bytes = node.disk.used_bytes()
    node.wal.compact_before(2)
    node.sync()
    job = node.wal.collect()
    assert job is not None
    job()
    node.append(b"x")
    assert node.segments() == [2, 3]


def test_compaction_record_without_space_waits_for_next_segment() -> None:
    node = filled(3)
    node.wal.compact_before(2)
    node.sync()
    node.wal.compact_before(3)  # the spare space of the segment is used up
    assert not node.wal.dirty
    node.append(b"x")
    node.sync()
    job = node.wal.collect()
    assert job is not None
    job()
    assert node.segments() == [3, 4]


def test_flush_on_full_disk_keeps_records_and_rejects_appends() -> None:
    node = WalNode()
    node.append(b"a" * 1000)
    node.disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        node.wal.begin_sync()
    with pytest.raises(StorageFullError):
        node.append(b"b")
    assert (node.wal.memory.last_index, node.wal.durable_index) == (1, 0)
    node.sync()
    node.append(b"c")
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a" * 1000, b"c"]


def test_flush_after_enospc_rewrites_identical_bytes() -> None:
    node = WalNode()
    node.append(b"a")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.append(b"b")
    node.disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        node.wal.flush()
    node.wal.end_sync(number)  # a MARK that were made now would tell of it
    node.wal.flush()
    second = SEGMENT_HEADER_BYTES + record_bytes(b"a")
    content = node.disk.content(node.disk.paths()[0])
    mark = parse_record(content, second, segment_seed(b"c1/n1", 1))
    assert isinstance(mark, Record)
    assert (mark.index, mark.term) == (1, SEGMENT_HEADER_BYTES)


@pytest.mark.parametrize("call", ["create", "allocate", "write"])
def test_failed_segment_creation_leaves_no_file(call: str) -> None:
    node = WalNode()
    node.fill_segment()
    node.sync()
    node.disk.faults.append(Fault(call, errno.ENOSPC))
    with pytest.raises(StorageFullError):
        node.append(b"x")
    assert node.segments() == [1]
    assert len(node.disk.opened) == 1
    node.append(b"x")
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.data()[1:] == [b"x"]


def test_open_raises_without_space_for_first_segment() -> None:
    disk = VirtualDisk(capacity_bytes=100)
    with pytest.raises(StorageFullError):
        WalNode(disk)
    disk.capacity_bytes = None
    assert WalNode(disk).wal.memory.last_index == 0


def test_reopen_on_full_disk_accepts_entries_later() -> None:
    node = WalNode()
    node.append(b"a")
    node.sync()
    node.disk.kill()
    node.disk.faults += [Fault("allocate", errno.ENOSPC, times=2)]
    node.open()
    assert node.data() == [b"a"]
    with pytest.raises(StorageFullError):
        node.append(b"b")
    node.append(b"b")
    node.sync()
    assert node.segments() == [1, 2]
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"b"]


# --- a failing disk ----------------------------------------------------------------------------------


def test_wal_rejects_everything_after_failed_sync() -> None:
    node = WalNode()
    node.append(b"a")
    node.wal.begin_sync()
    failure = StorageFailedError(DIRECTORY, "syncing failed")
    node.wal.fail(failure)
    for change in (
        lambda: node.append(b"b"),
        lambda: node.wal.reserve(0, 0),
        lambda: node.wal.truncate_from(1),
        lambda: node.wal.reset_to(9, 9),
        node.wal.flush,
        node.wal.begin_sync,
    ):
        with pytest.raises(StorageFailedError) as refused:
            change()
        assert refused.value is failure
    assert (node.data(), node.wal.durable_index) == ([b"a"], 0)


def test_wal_rejects_everything_after_failed_write() -> None:
    node = WalNode()
    node.append(b"a")
    node.disk.faults.append(Fault("write", errno.EIO))
    with pytest.raises(StorageFailedError):
        node.wal.flush()
    with pytest.raises(StorageFailedError):
        node.wal.flush()
    with pytest.raises(StorageFailedError):
        node.append(b"b")


# --- noting what is synced ---------------------------------------------------------------------------


def test_mark_is_written_once_when_idle() -> None:
    node = WalNode()
    node.append(b"a")
    node.sync()
    node.disk.seen = Counter()
    for _ in range(3):
        node.wal.mark()
        if node.wal.dirty:
            node.sync()
    assert node.disk.seen["bytes written"] == MARK_BYTES


def test_mark_is_not_written_for_unsynced_entries() -> None:
    node = WalNode()
    node.append(b"a")
    node.wal.flush()
    node.disk.seen = Counter()
    node.wal.mark()
    node.wal.flush()
    assert node.disk.seen["bytes written"] == 0


def test_mark_covers_entries_synced_by_restart() -> None:
    node = WalNode()
    node.append(b"a")
    node.sync()
    node.restart()
    node.wal.mark()
    assert node.wal.dirty
    node.sync()
    node.restart()
    node.wal.mark()
    assert not node.wal.dirty


def test_mark_never_starts_new_segment() -> None:
    node = WalNode()
    node.fill_segment()
    node.sync()
    node.wal.mark()
    assert not node.wal.dirty
    assert node.segments() == [1]
