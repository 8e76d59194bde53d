"""If the leader and one follower are a majority, a request at that follower needs one round trip."""

import asyncio

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops

from raftq_cluster.backends.raft.consensus.read_index import ReadIndex
from raftq_cluster.backends.raft.log_entries import config_command
from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendEntries,
    AppendReject,
    CommitOffer,
    ForwardProposals,
    HigherTerm,
    ReadIndexInTerm,
    ReadIndexReply,
)
from raftq_cluster.codec.entries import encode_segment
from raftq_cluster.core.machine import Machine

pytestmark = pytest.mark.asyncio


async def forward(n1, peer, number=1):
    proposal = (number, encode_segment([put(f"t{number}")]))
    await n1.give(peer, ForwardProposals(n1.raft.term, 77, (proposal,)))


async def test_follower_commits_offer_only_as_far_as_it_could_acknowledge(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    n1.node.auto_sync = False
    await n1.give("n2", append(1, rows=noops(1, 1)))
    await n1.give("n2", CommitOffer(1, 1))
    assert n1.raft.commit_index == 0
    await n1.sync()
    assert n1.raft.commit_index == 1
    await n1.give("n2", CommitOffer(1, 9))
    await n1.give("n2", CommitOffer(1, 1))  # a late one takes nothing back
    assert n1.raft.commit_index == 2
    await n1.give("n2", append(1, after=(2, 1), rows=noops(1, 1)))
    await n1.sync()
    assert n1.raft.commit_index == 4


async def test_follower_commits_no_offer_before_it_has_matched_the_log(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1)))
    await n1.restart()
    await n1.give("n2", append(1))
    await n1.give("n2", CommitOffer(1, 1))
    assert n1.raft.commit_index == 0
    await n1.give("n2", append(1, after=(1, 1)))
    assert n1.raft.commit_index == 1


async def test_follower_commits_no_offer_before_its_term_is_on_disk(subject, monkeypatch):
    n1 = subject()
    with monkeypatch.context() as patch:  # the log and the term are in different files
        patch.setattr(type(n1.node.disk), "vote_is_durable", False)
        await n1.give("n2", append(1, rows=noops(1)))
        await n1.give("n2", CommitOffer(1, 1))
        assert (n1.node.disk.durable_index, n1.raft.commit_index) == (1, 0)
    await n1.give("n2", append(1, after=(1, 1)))
    assert n1.raft.commit_index == 1


async def test_offer_ends_with_its_term(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.give("n2", CommitOffer(1, 1))
    await n1.give("n3", append(2, rows=noops(2)))
    await n1.give("n2", CommitOffer(1, 1))
    assert n1.raft.commit_index == 0
    await n1.give("n3", CommitOffer(2, 1))
    assert n1.raft.commit_index == 1


async def test_offer_is_void_once_follower_knows_a_later_term(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1)))
    await n1.give("n3", HigherTerm(2))
    await n1.give("n2", CommitOffer(1, 1))
    await n1.give("n3", CommitOffer(2, 1))  # for another entry than the one in this log
    assert n1.raft.commit_index == 0


async def test_offer_commits_entry_of_earlier_term_only_with_one_of_current_term(subject):
    n1 = subject()
    await n1.give("n2", append(2, rows=noops(1)))
    await n1.give("n2", CommitOffer(2, 2))
    assert n1.raft.commit_index == 0
    n1.node.auto_sync = False
    await n1.give("n2", append(2, after=(1, 1), rows=noops(2)))
    assert n1.raft.commit_index == 0
    await n1.sync()
    assert n1.raft.commit_index == 2


@pytest.mark.parametrize(
    ("voters", "peer", "offers"), [(2, "n2", 1), (3, "n2", 1), (3, "n4", 0), (4, "n2", 0)]
)
async def test_leader_offers_only_to_voter_with_which_it_is_a_majority(
    subject, voters, peer, offers
):
    n1 = subject(voters, 1)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    n1.node.auto_sync = False
    await forward(n1, peer)
    assert n1.sent(peer, CommitOffer) == []
    await n1.sync()
    offer = CommitOffer(n1.raft.term, n1.node.disk.memory.last_index)
    assert n1.sent(peer, CommitOffer) == [offer] * offers
    assert n1.sent("n3", CommitOffer) == []  # it has no client that waits


async def test_offer_replaces_the_commit_notice(subject):
    n1 = subject()
    await n1.serve()
    await forward(n1, "n2")
    assert len(n1.sent("n2", CommitOffer)) == 1
    appends = n1.sent("n2", AppendEntries)
    await n1.acknowledge("n3")
    assert n1.sent("n2", AppendEntries) == appends


