"""The journal at run time: its contents and its durable index."""

from collections import Counter

import pytest
from tests.support.virtual.disk import Loss
from tests.support.virtual.journal_node import SEGMENT_BYTES, JournalNode, record_bytes

from raftq_cluster.backends.raft.storage.records import MAX_ENTRY_BYTES

# --- what it holds ---------------------------------------------------------------------------------


def test_new_journal_is_empty() -> None:
    journal = JournalNode().journal
    assert (journal.memory.base_index, journal.memory.base_term, journal.memory.first_index) == (
        0,
        0,
        1,
    )
    assert (journal.memory.last_index, journal.memory.last_term, journal.durable_index) == (0, 0, 0)
    assert (len(journal.memory), journal.memory.data_bytes, journal.dirty) == (0, 0, False)


def test_append_is_readable_immediately() -> None:
    journal = JournalNode().journal
    assert journal.append(1, b"a") == 1
    assert journal.append(2, b"bb") == 2
    assert (journal.memory.entry(2), journal.memory.term_at(1), journal.memory.last_term) == (
        (2, b"bb"),
        1,
        2,
    )
    assert journal.memory.entries(1, 3) == [(1, b"a"), (2, b"bb")]
    assert (len(journal.memory), journal.memory.data_bytes) == (2, 3)


def test_journal_keeps_synced_entries_after_power_cut() -> None:
    node = JournalNode()
    node.append(b"a", b"b")
    node.sync()
    node.append(b"c")
    node.journal.flush()
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"b"]
    assert node.journal.durable_index == 2


def test_reopen_keeps_and_syncs_flushed_entries() -> None:
    node = JournalNode()
    node.append(b"a")
    node.journal.flush()
    node.restart()
    assert node.journal.durable_index == 1
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a"]


def test_flush_writes_buffered_entries_in_one_call() -> None:
    node = JournalNode()
    node.append(b"a", b"b", b"c")
    node.disk.seen = Counter()
    node.sync()
    assert (node.disk.seen["write"], node.disk.seen["sync_data"]) == (1, 1)
    assert node.disk.seen["bytes written"] == record_bytes(b"a", b"b", b"c")


def test_truncate_from_survives_power_cut() -> None:
    node = JournalNode()
    node.append(b"a", b"b", b"c")
    node.sync()
    node.journal.truncate_from(2)
    node.append(b"B", term=2)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"B"]
    assert node.journal.memory.last_term == 2


@pytest.mark.parametrize("index", [0, 4])
def test_truncate_from_rejects_index_out_of_range(index: int) -> None:
    node = JournalNode()
    node.append(b"a", b"b")
    with pytest.raises(IndexError):
        node.journal.truncate_from(index)
    assert node.data() == [b"a", b"b"]


def test_truncate_from_end_is_no_op() -> None:
    node = JournalNode()
    node.append(b"a")
    node.journal.truncate_from(2)
    assert node.data() == [b"a"]


def test_reset_to_continues_after_snapshot() -> None:
    node = JournalNode()
    node.append(b"a", b"b")
    node.sync()
    node.journal.reset_to(100, 7)
    node.append(b"x", term=8)
    assert (
        node.journal.memory.base_index,
        node.journal.memory.base_term,
        node.journal.memory.last_index,
    ) == (
        100,
        7,
        101,
    )
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert (node.journal.memory.base_index, node.journal.memory.base_term, node.data()) == (
        100,
        7,
        [b"x"],
    )


def test_append_rejects_oversized_entry() -> None:
    node = JournalNode()
    with pytest.raises(ValueError, match="exceeds"):
        node.append(bytes(MAX_ENTRY_BYTES + 1))
    assert node.journal.memory.last_index == 0


# --- what is durable ---------------------------------------------------------------------------------


