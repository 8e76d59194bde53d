"""The WAL at run time: its contents and its durable index."""

from collections import Counter

import pytest
from tests.support.virtual.disk import Loss
from tests.support.virtual.wal_node import SEGMENT_BYTES, WalNode, record_bytes

from raftq_cluster.backends.raft.storage.records import MAX_ENTRY_BYTES

# --- what it holds ---------------------------------------------------------------------------------


def test_new_wal_is_empty() -> None:
    wal = WalNode().wal
    assert (wal.memory.base_index, wal.memory.base_term, wal.memory.first_index) == (
        0,
        0,
        1,
    )
    assert (wal.memory.last_index, wal.memory.last_term, wal.durable_index) == (0, 0, 0)
    assert (len(wal.memory), wal.memory.data_bytes, wal.dirty) == (0, 0, False)


def test_append_is_readable_immediately() -> None:
    wal = WalNode().wal
    assert wal.append(1, b"a") == 1
    assert wal.append(2, b"bb") == 2
    assert (wal.memory.entry(2), wal.memory.term_at(1), wal.memory.last_term) == (
        (2, b"bb"),
        1,
        2,
    )
    assert wal.memory.entries(1, 3) == [(1, b"a"), (2, b"bb")]
    assert (len(wal.memory), wal.memory.data_bytes) == (2, 3)


def test_wal_keeps_synced_entries_after_power_cut() -> None:
    node = WalNode()
    node.append(b"a", b"b")
    node.sync()
    node.append(b"c")
    node.wal.flush()
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"b"]
    assert node.wal.durable_index == 2


def test_reopen_keeps_and_syncs_flushed_entries() -> None:
    node = WalNode()
    node.append(b"a")
    node.wal.flush()
    node.restart()
    assert node.wal.durable_index == 1
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a"]


def test_flush_writes_buffered_entries_in_one_call() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    node.disk.seen = Counter()
    node.sync()
    assert (node.disk.seen["write"], node.disk.seen["sync_data"]) == (1, 1)
    assert node.disk.seen["bytes written"] == record_bytes(b"a", b"b", b"c")


def test_truncate_from_survives_power_cut() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    node.sync()
    node.wal.truncate_from(2)
    node.append(b"B", term=2)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"B"]
    assert node.wal.memory.last_term == 2


@pytest.mark.parametrize("index", [0, 4])
def test_truncate_from_rejects_index_out_of_range(index: int) -> None:
    node = WalNode()
    node.append(b"a", b"b")
    with pytest.raises(IndexError):
        node.wal.truncate_from(index)
    assert node.data() == [b"a", b"b"]


def test_truncate_from_end_is_no_op() -> None:
    node = WalNode()
    node.append(b"a")
    node.wal.truncate_from(2)
    assert node.data() == [b"a"]


def test_reset_to_continues_after_snapshot() -> None:
    node = WalNode()
    node.append(b"a", b"b")
    node.sync()
    node.wal.reset_to(100, 7)
    node.append(b"x", term=8)
    assert (
        node.wal.memory.base_index,
        node.wal.memory.base_term,
        node.wal.memory.last_index,
    ) == (
        100,
        7,
        101,
    )
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert (node.wal.memory.base_index, node.wal.memory.base_term, node.data()) == (
        100,
        7,
        [b"x"],
    )


def test_append_rejects_oversized_entry() -> None:
    node = WalNode()
    with pytest.raises(ValueError, match="exceeds"):
        node.append(bytes(MAX_ENTRY_BYTES + 1))
    assert node.wal.memory.last_index == 0


# --- what is durable ---------------------------------------------------------------------------------


def test_sync_covers_only_entries_appended_before_it() -> None:
    node = WalNode()
    node.append(b"a")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.append(b"b")
    assert node.wal.durable_index == 0
    node.wal.end_sync(number)
    assert node.wal.durable_index == 1
    assert node.wal.dirty
    node.sync()
    assert (node.wal.durable_index, node.wal.dirty) == (2, False)