async def test_follower_that_may_have_lost_its_offer_gets_the_commit_notice(subject):
    n1 = subject()
    await n1.serve()
    await forward(n1, "n2")
    n1.group.cut("n1", "n2")
    n1.group.connect("n1", "n2")
    await n1.group.settle()
    assert n1.sent("n2", CommitOffer) == []  # it may not be accepting entries
    probe = n1.sent("n2", AppendEntries)[-1]
    last = n1.node.disk.memory.last_index
    await n1.give("n2", AppendAck(n1.raft.term, probe.epoch, 0, last))
    assert probe.commit < n1.sent("n2", AppendEntries)[-1].commit == last


async def test_leader_offers_each_index_once_and_only_while_clients_wait(subject):
    n1 = subject()
    await n1.serve()
    await forward(n1, "n2")
    n1.node.auto_sync = False
    n1.group.seconds += 0.01  # the pause between pipelined entries
    await forward(n1, "n2", 2)
    assert [offer.index for offer in n1.sent("n2", CommitOffer)] == [2]
    await n1.sync()
    n1.node.auto_sync = True
    n1.group.seconds += 0.01
    await n1.submit(put("local"))
    assert n1.node.disk.durable_index == 4
    assert [offer.index for offer in n1.sent("n2", CommitOffer)] == [2, 3]


async def test_leader_offers_no_entry_that_is_not_on_its_disk(subject):
    n1 = subject()
    await n1.serve()
    n1.node.auto_sync = False
    await forward(n1, "n2")
    await forward(n1, "n2", 2)
    n1.group.seconds += 0.01  # the pause between pipelined entries
    await n1.sync()
    assert n1.node.disk.memory.last_index == 3
    assert n1.sent("n2", CommitOffer) == [CommitOffer(n1.raft.term, 2)]


async def test_follower_gets_no_offer_once_it_has_been_sent_the_awaited_commit(subject):
    n1 = subject()
    await n1.serve()
    await n1.give("n2", ReadIndexInTerm(1, n1.raft.term))
    assert n1.sent("n2", AppendEntries)[-1].commit == 1
    await n1.submit(put("local"))
    assert n1.sent("n2", CommitOffer) == []


async def test_read_does_not_hide_later_write_that_awaits_its_offer(subject):
    n1 = subject()
    await n1.serve()
    n1.node.auto_sync = False
    await forward(n1, "n2")
    await n1.give("n2", ReadIndexInTerm(1, n1.raft.term))
    await n1.sync()
    assert n1.sent("n2", CommitOffer) == [CommitOffer(n1.raft.term, 2)]


async def test_leader_skips_no_round_trip_while_members_change(subject):
    n1 = subject()
    await n1.serve()
    change = n1.engine.append_config(config_command(members(3, 1)))
    await forward(n1, "n2")
    await n1.give("n2", ReadIndexInTerm(1, n1.raft.term))
    assert n1.sent("n2", CommitOffer) == n1.sent("n2", ReadIndexReply) == []
    await n1.acknowledge("n3", index=change)
    await n1.give("n2", ReadIndexInTerm(2, n1.raft.term))
    assert len(n1.sent("n2", CommitOffer)) == len(n1.sent("n2", ReadIndexReply)) == 1


async def test_leader_that_is_no_voter_has_no_partner(subject):
    n1 = subject(4)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    n1.engine.consensus.offers.set_voters(["n2", "n3", "n4"])
    assert n1.engine.consensus.offers.partners() == []


async def test_read_waits_for_offered_entry(subject):
    n1 = subject()
    await n1.serve()
    await n1.acknowledge("n3")
    await forward(n1, "n2")  # from now on, n2 may have responded to its client
    (offer,) = n1.sent("n2", CommitOffer)
    read = n1.engine.confirm()
    await n1.echo_round("n3")
    await n1.give("n3", ReadIndexInTerm(5, n1.raft.term))
    assert n1.sent("n3", ReadIndexReply) == [ReadIndexReply(5, offer.index)]
    assert n1.sent("n3", CommitOffer) == [offer]  # so that its read need not wait for a notice
    assert not read.done()
    await n1.acknowledge("n2")
    assert read.done()


