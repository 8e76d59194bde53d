"""What the engine does with a snapshot from the leader (paper, 7)."""

from unittest import mock

import pytest
from tests.support.state_machine.later_version import LATER, LATER_FORMATS
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops, proposed
from tests.support.virtual.snapshot_pair import machine_with

from raftq_cluster.backends.raft.log_entries import config_command
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    ForwardProposals,
    ReadIndexInTerm,
    ReadIndexReply,
    SnapshotChunk,
    VoteReply,
    VoteRequest,
)
from raftq_cluster.backends.raft.node.node import RaftNode
from raftq_cluster.core.machine import Machine

pytestmark = pytest.mark.asyncio


def is_chunk_accepted(n1, peer, term):
    node = mock.Mock(engine=n1.engine)
    chunk = SnapshotChunk(term, 9, 1, 10, 0, b"abc")
    RaftNode._on_snapshot_chunk(node, peer, chunk)
    return mock.call(peer, chunk) in node._receiver.on_chunk.mock_calls


async def test_chunk_is_accepted_only_once_its_term_is_known_and_durable(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    n1.node.auto_sync = False
    assert not is_chunk_accepted(n1, "n2", 2)
    await n1.give("n2", append(2))
    assert not is_chunk_accepted(n1, "n2", 2)
    n1.node.disk.complete_sync()
    assert is_chunk_accepted(n1, "n2", 2)


async def test_chunk_is_accepted_only_from_current_leader_even_if_its_heartbeat_is_late(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.give("n3", append(2))
    n1.group.seconds += n1.raft.min_election_s + 0.01
    senders = ("n2", 1), ("n2", 2), ("n3", 1), ("n3", 2)
    assert [sender for sender in senders if is_chunk_accepted(n1, *sender)] == [("n3", 2)]


async def test_holds_committed_entries_and_those_in_log_with_same_term(subject):
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1, 1, 2, 2)))
    n1.engine.install(2, 1, Machine(), n1.group.members)
    n1.node.disk.memory.compact_before(3)
    entries = (1, 1), (2, 1), (3, 2), (3, 3), (5, 2)
    assert [entry for entry in entries if n1.engine.holds(*entry)] == [(1, 1), (2, 1), (3, 2)]


async def test_snapshot_of_committed_entry_is_ignored(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1), commit=2))
    before, state = n1.node.applier.machine, Machine()
    for index in 1, 2:
        assert not n1.engine.install(index, 1, state, n1.group.members)
    assert (n1.raft.last_applied, n1.node.applier.machine) == (2, before)
    assert n1.engine.install(3, 1, state, n1.group.members)
    assert (n1.raft.last_applied, n1.node.applier.machine) == (3, state)


async def test_snapshot_is_ignored_below_commit_index_of_paused_node(subject):
    n1 = subject()
    n1.engine.pause_applying(True)
    await n1.give("n2", append(1, rows=noops(1, 1), commit=2))
    assert not n1.engine.install(1, 1, Machine(), n1.group.members)
    assert (n1.raft.last_applied, n1.raft.commit_index) == (0, 2)


async def test_snapshot_is_ignored_by_stopped_engine(subject):
    n1 = subject()
    n1.engine.stop("stopping")
    assert not n1.engine.install(3, 1, Machine(), n1.group.members)
    assert n1.node.disk.memory.last_index == 0


@pytest.mark.parametrize(
    ("index", "term", "log_end"),
    [(2, 1, (3, 1)), (2, 2, (2, 2)), (5, 1, (5, 1))],
    ids=["same term", "another term", "beyond the log"],
)
async def test_snapshot_replaces_log_whose_entry_has_another_term(subject, index, term, log_end):
    n1 = subject()
    await n1.follow(1, 1, 1)
    await n1.give("n3", append(2))
    n1.engine.install(index, term, Machine(), n1.group.members)
    log = n1.node.disk.memory
    assert (log.last_index, log.last_term) == log_end


async def test_entries_after_snapshot_are_acknowledged_and_applied_only_once_matched(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=(*noops(1, 1), *proposed(1, (77, 1), put("b")))))
    await n1.give("n3", append(2))
    n1.engine.install(2, 1, machine_with(2, ["a"]), n1.group.members)
    await n1.group.settle()
    assert (n1.sent("n3", AppendAck)[-1].match, n1.raft.commit_index) == (2, 2)
    await n1.give("n3", append(2, after=(3, 1), commit=3))
    assert list(n1.node.applier.machine.tasks) == ["a", "b"]


async def test_snapshot_counts_as_last_entry_in_elections(subject):
    n1 = subject()
    await n1.follow(1, 1, 2)
    n1.engine.install(5, 2, Machine(), n1.group.members)
    await n1.give("n3", VoteRequest(3, 4, 2, False))
    assert n1.sent("n3", VoteReply) == []
    await n1.give("n3", VoteRequest(3, 5, 2, False))
    assert n1.sent("n3", VoteReply) == [VoteReply(3)]


@pytest.mark.parametrize(("index", "term", "voters"), [(1, 1, 5), (3, 1, 4), (1, 2, 4)])
async def test_snapshot_sets_members_unless_later_entry_does(subject, index, term, voters):
    n1 = subject()
    await n1.give("n2", append(2, rows=(*noops(1), (1, config_command(members(5))), *noops(1))))
    n1.engine.install(index, term, Machine(), members(4))
    assert (n1.engine.members, n1.node.applier.members) == (members(voters), members(4))
    assert len(n1.engine.consensus.voters) == voters


async def test_snapshot_sets_log_format():
    group = EngineGroup(3, formats={"n1": LATER_FORMATS})
    engine, state = group["n1"].engine, Machine()
    state.rules = LATER
    assert engine.log_format < LATER
    engine.install(5, 1, state, group.members)
    assert (engine.log_format, engine.applied_format) == (LATER, LATER)
    group.stop()


@pytest.mark.parametrize(("term", "is_serving"), [(1, False), (2, True)])
async def test_snapshot_lets_follower_serve_only_if_of_current_term(subject, term, is_serving):
    n1 = subject()
    await n1.give("n2", append(2))
    n1.engine.install(5, term, Machine(), n1.group.members)
    assert n1.engine.is_serving == is_serving


async def test_snapshot_completes_read_only_if_it_reaches_read_index(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    read = n1.engine.confirm()
    await n1.group.settle()
    (request,) = n1.sent("n2", ReadIndexInTerm)
    await n1.give("n2", ReadIndexReply(request.number, 5))
    for index in 4, 5:
        assert not read.done()
        n1.engine.install(index, 1, Machine(), n1.group.members)
        await n1.group.settle()
    assert read.done()


async def test_snapshot_leaves_sent_proposal_with_unknown_outcome(subject):
    """The snapshot may include the proposal, so sending it to the next leader could apply it twice."""
    n1 = subject()
    await n1.give("n2", append(1))
    sent = await n1.submit(put("a"))
    await n1.give("n3", append(2))
    unsent = await n1.submit(put("b"))
    n1.engine.install(5, 2, Machine(), n1.group.members)
    await n1.group.settle()
    assert (sent.index, sent.outcomes[0].code, unsent.calls) == (0, "outcome_unknown", [])
    (forward,) = n1.sent("n3", ForwardProposals)
    assert [number for number, _ in forward.rows] == [2]
