"""Packing operations into proposals, and proposals into entries."""

import pytest

from raftq_cluster.backends.raft.proposals.proposals import (
    MAX_ENTRY_BYTES,
    MAX_ENTRY_OPERATIONS,
    Proposal,
    ProposalQueue,
    pack_proposals,
)
from raftq_cluster.backends.segments import MAX_OPERATION_BYTES
from raftq_cluster.codec.entries import decode_segment
from raftq_cluster.core.operations import Forget, Insert, Modify
from raftq_cluster.core.outcomes import Done


def forget(key):
    return Forget(None, (key,))


def insert(size):
    return Modify(None, "", [Insert("/q", "id", value=bytes(size))], [], [], [])


class RecordingSink:
    def __init__(self):
        self.calls = []

    def __call__(self, index, outcomes):
        self.calls.append((index, list(outcomes)))


@pytest.fixture
def told():
    return RecordingSink()


def test_pack_proposals_packs_small_submission_as_one_segment(told):
    operations = [forget("a"), forget("b")]
    (segment,) = pack_proposals(operations, 7, told)
    assert decode_segment(segment.data) == operations
    assert segment.operations == operations
    assert segment.sink is told


def test_pack_proposals_splits_by_count_and_joins_outcomes(told):
    operations = [forget(str(i)) for i in range(3 * MAX_ENTRY_OPERATIONS)]
    segments = pack_proposals(operations, 7, told)
    assert [op for segment in segments for op in segment.operations] == operations
    assert all(len(segment.operations) <= MAX_ENTRY_OPERATIONS for segment in segments)
    for index, segment in enumerate(reversed(segments)):
        assert told.calls == []
        segment.sink(index, list(segment.operations))
    assert told.calls == [(len(segments) - 1, operations)]


def test_pack_proposals_splits_by_bytes(told):
    operations = [insert(MAX_ENTRY_BYTES), insert(10), insert(MAX_ENTRY_BYTES)]
    segments = pack_proposals(operations, 7, told)
    assert [list(segment.operations) for segment in segments] == [[op] for op in operations]


@pytest.mark.slow
def test_pack_proposals_rejects_only_oversized_operation(told):
    large, small = insert(MAX_OPERATION_BYTES), insert(10)
    (segment,) = pack_proposals([small, large], 7, told)
    segment.sink(9, [Done()])
    ((index, outcomes),) = told.calls
    assert (index, outcomes[0], outcomes[1].code) == (9, Done(), "too_large")


@pytest.mark.parametrize("value", [object(), 2**64, "\ud800"])
def test_pack_proposals_rejects_unserializable_operation(told, value):
    assert pack_proposals([Forget(None, (value,))], 7, told) == []
    ((index, (outcome,)),) = told.calls
    assert (index, outcome.code) == (7, "invalid")


def test_take_entry_takes_all_waiting_up_to_limits():
    waiting = ProposalQueue()
    for name in "abc":
        waiting.add(Proposal([forget(name)] * (MAX_ENTRY_OPERATIONS // 2), b"x", RecordingSink()))
    assert waiting.is_entry_full()
    assert [len(segment.operations) for segment in waiting.take_entry()] == [
        MAX_ENTRY_OPERATIONS // 2
    ] * 2
    assert not waiting.is_entry_full()
    assert len(waiting.take_entry()) == 1
    assert (len(waiting), waiting.operations, waiting.bytes) == (0, 0, 0)


def test_take_entry_limits_bytes_and_takes_large_segment_alone():
    waiting = ProposalQueue()
    for size in (10, MAX_ENTRY_BYTES, MAX_ENTRY_BYTES + 1, 10):
        waiting.add(Proposal([forget("a")], bytes(size), RecordingSink()))
    sizes = []
    while waiting:
        sizes.append([len(segment.data) for segment in waiting.take_entry()])
    assert sizes == [[10], [MAX_ENTRY_BYTES], [MAX_ENTRY_BYTES + 1], [10]]