def test_sync_does_not_cover_entry_rewritten_during_it() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.wal.truncate_from(2)
    node.append(b"B", b"C", b"D", term=2)
    node.wal.end_sync(number)
    assert node.wal.durable_index == 1
    node.sync()
    assert node.wal.durable_index == 4


def test_truncate_from_lowers_durable_index() -> None:
    node = WalNode()
    node.append(b"a", b"b", b"c")
    node.sync()
    node.wal.truncate_from(2)
    assert node.wal.durable_index == 1
    node.append(b"B")
    assert node.wal.durable_index == 1


def test_truncate_from_unsynced_tail_keeps_rest_pending() -> None:
    node = WalNode()
    node.append(b"a")
    node.sync()
    node.append(b"b", b"c")
    node.wal.truncate_from(3)
    assert node.wal.durable_index == 1
    node.sync()
    assert node.wal.durable_index == 2


def test_reset_to_makes_only_snapshot_index_durable() -> None:
    node = WalNode()
    node.append(b"a")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.wal.reset_to(100, 7)
    node.append(b"x", term=8)
    node.wal.end_sync(number)
    assert node.wal.durable_index == 100
    node.sync()
    assert node.wal.durable_index == 101


def test_last_number_counts_every_change() -> None:
    node = WalNode()
    node.append(b"a", b"b")
    node.wal.truncate_from(2)
    node.wal.reset_to(9, 9)
    assert node.wal.last_number == 4


# --- segments ----------------------------------------------------------------------------------------


def test_wal_rolls_full_segment() -> None:
    node = WalNode()
    entries = [b"%d" % n * 500 for n in range(20)]
    node.append(*entries)
    node.sync()
    assert node.segments() == list(range(1, len(node.segments()) + 1))
    assert len(node.segments()) > 2
    node.restart(Loss.EVERYTHING)
    assert node.data() == entries


def test_wal_preallocates_segments() -> None:
    node = WalNode()
    node.fill_segment()
    node.append(b"next")
    sizes = {len(node.disk.content(path)) for path in node.disk.paths()}
    assert sizes == {SEGMENT_BYTES}


def test_wal_gives_oversized_entry_own_segment() -> None:
    node = WalNode()
    entries = [b"small", b"x" * 3 * SEGMENT_BYTES, b"after"]
    node.append(*entries)
    node.sync()
    assert node.segments() == [1, 2, 3]
    node.restart(Loss.EVERYTHING)
    assert node.data() == entries


def test_sync_covers_rolled_segments() -> None:
    node = WalNode()
    for _ in range(3):
        node.fill_segment()
    node.disk.seen = Counter()
    node.sync()
    assert (node.disk.seen["sync_data"], node.disk.seen["sync_directory"]) == (3, 1)
    node.append(b"x")
    node.sync()
    assert (node.disk.seen["sync_data"], node.disk.seen["sync_directory"]) == (5, 2)
    node.append(b"y")
    node.sync()
    assert (node.disk.seen["sync_data"], node.disk.seen["sync_directory"]) == (6, 2)


def test_segment_rolled_during_sync_waits_for_next_sync() -> None:
    node = WalNode()
    node.append(b"a")
    number = node.wal.last_number
    node.wal.begin_sync()
    node.fill_segment()
    node.append(b"b")
    node.wal.end_sync(number)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.wal.memory.last_index == 3


def test_reopen_continues_in_last_segment() -> None:
    node = WalNode()
    node.append(b"a")
    node.sync()
    node.restart()
    node.append(b"b")
    node.sync()
    assert node.segments() == [1]
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"b"]


def test_wal_closes_finished_segments() -> None:
    node = WalNode()
    for _ in range(4):
        node.fill_segment()
    node.sync()
    assert len(node.disk.opened) == 1
    node.wal.close()
    assert node.disk.opened == []
