"""Log replication and commitment."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, noops

from raftq_cluster.backends.raft.consensus import replication
from raftq_cluster.backends.raft.consensus.wrapper_api import LEADER
from raftq_cluster.backends.raft.log_entries import NOOP
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    AppendReject,
    HeartbeatAck,
    SnapshotChunk,
    VoteReply,
    VoteRequest,
)
from raftq_cluster.backends.raft.storage.errors import StorageFullError
from raftq_cluster.backends.raft.transport.api import PeerError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio


def terms_of(n1):
    log = n1.node.disk.memory
    return [log.term_at(index) for index in range(log.first_index, log.last_index + 1)]


def acknowledged(n1, leader):
    return [ack.match for ack in n1.sent(leader, AppendAck)]


# --- the follower's log (paper, 5.3) ------------------------------------------------------------


async def test_append_is_rejected_if_previous_entry_has_another_term(subject):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.give("n3", append(4, after=(3, 3), rows=noops(4), commit=4))
    assert [reject.next for reject in n1.sent("n3", AppendReject)] == [2]
    assert (n1.node.disk.memory.last_index, n1.raft.commit_index) == (3, 0)
    assert n1.sent("n3", AppendAck) == []
    await n1.give("n3", append(4, after=(1, 1), rows=noops(3, 3, 4), commit=4))
    assert (terms_of(n1), n1.raft.commit_index) == ([1, 3, 3, 4], 4)


async def test_append_is_rejected_if_previous_entry_is_missing(subject):
    n1 = subject()
    await n1.follow(1)
    await n1.give("n3", append(2, after=(2, 1), rows=noops(2), commit=3))
    assert n1.sent("n3", AppendReject) == [AppendReject(2, 1, 0, 2)]
    assert (terms_of(n1), n1.raft.commit_index, acknowledged(n1, "n3")) == ([1], 0, [])
    await n1.give("n3", append(2, after=(1, 1), rows=noops(1, 2), commit=3))
    assert (terms_of(n1), n1.raft.commit_index, acknowledged(n1, "n3")) == ([1, 1, 2], 3, [1, 3])


@pytest.mark.parametrize("prev_index", [1, 2])
async def test_rejected_append_verifies_nothing(subject, prev_index):
    """The leader has another entry 1, so an acknowledgement or a commit of it would be wrong."""
    n1 = subject()
    await n1.follow(1)
    await n1.give("n3", append(2, after=(prev_index, 2), commit=2))
    await n1.give("n3", append(2, commit=2))
    assert (acknowledged(n1, "n3"), n1.raft.commit_index) == ([0], 0)


async def test_duplicate_append_truncates_nothing(subject):
    """The entries are not committed, so only the comparison of their terms protects them."""
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1, 1, 2, 2)))
    for rows in (), noops(1), noops(1, 1, 2):
        await n1.give("n2", append(2, rows=rows))
        assert terms_of(n1) == [1, 1, 2, 2]
    assert acknowledged(n1, "n2") == [4, 4, 4, 4]


@pytest.mark.parametrize("commit", [0, 1])
@pytest.mark.parametrize(
    ("sent", "expected"),
    [
        ((1, 1), [1, 1, 2]),
        ((1, 3), [1, 3]),
        ((1, 1, 3), [1, 1, 3]),
        ((1, 1, 1, 3), [1, 1, 1, 3]),
        ((1, 1, 2, 3), [1, 1, 2, 3]),
    ],
)
async def test_append_truncates_from_first_conflict_only(subject, commit, sent, expected):
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1, 1, 2), commit=commit))
    await n1.give("n3", append(3))  # a follower truncates only once the leader's term is on disk
    await n1.give("n3", append(3, rows=noops(*sent)))
    assert terms_of(n1) == expected
    assert acknowledged(n1, "n3")[-1] == len(sent)


async def test_append_that_repeats_durable_entries_does_not_rewrite_them(subject):
    """They are acknowledged, and a power cut before the next sync could keep the truncation and lose the copy."""
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1)))
    n1.node.auto_sync = False
    await n1.give("n2", append(1, rows=noops(1, 1, 1)))
    assert (n1.node.disk.durable_index, n1.node.disk.memory.last_index) == (2, 3)


async def test_conflicting_entry_is_neither_acknowledged_nor_committed_until_replaced(subject):
    n1 = subject()
    await n1.follow(1, 1)
    n1.node.auto_sync = False
    conflicting = append(2, rows=noops(2, 2), commit=2)
    for _ in range(2):  # ignored while term 2 is unknown, and while it is not on disk
        await n1.give("n3", conflicting)
    assert terms_of(n1) == [1, 1]
    await n1.sync()
    assert (terms_of(n1), acknowledged(n1, "n3"), n1.raft.commit_index) == ([1, 1], [0], 0)
    await n1.give("n3", conflicting)
    assert (terms_of(n1), acknowledged(n1, "n3"), n1.raft.commit_index) == ([2, 2], [0], 0)
    await n1.sync()
    assert (acknowledged(n1, "n3"), n1.raft.commit_index) == ([0, 2], 2)


async def test_follower_with_full_disk_neither_acknowledges_nor_commits(subject, monkeypatch):
    n1 = subject()
    await n1.follow(1)
    await n1.give("n3", append(2))
    conflicting = append(2, rows=noops(2), commit=1)
    reserve = Mock(side_effect=StorageFullError(Path("wal"), "no space left"))
    with monkeypatch.context() as patch:
        patch.setattr(n1.engine.consensus._log, "reserve", reserve)
        await n1.give("n3", conflicting)
    assert (terms_of(n1), acknowledged(n1, "n3"), n1.raft.commit_index) == ([1], [0], 0)
    assert n1.engine.consensus.lacks_disk_space
    reserve.assert_called_once_with(1, 1)
    await n1.give("n3", conflicting)
    assert (terms_of(n1), acknowledged(n1, "n3"), n1.raft.commit_index) == ([2], [0, 1], 1)


async def test_follower_accepts_no_entry_while_may_append_is_false(subject, monkeypatch):
    """That keeps a node with cleared value files out of every majority."""
    n1 = subject()
    with monkeypatch.context() as patch:
        patch.setattr(n1.engine.consensus, "_may_append", lambda _size_bytes: False)
        await n1.give("n2", append(1, rows=noops(1)))
    assert (terms_of(n1), acknowledged(n1, "n2")) == ([], [])
    await n1.give("n2", append(1, rows=noops(1)))
    assert acknowledged(n1, "n2") == [1]


async def test_follower_commits_no_further_than_leader(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1, 1)))
    assert n1.raft.commit_index == 0
    await n1.give("n2", append(1, after=(3, 1), commit=2))
    await n1.give("n3", append(2, after=(3, 1), commit=1))  # a new leader may know of fewer commits
    assert n1.raft.commit_index == 2


@pytest.mark.parametrize("terms", [(2, 1), (1, 3), (0, 1)])
async def test_append_with_impossible_terms_is_a_peer_error(subject, terms):
    n1 = subject()
    await n1.follow(1)
    with pytest.raises(PeerError):
        await n1.give("n3", append(2, after=(1, 1), rows=noops(*terms)))
    await n1.give("n3", append(2, after=(1, 1), rows=noops(1, 2)))
    assert terms_of(n1) == [1, 1, 2]


@pytest.mark.parametrize(
    ("after", "terms"), [((3, 3), ()), ((2, 2), (3,)), ((0, 0), (1, 2, 3, 3)), ((1, 1), (1,))]
)
async def test_follower_stops_if_leader_contradicts_committed_entry(subject, after, terms):
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1, 2, 2), commit=3))
    await n1.give("n3", append(3, rows=noops(1, 2, 2, 3)))
    assert n1.node.failures == []
    await n1.give("n3", append(3, after=after, rows=noops(*terms)))
    assert "which this node has committed" in n1.node.failures.pop()


@pytest.mark.parametrize("after", [(4, 3), (5, 1), (5, 3)])
async def test_follower_stops_if_leader_contradicts_snapshot(subject, after):
    n1 = subject()
    await n1.give("n2", append(3))
    n1.engine.install(5, 2, Machine(), n1.group.members)
    await n1.give("n2", append(3, after=(4, 2)))
    await n1.give("n2", append(3, after=(2, 1), rows=noops(1, 2, 2, 3)))
    assert (terms_of(n1), n1.node.failures) == ([3], [])
    await n1.give("n2", append(3, after=after))
    assert "which this node has committed" in n1.node.failures.pop()


async def test_snapshot_verifies_no_entry_after_it(subject):
    n1 = subject()
    await n1.follow(1, 1, 1)
    await n1.give("n3", append(2))
    n1.engine.install(2, 1, Machine(), n1.group.members)
    await n1.group.settle()
    assert (acknowledged(n1, "n3"), n1.raft.commit_index) == ([0, 2], 2)


async def test_durable_position_counts_only_what_no_leader_of_its_term_can_remove(subject):
    """Peers take a later, lower position for a data directory that was restored from a backup."""
    n1 = subject()
    position = n1.engine.consensus.durable_position
    await n1.follow(1, 1)
    assert position() == (1, 2)
    n1.node.auto_sync = False
    await n1.give("n3", VoteRequest(2, 9, 1, False))
    assert position() is None
    await n1.sync()
    assert position() == (2, 0)
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2)))
    assert position() == (2, 1)
    await n1.sync()
    assert position() == (2, 2)
    assert n1.engine.consensus.last_position() == (2, 2)


async def test_follower_acknowledges_and_commits_only_what_this_leader_has_matched(subject):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.give("n3", append(3, after=(1, 1), commit=3))
    assert [ack.match for ack in n1.sent("n3", AppendAck)] == [1]
    assert n1.raft.commit_index == 1


async def test_follower_acknowledges_only_when_term_is_durable(subject):
    n1 = subject()
    await n1.follow(1)
    n1.node.auto_sync = False
    await n1.give("n3", append(2, after=(1, 1)))
    assert n1.sent("n3", AppendAck) == []
    n1.node.disk.complete_sync()
    assert [ack.match for ack in n1.sent("n3", AppendAck)] == [1]


# --- commitment (paper, 5.3 and 5.4.2) ----------------------------------------------------------


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 3)])
async def test_commit_requires_more_than_half_of_the_voters(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.lead()
    await n1.acknowledge("n2", "n5", "n6", "n7")  # a voter, and three learners or strangers
    assert n1.raft.commit_index == 0
    await n1.acknowledge("n3")
    assert n1.raft.commit_index == n1.node.disk.memory.last_index


async def test_leader_counts_itself_only_for_its_synced_entries(subject):
    """Figure 8: with the no-op on one disk of three, another leader can still replace the entry before it."""
    n1 = subject()
    await n1.follow(1)
    await n1.campaign()
    n1.node.auto_sync = False
    await n1.give("n2", VoteReply(n1.raft.term))
    await n1.acknowledge("n2")
    assert n1.raft.commit_index == 0
    n1.node.disk.complete_sync()
    assert n1.raft.commit_index == 2


@pytest.mark.parametrize("voters", [2, 3, 4, 5, 6, 7])
async def test_commit_index_is_highest_index_on_a_majority(subject, voters):
    n1 = subject(voters)
    await n1.lead()
    n1.raft.append(bytes((NOOP,)))
    await n1.group.pass_s(0.05)
    *others, last = [f"n{number + 2}" for number in range(voters // 2)]
    await n1.acknowledge(*others, index=2)
    assert n1.raft.commit_index == 0
    for index in 1, 2:
        await n1.acknowledge(last, index=index)
        assert n1.raft.commit_index == index


async def test_entry_of_earlier_term_commits_only_with_one_of_current_term(subject):
    n1 = subject()
    await n1.follow(1)
    await n1.lead()
    await n1.acknowledge("n2", "n3", index=1)
    assert n1.raft.commit_index == 0
    await n1.acknowledge("n2", index=2)
    assert n1.raft.commit_index == 2


async def test_leader_forgets_matches_of_its_earlier_term(subject):
    n1 = subject(4)
    await n1.follow(1, 1)
    await n1.lead()
    await n1.acknowledge("n2", index=3)
    await n1.give("n3", append(3))
    await n1.give("n3", append(3, after=(1, 1), rows=noops(3)))
    n1.group.cut("n1", "n3")
    await n1.lead()  # its no-op is another entry 3
    await n1.give("n2", AppendAck(2, 1, 0, 3))
    await n1.acknowledge("n4")
    assert n1.raft.commit_index == 0
    await n1.acknowledge("n2")
    assert n1.raft.commit_index == 3


async def test_leader_counts_only_acknowledgements_as_matches(subject):
    n1 = subject()
    await n1.lead()
    await n1.give("n2", HeartbeatAck(1, 0))
    await n1.give("n2", AppendReject(1, 1, 0, 2))
    n1.engine.consensus.replication.on_snapshot_delivered("n2", 1)
    await n1.group.pass_s(0.1)
    assert n1.raft.commit_index == 0
    await n1.acknowledge("n2")
    assert n1.raft.commit_index == 1


async def test_leader_stops_on_acknowledgement_beyond_its_log(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2", index=1)
    assert n1.node.failures == []
    await n1.acknowledge("n2", index=2)
    assert "n2 acknowledges entry 2" in n1.node.failures.pop()


async def test_keeps_own_entry_is_false_once_another_leader_replaces_it(subject):
    n1 = subject()
    await n1.lead()
    assert n1.engine.consensus.keeps_own_entry(1, 1)
    await n1.give("n2", append(2))
    assert n1.engine.consensus.keeps_own_entry(1, 1)
    await n1.give("n2", append(2, rows=noops(2)))
    assert not n1.engine.consensus.keeps_own_entry(1, 1)


# --- what the leader sends (paper, 5.3; thesis, 10.2.1) -------------------------------------------


async def test_leader_probes_from_rejected_index_once_for_each_epoch(subject):
    n1 = subject()
    await n1.follow(1, 1, 2)
    await n1.lead()
    await n1.acknowledge("n2")
    for _ in range(2):
        await n1.give("n3", AppendReject(3, 1, 0, 2))
    assert [message for message in n1.sent("n3", AppendEntries) if message.rows] == [
        AppendEntries(3, 1, 0, 0, 3, 2, True, noops(3)),
        AppendEntries(3, 2, 0, 4, 1, 1, True, noops(1, 2, 3)),
    ]


async def test_leader_sends_one_probe_and_then_a_window_of_entries(subject, monkeypatch):
    monkeypatch.setattr(replication, "MAX_APPEND_ENTRIES", 1)
    monkeypatch.setattr(replication, "WINDOW_ENTRIES", 2)
    n1 = subject()
    await n1.lead()
    for _ in range(5):
        n1.raft.append(bytes((NOOP,)))
    for match in range(3):
        if match:
            await n1.acknowledge("n2", index=match)
        await n1.group.pass_s(0.01)
        sent = [message.prev_index + 1 for message in n1.sent("n2", AppendEntries) if message.rows]
        assert sent == [[1], [1, 2, 3], [1, 2, 3, 4]][match]


async def test_leader_sends_entries_in_order_in_appends_of_limited_size(subject, monkeypatch):
    monkeypatch.setattr(replication, "MAX_APPEND_BYTES", 2)
    n1 = subject()
    await n1.follow(1, 2, 3, 4)
    await n1.lead()
    await n1.give("n2", AppendReject(5, 1, 0, 1))
    await n1.give("n2", AppendAck(5, 2, 0, 2))
    sent = [(each.prev_index, each.rows) for each in n1.sent("n2", AppendEntries) if each.rows]
    assert sent[1:] == [(0, noops(1, 2)), (2, noops(3, 4)), (4, noops(5))]


async def test_progress_keeps_match_below_next_despite_late_replies(subject):
    n1 = subject()
    await n1.follow(1, 1)
    await n1.lead()
    progress = n1.engine.consensus.replication.of("n3")
    await n1.acknowledge("n3", index=3)
    await n1.acknowledge("n3", index=1)
    n1.group.inject("n3", "n1", AppendReject(2, 1, 0, 1))
    assert (progress.match, progress.next) == (3, 4)
    n1.group.inject("n3", "n1", AppendReject(2, progress.epoch, 0, 9))
    assert (progress.match, progress.next) == (3, 4)


async def test_needed_from_keeps_log_after_lowest_match_of_live_followers(subject):
    n1 = subject(3, 1)
    await n1.follow(1, 1)
    await n1.lead()
    needed_from = n1.engine.consensus.replication.needed_from
    await n1.group.pass_s(0.1)
    await n1.acknowledge("n2", index=3)
    await n1.acknowledge("n4", index=1)
    assert [needed_from(n1.group.seconds + offset_s) for offset_s in (-1, 0, 1)] == [1, 2, None]


async def test_leader_sends_snapshot_and_no_log_position_to_follower_behind_its_log(subject):
    n1 = subject()
    await n1.follow(1)
    n1.engine.install(5, 1, Machine(), n1.group.members)
    await n1.lead()
    assert n1.node.snapshots.wanted == []
    await n1.give("n3", AppendReject(2, 1, 0, 5))
    await n1.group.pass_s(0.15)
    assert set(n1.node.snapshots.wanted) == {"n3"}
    assert n1.sent("n3", AppendEntries)[-1] == AppendEntries(2, 2, 0, 0, 0, 0, True, ())
    n1.engine.consensus.replication.on_snapshot_delivered("n3", 5)
    await n1.group.pass_s(0.01)
    assert n1.sent("n3", AppendEntries)[-1] == AppendEntries(2, 3, 0, 5, 5, 1, True, noops(2))


# --- replication in a whole group -----------------------------------------------------------------


async def test_commit_requires_majority_on_disk(three):
    for node in three.nodes.values():
        node.auto_sync = False
    told = three.submit("n1", put("a"))
    await three.settle()
    assert told.calls == []
    three["n1"].disk.complete_sync()
    await three.pass_s(0.1)  # so that a round counts the commits
    assert told.calls == []  # the leader's disk alone is no majority
    three["n2"].disk.complete_sync()
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)


async def test_commit_requires_leaders_own_disk(three):
    three["n1"].auto_sync = False
    told = three.submit("n1", put("a"))
    await three.settle()
    assert told.calls == []
    three["n1"].disk.complete_sync()
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)


async def test_commit_of_earlier_term_entry_requires_current_term_entry(three):
    leader, follower = three["n1"], three["n2"]
    three.isolate("n1")
    told = three.submit("n1", put("a"))
    for other in (follower, three["n3"]):
        other.engine.raft.set_election_timer(1e6)
        other.auto_sync = False
    await three.pass_s(2.0)  # it steps down
    three.heal()
    leader.engine.raft.elect_now()
    while leader.role != LEADER:
        await three.pass_s(0.05)
        if leader.role != LEADER and follower.disk.is_syncing:
            follower.disk.complete_sync()  # its vote
    index = leader.disk.memory.last_index - 1
    three.inject("n2", "n1", AppendAck(leader.engine.raft.term, 1, 0, index))
    await three.settle()
    # Another leader could yet replace the entry.
    assert leader.engine.raft.commit_index == index - 1
    assert told.calls == []
    follower.auto_sync = True
    await three.settle()
    assert isinstance(told.outcomes[0], Modified)


async def test_follower_acknowledges_only_synced_entries(three):
    follower = three["n2"]
    follower.auto_sync = False
    three.hold("n3", "n1")
    first = three.submit("n1", put("a"))
    await three.settle()  # n2 syncs the first entry; the second arrives meanwhile
    second = three.submit("n1", *[put(f"{i}") for i in range(256)])
    await three.settle()
    follower.disk.complete_sync()
    await three.settle()
    assert isinstance(first.outcomes[0], Modified)
    assert second.calls == []
    follower.disk.complete_sync()
    await three.settle()
    assert isinstance(second.outcomes[0], Modified)


async def test_late_heartbeat_truncates_nothing(three):
    old = AppendEntries(1, 1, 0, 0, 1, 1, True, ())
    told = [three.submit("n1", put(f"{i}")) for i in range(5)]
    await three.settle()
    before = three["n2"].commands
    three.inject("n1", "n2", old)
    await three.settle()
    assert three["n2"].commands == before
    assert all(isinstance(one.outcomes[0], Modified) for one in told)


async def test_new_leader_overwrites_entries_of_deposed_leader(three):
    three.isolate("n1")
    lost = three.submit("n1", put("lost"))
    await three.settle()
    await three.until(lambda: three.leader.id != "n1" and three.leader.engine.is_serving)
    kept = three.submit(three.leader.id, put("kept"))
    await three.settle()
    assert isinstance(kept.outcomes[0], Modified)
    three.heal()
    await three.pass_s(1.0)
    assert len(three.digests()) == 1
    # It was certainly not in the log any more, so it was sent again, and done.
    assert isinstance(lost.outcomes[0], Modified)
    assert three["n2"].applier.machine.usage()[0] == 2


async def test_leader_does_not_resend_in_flight_entries(three):
    link = three.hold("n1", "n2")
    for number in range(20):
        three.submit("n1", put(f"{number}"))
        await three.settle()
    sent = [row for message in three.waiting("n1", "n2") for row in getattr(message, "rows", ())]
    assert len(sent) == len(set(sent)) == 20
    link.is_held = False
    await three.settle()


async def test_leader_ignores_acknowledgement_of_older_term(five):
    for follower in ("n2", "n3", "n4", "n5"):
        five.hold("n1", follower)
    told = five.submit("n1", put("a"))
    await five.settle()
    last = five["n1"].disk.memory.last_index
    term = five["n1"].engine.raft.term
    for follower in ("n2", "n3", "n4", "n5"):
        five.inject(follower, "n1", AppendAck(term - 1, 1, 0, last))
    await five.settle()
    assert told.calls == []


async def test_follower_truncates_only_after_term_is_durable(three):
    leader, node = three["n1"], three["n3"]
    three.isolate("n2")
    three.hold("n3", "n1")  # what n1 proposes now is on the disk of n3 and not committed
    three.submit("n1", put("a"))
    await three.settle()
    term, last = node.engine.raft.term, node.disk.memory.last_index
    told = node.engine.consensus.durable_position()
    assert told == (term, last)
    node.auto_sync = False
    await three.kill("n1")
    cut = AppendEntries(term + 1, 1, 0, 0, last - 1, term, True, ((term + 1, b"\x01"),))
    three.inject("n2", "n3", cut)
    await three.turn()
    assert (node.engine.raft.term, node.disk.memory.last_term) == (term + 1, term)
    node.disk.complete_sync()
    three.inject("n2", "n3", cut)
    await three.turn()
    assert (node.disk.memory.last_index, node.disk.memory.last_term) == (last, term + 1)
    assert node.disk.power_cut().term == term + 1
    assert leader.failures == node.failures == []


async def test_leader_keeps_sending_after_inbound_connection_breaks(three):
    three["n1"].engine.on_down("n2")  # the outbound connection survives, so there is no ``on_up``
    told = three.submit("n2", put("a"))
    await three.settle()
    await three.pass_s(0.3)
    assert isinstance(told.outcomes[0], Modified)
    assert len(three.digests()) == 1


async def test_snapshot_chunk_commits_nothing(three):
    """One chunk of a later term made a deposed leader apply what only it had."""
    three.isolate("n1")
    lost = three.submit("n1", put("lost"))
    await three.settle()
    before = three["n1"].applier.index
    term = three["n1"].engine.raft.term + 1
    three.inject("n2", "n1", AppendEntries(term, 1, 0, 0, 0, 0, True, ()))
    three.inject("n2", "n1", SnapshotChunk(term, 100, term, 1_000, 0, b"x"))
    await three.settle()
    assert three["n1"].applier.index == before
    assert lost.calls == []


async def test_heartbeat_of_later_term_commits_no_unverified_entry(three):
    three.isolate("n1")
    lost = three.submit("n1", put("lost"))
    await three.settle()
    before = three["n1"].applier.index
    term = three["n1"].engine.raft.term + 1
    three.inject("n2", "n1", AppendEntries(term, 1, 0, 10**6, 1, 1, True, ()))
    await three.settle()
    assert three["n1"].applier.index == before
    assert lost.calls == []


async def test_leader_syncing_first_commits_on_acknowledgement(three):
    leader = three["n1"].engine
    before = leader.raft.commit_index
    three["n2"].auto_sync = three["n3"].auto_sync = False
    told = three.submit("n1", put("a"))
    await three.settle()
    assert leader.consensus.needs_peer_acks
    assert leader.raft.commit_index == before
    three["n2"].auto_sync = True
    await three.settle()
    assert [type(outcome) for outcome in told.outcomes] == [Modified]


async def test_leader_syncing_last_commits_on_own_sync(three):
    three["n1"].auto_sync = False
    told = three.submit("n1", put("a"))
    await three.settle()
    assert told.calls == []
    three["n1"].disk.complete_sync()
    await three.turn()
    assert [type(outcome) for outcome in told.outcomes] == [Modified]