async def test_read_of_committed_entries_causes_no_offer(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n3")
    await n1.submit(put("a"))
    await n1.acknowledge("n2", index=0)
    await n1.give("n2", ReadIndexInTerm(1, n1.raft.term))
    assert n1.sent("n2", ReadIndexReply) == [ReadIndexReply(1, n1.raft.commit_index)]
    assert n1.sent("n2", CommitOffer) == []


async def test_sole_voter_reads_no_state_older_than_its_offer(subject):
    n1 = subject(2)
    await n1.serve()
    await forward(n1, "n2")
    n1.engine.append_config(config_command(members(1)))
    assert not n1.engine.can_read_locally
    await n1.group.settle()
    assert n1.engine.can_read_locally


async def test_read_asks_new_leader_if_its_offered_entry_is_lost(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    read = n1.engine.confirm()
    await n1.group.settle()
    (asked,) = n1.sent("n2", ReadIndexInTerm)
    assert asked.term == 1
    await n1.give("n2", ReadIndexReply(asked.number, 9))
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2), commit=2))
    assert not read.done()
    (asked,) = n1.sent("n3", ReadIndexInTerm)
    await n1.give("n3", ReadIndexReply(asked.number, 2))
    assert read.done()


async def test_asking_again_loses_no_read():
    reads = ReadIndex(lambda _peer, _message: True)
    futures = [asyncio.get_running_loop().create_future() for _ in range(3)]
    for future in futures:
        reads.add(future)
        reads.ask("n2", 0.0, 1)
    reads.on_response(1, 5)
    reads.on_response(2, 6)
    reads.ask_again(5)
    reads.release(5)
    assert [future.done() for future in futures] == [True, False, False]
    reads.ask("n3", 0.0, 1)
    reads.on_response(4, 5)
    reads.release(5)
    assert all(future.done() for future in futures)


async def test_read_ignores_late_reply_of_earlier_leader(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    read = n1.engine.confirm()
    await n1.group.settle()
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2), commit=2))
    await n1.give("n2", ReadIndexReply(n1.sent("n2", ReadIndexInTerm)[0].number, 9))
    await n1.group.pass_s(0.3)
    assert not read.done()
    await n1.give("n3", ReadIndexReply(n1.sent("n3", ReadIndexInTerm)[0].number, 2))
    assert read.done()


async def test_follower_that_needs_a_snapshot_holds_up_no_read(subject):
    n1 = subject(2)
    await n1.follow(1)
    n1.engine.install(5, 1, Machine(), n1.group.members)
    await n1.serve()
    n1.engine.append_config(config_command(members(3)))
    await n1.acknowledge("n2")
    n1.group.add("n3").engine.stop("the test speaks for this node")
    n1.group.hold("n1", "n3")
    await n1.give("n3", AppendReject(n1.raft.term, 2, 0, 5))
    assert "n3" in n1.node.snapshots.wanted
    await n1.submit(put("a"))  # n2 has failed, so this waits for the snapshot
    await n1.give("n3", ReadIndexInTerm(1, n1.raft.term))
    read = n1.engine.confirm()
    await n1.echo_round("n3")
    assert read.done()


async def test_new_leader_confirms_its_own_read_whose_offered_entry_is_lost(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1), commit=1))
    read = n1.engine.confirm()
    await n1.group.settle()
    await n1.give("n2", ReadIndexReply(n1.sent("n2", ReadIndexInTerm)[0].number, 9))
    await n1.follow(1)
    await n1.serve()
    assert not read.done()
    await n1.echo_round("n3")
    assert read.done()


async def test_offers_of_an_earlier_term_do_not_raise_the_read_index(subject):
    n1 = subject()
    await n1.serve()
    await forward(n1, "n2")
    await n1.give("n3", HigherTerm(n1.raft.term + 1))
    assert n1.engine.consensus.offers.read_index == n1.raft.commit_index


@pytest.mark.parametrize(
    ("voters", "peer", "lead", "replies"),
    [(3, "n2", 0, 1), (3, "n2", -1, 0), (3, "n2", 1, 0), (3, "n4", 0, 0), (4, "n2", 0, 0)],
)
async def test_request_confirms_its_own_read_if_two_are_a_majority(
    subject, voters, peer, lead, replies
):
    n1 = subject(voters, 1)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    await n1.give(peer, ReadIndexInTerm(1, n1.raft.term + lead))
    assert len(n1.sent(peer, ReadIndexReply)) == replies
    await n1.echo_round("n2", "n3")
    assert n1.sent(peer, ReadIndexReply) == [ReadIndexReply(1, n1.raft.commit_index)]


async def test_request_confirms_no_read_at_a_follower_or_a_new_leader(subject):
    n1 = subject()
    await n1.follow(1)
    await n1.give("n3", ReadIndexInTerm(1, 1))
    await n1.lead()
    await n1.give("n3", ReadIndexInTerm(2, n1.raft.term))
    assert n1.sent("n3", ReadIndexReply) == []
    await n1.acknowledge("n2")
    await n1.echo_round("n2")
    assert [reply.number for reply in n1.sent("n3", ReadIndexReply)] == [2]