def test_sync_covers_only_entries_appended_before_it() -> None:
    node = JournalNode()
    node.append(b"a")
    number = node.journal.last_number
    node.journal.begin_sync()
    node.append(b"b")
    assert node.journal.durable_index == 0
    node.journal.end_sync(number)
    assert node.journal.durable_index == 1
    assert node.journal.dirty
    node.sync()
    assert (node.journal.durable_index, node.journal.dirty) == (2, False)


def test_sync_does_not_cover_entry_rewritten_during_it() -> None:
    node = JournalNode()
    node.append(b"a", b"b", b"c")
    number = node.journal.last_number
    node.journal.begin_sync()
    node.journal.truncate_from(2)
    node.append(b"B", b"C", b"D", term=2)
    node.journal.end_sync(number)
    assert node.journal.durable_index == 1
    node.sync()
    assert node.journal.durable_index == 4


def test_truncate_from_lowers_durable_index() -> None:
    node = JournalNode()
    node.append(b"a", b"b", b"c")
    node.sync()
    node.journal.truncate_from(2)
    assert node.journal.durable_index == 1
    node.append(b"B")
    assert node.journal.durable_index == 1


def test_truncate_from_unsynced_tail_keeps_rest_pending() -> None:
    node = JournalNode()
    node.append(b"a")
    node.sync()
    node.append(b"b", b"c")
    node.journal.truncate_from(3)
    assert node.journal.durable_index == 1
    node.sync()
    assert node.journal.durable_index == 2


def test_reset_to_makes_only_snapshot_index_durable() -> None:
    node = JournalNode()
    node.append(b"a")
    number = node.journal.last_number
    node.journal.begin_sync()
    node.journal.reset_to(100, 7)
    node.append(b"x", term=8)
    node.journal.end_sync(number)
    assert node.journal.durable_index == 100
    node.sync()
    assert node.journal.durable_index == 101


def test_last_number_counts_every_change() -> None:
    node = JournalNode()
    node.append(b"a", b"b")
    node.journal.truncate_from(2)
    node.journal.reset_to(9, 9)
    assert node.journal.last_number == 4


# --- segments ----------------------------------------------------------------------------------------


def test_journal_rolls_full_segment() -> None:
    node = JournalNode()
    entries = [b"%d" % n * 500 for n in range(20)]
    node.append(*entries)
    node.sync()
    assert node.segments() == list(range(1, len(node.segments()) + 1))
    assert len(node.segments()) > 2
    node.restart(Loss.EVERYTHING)
    assert node.data() == entries


def test_journal_preallocates_segments() -> None:
    node = JournalNode()
    node.fill_segment()
    node.append(b"next")
    sizes = {len(node.disk.content(path)) for path in node.disk.paths()}
    assert sizes == {SEGMENT_BYTES}


def test_journal_gives_oversized_entry_own_segment() -> None:
    node = JournalNode()
    entries = [b"small", b"x" * 3 * SEGMENT_BYTES, b"after"]
    node.append(*entries)
    node.sync()
    assert node.segments() == [1, 2, 3]
    node.restart(Loss.EVERYTHING)
    assert node.data() == entries


def test_sync_covers_rolled_segments() -> None:
    node = JournalNode()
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
    node = JournalNode()
    node.append(b"a")
    number = node.journal.last_number
    node.journal.begin_sync()
    node.fill_segment()
    node.append(b"b")
    node.journal.end_sync(number)
    node.sync()
    node.restart(Loss.EVERYTHING)
    assert node.journal.memory.last_index == 3


def test_reopen_continues_in_last_segment() -> None:
    node = JournalNode()
    node.append(b"a")
    node.sync()
    node.restart()
    node.append(b"b")
    node.sync()
    assert node.segments() == [1]
    node.restart(Loss.EVERYTHING)
    assert node.data() == [b"a", b"b"]


def test_journal_closes_finished_segments() -> None:
    node = JournalNode()
    for _ in range(4):
        node.fill_segment()
    node.sync()
    assert len(node.disk.opened) == 1
    node.journal.close()
    assert node.disk.opened == []
