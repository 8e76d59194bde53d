"""Terms, votes, pre-votes and leadership transfer."""

import asyncio

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops

from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, FOLLOWER, LEADER
from raftq_cluster.backends.raft.log_entries import config_command
from raftq_cluster.backends.raft.messages import (
    AppendEntries,
    HigherTerm,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Modified

pytestmark = pytest.mark.asyncio


# --- terms (paper, 5.1) -------------------------------------------------------------------------


async def test_append_of_older_term_is_answered_with_current_term(subject):
    n1 = subject()
    await n1.follow(1, 3)
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2), commit=2))
    assert n1.sent("n3", HigherTerm) == [HigherTerm(3)]
    assert (n1.node.disk.memory.last_term, n1.raft.commit_index) == (3, 0)
    await n1.give("n3", append(4, after=(2, 3), commit=2))
    assert n1.raft.commit_index == 2


async def test_leader_steps_down_on_higher_term(subject):
    n1 = subject()
    await n1.lead()
    await n1.give("n2", HigherTerm(1))
    await n1.give("n9", HigherTerm(7))  # not a member
    assert (n1.raft.role, n1.raft.term) == (LEADER, 1)
    await n1.give("n2", HigherTerm(7))
    assert (n1.raft.role, n1.raft.term, n1.raft.leader) == (FOLLOWER, 7, "")
    assert (n1.node.disk.term, n1.node.disk.voted_for) == (7, None)


async def test_leader_follows_append_of_higher_term(subject):
    n1 = subject()
    await n1.lead()
    await n1.give("n2", append(2))
    assert (n1.raft.role, n1.raft.term, n1.raft.leader) == (FOLLOWER, 2, "n2")
    await n1.acknowledge("n2", "n3")
    assert n1.raft.commit_index == 0


async def test_follower_adopts_later_term_of_same_leader(subject):
    n1 = subject()
    for term in 1, 2:
        await n1.give("n2", append(term))
        assert (n1.raft.term, n1.node.disk.term) == (term, term)


async def test_leader_stops_on_append_of_its_own_term(subject):
    n1 = subject()
    await n1.lead()
    await n1.give("n2", append(n1.raft.term))
    assert "n2 is also the leader of term 1" in n1.node.failures.pop()


async def test_candidate_follows_leader_of_its_term_and_keeps_its_vote(subject):
    n1 = subject()
    await n1.campaign()
    await n1.give("n2", append(1))
    await n1.give("n3", VoteReply(1))
    assert (n1.raft.role, n1.raft.leader, n1.node.disk.voted_for) == (FOLLOWER, "n2", "n1")


@pytest.mark.parametrize(("term", "stored"), [(1, (2, "n1")), (2, (2, "n1")), (3, (3, None))])
async def test_step_down_releases_vote_only_in_later_term(subject, term, stored):
    n1 = subject()
    await n1.follow(1)
    await n1.campaign()
    n1.raft.step_down(term)
    assert (n1.node.disk.term, n1.node.disk.voted_for) == stored


async def test_pre_vote_refusal_teaches_higher_term(subject):
    """Otherwise the only node with a complete log could ask for an outdated term forever."""
    n1 = subject()
    await n1.give("n2", PreVoteReply(1, 7, False))
    assert n1.raft.term == 7


# --- elections (paper, 5.2 and 5.4.1; thesis, 4.1 and 9.6) --------------------------------------


@pytest.mark.parametrize(
    ("last_index", "last_term", "is_granted"),
    [(9, 1, False), (2, 2, False), (3, 2, True), (1, 3, True)],
    ids=["longer but older", "shorter", "equal", "shorter but newer"],
)
async def test_vote_requires_log_at_least_as_up_to_date(subject, last_index, last_term, is_granted):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.give("n3", PreVoteRequest(4, last_index, last_term))
    await n1.give("n3", VoteRequest(4, last_index, last_term, False))
    assert n1.sent("n3", PreVoteReply) == [PreVoteReply(4, 2, is_granted)]
    assert n1.sent("n3", VoteReply) == [VoteReply(4)] * is_granted


async def test_vote_request_names_last_entry_of_candidate(subject):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.campaign()
    assert n1.sent("n3", VoteRequest) == [VoteRequest(3, 3, 2, False)]


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 2)])
async def test_election_requires_more_than_half_of_the_voters(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.campaign()
    for peer in ("n2", "n5", "n6"):  # a voter, and two learners or strangers
        await n1.give(peer, VoteReply(n1.raft.term))
    assert n1.raft.role == CANDIDATE
    await n1.give("n3", VoteReply(n1.raft.term))
    assert n1.raft.role == LEADER


async def test_vote_request_of_older_term_takes_no_vote(subject):
    n1 = subject()
    await n1.follow(1, 3)
    await n1.give("n3", VoteRequest(2, 9, 3, False))
    assert n1.node.disk.voted_for is None
    await n1.give("n3", VoteRequest(3, 9, 3, False))
    assert n1.node.disk.voted_for == "n3"


@pytest.mark.parametrize(("last_term", "is_granted"), [(1, False), (2, True)])
async def test_vote_compares_with_snapshot_if_log_is_empty(subject, last_term, is_granted):
    n1 = subject()
    await n1.follow(2)
    n1.engine.install(5, 2, Machine(), n1.group.members)
    await n1.give("n3", VoteRequest(3, 4, 2, False))
    await n1.give("n3", VoteRequest(4, 5, last_term, False))
    assert n1.sent("n3", VoteReply) == [VoteReply(4)] * is_granted


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_vote_is_granted_once_in_a_term(subject, is_restarted):
    n1 = subject()
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    assert n1.sent("n2", VoteReply) == [VoteReply(1)]
    if is_restarted:
        await n1.restart()
    await n1.give("n3", VoteRequest(1, 0, 0, False))
    assert n1.sent("n3", VoteReply) == []
    await n1.give("n3", VoteRequest(2, 0, 0, False))
    assert n1.sent("n3", VoteReply) == [VoteReply(2)]


async def test_candidate_votes_for_no_rival_of_its_term(subject):
    n1 = subject()
    await n1.campaign()
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    assert n1.sent("n2", VoteReply) == []
    await n1.give("n2", VoteRequest(2, 0, 0, False))
    assert n1.sent("n2", VoteReply) == [VoteReply(2)]


async def test_vote_is_sent_only_when_it_is_durable(subject):
    n1 = subject()
    n1.node.auto_sync = False
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    assert n1.sent("n2", VoteReply) == []
    await n1.sync()
    assert n1.sent("n2", VoteReply) == [VoteReply(1)]


async def test_vote_of_term_that_ends_before_its_sync_is_not_sent(subject):
    n1 = subject()
    n1.node.auto_sync = False
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    await n1.give("n3", VoteRequest(2, 0, 0, False))
    await n1.sync()
    assert n1.sent("n3", VoteReply) == []
    await n1.sync()
    assert (n1.sent("n2", VoteReply), n1.sent("n3", VoteReply)) == ([], [VoteReply(2)])


async def test_vote_request_is_sent_only_when_own_vote_is_durable(subject):
    n1 = subject()
    n1.node.auto_sync = False
    await n1.campaign()
    assert n1.sent("n2", VoteRequest) == []
    await n1.sync()
    assert n1.sent("n2", VoteRequest) == [VoteRequest(1, 0, 0, False)]


async def test_election_counts_neither_repeated_nor_earlier_votes(subject):
    n1 = subject(4, 1)
    await n1.campaign()
    await n1.give("n2", VoteReply(1))
    await n1.group.pass_s(0.1)
    await n1.campaign()
    for peer, term in ("n2", 1), ("n4", 3), ("n3", 2), ("n3", 2), ("n1", 2):
        await n1.give(peer, VoteReply(term))
    await n1.give("n5", VoteReply(2))  # a learner
    assert n1.raft.role == CANDIDATE
    await n1.give("n2", VoteReply(2))
    assert n1.raft.role == LEADER


async def test_election_is_won_without_learners(subject):
    n1 = subject(2, 3)
    await n1.lead()
    assert n1.sent("n3", VoteRequest) == n1.sent("n3", PreVoteRequest) == []


async def test_learner_votes_but_does_not_campaign(subject):
    """The candidate may know of a promotion that has not reached the learner."""
    first, *others = members(3)
    n1 = subject(listed=(first._replace(voter=False), *others))
    await n1.group.pass_s(2.0)
    assert n1.sent("n2", PreVoteRequest) == []
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    assert n1.sent("n2", VoteReply) == [VoteReply(1)]


async def test_node_with_skewed_clock_does_not_campaign(subject):
    n1 = subject()
    n1.node.may_lead = False
    await n1.group.pass_s(1.1)
    assert n1.sent("n2", PreVoteRequest) == []
    n1.node.may_lead = True
    await n1.group.pass_s(1.1)
    assert PreVoteRequest(1, 0, 0) in n1.sent("n2", PreVoteRequest)


async def test_leader_is_known_only_while_it_is_heard(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    assert n1.engine.consensus.leader == "n2"
    await n1.group.pass_s(n1.raft.min_election_s + 0.01)
    assert n1.engine.consensus.leader == ""
    n1.engine.consensus.on_slow_frame("n2")
    assert n1.engine.consensus.leader == "n2"
    await n1.follow(1)
    await n1.lead()
    assert n1.engine.consensus.leader == "n1"


async def test_vote_is_refused_while_leader_is_alive_unless_forced(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1)))
    await n1.give("n3", VoteRequest(2, 1, 1, False))
    assert n1.raft.term == 1
    await n1.give("n3", VoteRequest(2, 0, 0, True))  # the election restriction still applies
    assert n1.sent("n3", VoteReply) == []
    await n1.give("n3", VoteRequest(3, 1, 1, True))
    assert n1.sent("n3", VoteReply) == [VoteReply(3)]


async def test_leader_steps_down_without_replies_of_more_than_half_of_the_voters(subject):
    n1 = subject(4, 2)
    await n1.lead()
    for peers, role in (("n2", "n3"), LEADER), (("n2", "n5", "n6"), FOLLOWER):
        for _ in range(5):
            await n1.group.pass_s(0.3)
            await n1.echo_round(*peers)
        assert n1.raft.role == role


# --- pre-vote (thesis, 9.6) -----------------------------------------------------------------------


async def test_pre_vote_is_refused_while_leader_is_alive(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.give("n3", PreVoteRequest(2, 9, 1))
    await n1.group.pass_s(n1.raft.min_election_s + 0.01)
    await n1.give("n3", PreVoteRequest(2, 9, 1))
    assert n1.sent("n3", PreVoteReply) == [PreVoteReply(2, 1, False), PreVoteReply(2, 1, True)]


async def test_pre_vote_is_granted_only_for_later_term_and_changes_nothing(subject):
    n1 = subject()
    await n1.follow(1)
    await n1.give("n3", PreVoteRequest(1, 1, 1))
    await n1.give("n3", PreVoteRequest(2, 1, 1))
    assert n1.sent("n3", PreVoteReply) == [PreVoteReply(1, 1, False), PreVoteReply(2, 1, True)]
    assert (n1.node.disk.term, n1.node.disk.voted_for) == (1, None)


async def test_pre_vote_requires_more_than_half_of_the_voters(subject):
    n1 = subject(4, 1)
    await n1.follow(1, 2, 2)
    n1.raft.elect_now()
    await n1.group.settle()
    assert n1.sent("n3", PreVoteRequest) == [PreVoteRequest(3, 3, 2)]
    for peer in "n2", "n2", "n5":
        await n1.give(peer, PreVoteReply(3, 2, True))
    await n1.give("n4", PreVoteReply(3, 2, False))
    await n1.give("n4", PreVoteReply(2, 1, True))  # the reply to an earlier request
    assert (n1.raft.role, n1.raft.term) == (FOLLOWER, 2)
    await n1.give("n3", PreVoteReply(3, 2, True))
    assert (n1.raft.role, n1.raft.term) == (CANDIDATE, 3)


async def test_pre_vote_reply_is_ignored_once_leader_is_back(subject):
    n1 = subject()
    await n1.follow(1)
    n1.raft.elect_now()
    await n1.group.settle()
    await n1.give("n2", append(1))
    await n1.give("n3", PreVoteReply(2, 1, True))
    await n1.give("n3", PreVoteReply(2, 7, False))
    assert (n1.raft.term, n1.raft.leader) == (1, "n2")


# --- leadership transfer (thesis, 3.10) --------------------------------------------------------


async def test_leadership_transfer_waits_until_transferee_has_whole_log(subject):
    n1 = subject()
    await n1.lead()
    n1.engine.transfer.begin("n2")
    await n1.acknowledge("n3")
    assert n1.sent("n2", TimeoutNow) == []
    await n1.acknowledge("n2")
    assert n1.sent("n2", TimeoutNow) == [TimeoutNow(n1.raft.term)]


async def test_timeout_now_forces_election_only_in_term_of_its_leader(subject):
    n1 = subject()
    await n1.give("n2", append(2))
    for peer, term in ("n2", 1), ("n2", 3), ("n3", 2):
        await n1.give(peer, TimeoutNow(term))
    assert n1.raft.role == FOLLOWER
    await n1.give("n2", TimeoutNow(2))
    assert n1.sent("n3", VoteRequest) == [VoteRequest(3, 0, 0, True)]


async def test_timeout_now_does_not_make_learner_campaign(subject):
    first, *others = members(3)
    n1 = subject(listed=(first._replace(voter=False), *others))
    await n1.give("n2", append(1))
    await n1.give("n2", TimeoutNow(1))
    assert n1.raft.role == FOLLOWER
    await n1.give("n2", append(1, rows=((1, config_command(members(3))),)))
    await n1.give("n2", TimeoutNow(1))
    assert n1.raft.role == CANDIDATE


async def test_best_transferee_is_never_a_learner(subject):
    n1 = subject(2, 1)
    await n1.lead()
    await n1.acknowledge("n3")
    assert n1.engine.transfer.begin_to_best(max_lag=0) == ""
    await n1.acknowledge("n2")
    assert n1.engine.transfer.begin_to_best(max_lag=0) == "n2"


async def test_begin_to_best_begins_one_transfer_to_an_eligible_voter(subject):
    n1 = subject()
    transfer = n1.engine.transfer
    await n1.lead()
    await n1.acknowledge("n3")
    assert transfer.begin_to_best(lambda voter: voter != "n3") == ""
    assert transfer.begin_to_best(lambda voter: voter == "n3") == "n3"
    assert transfer.begin_to_best() == ""


async def test_leadership_transfer_ends_with_the_leadership(subject):
    n1 = subject()
    await n1.lead()
    n1.engine.transfer.begin("n2")
    await n1.group.settle()
    assert n1.engine.transfer.transferee == "n2"
    await n1.give("n3", HigherTerm(2))
    assert n1.engine.transfer.transferee == ""


async def test_leadership_transfer_has_no_pause(three):
    told = three.submit("n1", put("a"))
    three["n1"].engine.transfer.begin("n2")
    await three.settle()
    await three.pass_s(0.1)
    assert three.leader.id == "n2"
    later = three.submit("n1", put("b"))
    await three.pass_s(0.2)
    assert isinstance(told.outcomes[0], Modified)
    assert isinstance(later.outcomes[0], Modified)


async def test_best_transferee_excludes_lagging_node(three):
    three["n3"].auto_sync = False
    three["n1"].ineligible = {"n2"}
    for number in range(4):
        three.submit("n1", put(f"{number}"))
        await three.pass_s(0.2)
    consensus = three["n1"].engine.consensus
    assert consensus.is_recently_active("n3")
    assert consensus.best_transferee() == "n3"
    assert [consensus.best_transferee(max_lag) for max_lag in (4, 3)] == ["n3", "n2"]
    await three.kill("n2")
    await three.pass_s(0.1)
    assert [consensus.best_transferee(max_lag) for max_lag in (4, 3)] == ["n3", ""]


async def test_leadership_transfer_to_unreachable_node_is_aborted(three):
    three.hold("n1", "n2")
    three["n1"].engine.transfer.begin("n2")
    told = three.submit("n1", put("a"))
    await three.settle()
    assert told.calls == []
    await three.pass_s(1.5)
    assert three["n1"].role == LEADER
    assert isinstance(told.outcomes[0], Modified)


async def test_timeout_now_is_accepted_only_from_leader(three):
    term = three["n2"].engine.raft.term
    three.inject("n3", "n2", TimeoutNow(term))
    await three.pass_s(0.2)
    assert three.leader.id == "n1"
    assert three["n2"].engine.raft.term == term


async def test_drain_transfers_leadership_first(three):
    drained = asyncio.ensure_future(three["n1"].engine.drain(5.0))
    await three.settle()
    await three.pass_s(0.3)
    assert await drained
    assert three.leader.id != "n1"


@pytest.mark.parametrize("ineligible", ["n2", "n3"])
async def test_drain_skips_ineligible_transferee(three, ineligible):
    three["n1"].ineligible = {ineligible}
    drained = asyncio.ensure_future(three["n1"].engine.drain(5.0))
    await three.settle()
    await three.pass_s(0.3)
    assert await drained
    assert three.leader.id == ({"n2", "n3"} - {ineligible}).pop()


# --- elections in a whole group -------------------------------------------------------------------


async def test_election_counts_each_voter_once(five):
    five.isolate("n5")
    node = five["n5"]
    await five.until(lambda: not node.engine.consensus.is_leader_alive())
    node.engine.raft.elect_now()
    await five.pass_s(0.05)  # it asks for pre-votes
    five.inject("n1", "n5", PreVoteReply(node.engine.raft.term + 1, node.engine.raft.term, True))
    five.inject("n2", "n5", PreVoteReply(node.engine.raft.term + 1, node.engine.raft.term, True))
    await five.settle()
    term = node.engine.raft.term
    assert node.role == CANDIDATE
    for _ in range(5):
        five.inject("n1", "n5", VoteReply(term))
    await five.settle()
    assert node.role != LEADER


async def test_election_ignores_vote_of_non_member(three):
    three.isolate("n3")
    node = three["n3"]
    term = node.engine.raft.term
    await three.pass_s(0.6)
    three.inject("n1", "n3", PreVoteReply(term + 1, term, True))
    await three.pass_s(0.1)
    three.inject("n9", "n3", VoteReply(node.engine.raft.term))
    await three.settle()
    assert node.role != LEADER


async def test_rejoining_node_does_not_depose_healthy_leader(three):
    term = three["n1"].engine.raft.term
    three.isolate("n3")
    await three.pass_s(5.0)
    three.heal()
    await three.pass_s(2.0)
    assert (three["n1"].role, three["n1"].engine.raft.term) == (LEADER, term)


async def test_vote_request_is_ignored_while_leader_is_alive(three):
    term = three["n2"].engine.raft.term
    three.inject("n3", "n2", VoteRequest(term + 7, 10**6, term + 6, False))
    await three.settle()
    assert three["n2"].engine.raft.term == term


async def test_leader_without_majority_steps_down_within_two_seconds(three):
    three.isolate("n1")
    await three.pass_s(2.0)
    assert three["n1"].role != LEADER
    assert not three["n1"].engine.is_serving


async def test_election_starts_immediately_when_leader_disconnects(three):
    await three.kill("n1")
    began_s = three.seconds
    await three.until(lambda: three.leader is not None and three.leader.engine.is_serving)
    assert three.seconds - began_s <= 0.4


async def until_one_leads(group, seconds):
    """Let time pass in steps of a few milliseconds; fail if there is no leader by then."""
    until_s = group.seconds + seconds
    while group.leader is None or not group.leader.engine.is_serving:
        assert group.seconds < until_s, f"no leader after {seconds} s"
        await group.pass_s(0.005, step_s=0.005)


@pytest.mark.parametrize("has_yielded", [False, True])
async def test_election_retries_immediately_after_split_vote(three, has_yielded):
    if has_yielded:  # otherwise n3 lets n2 go first
        three["n3"].engine.consensus.elections._yielded_term = three["n3"].engine.raft.term + 1
    await three.kill("n1")
    links = [three.hold("n2", "n3"), three.hold("n3", "n2")]
    for node in three.nodes.values():
        node.engine.raft.set_election_timer(0.01)
    await three.pass_s(0.015, step_s=0.015)
    for _question_then_answer in range(2):
        await three.deliver("n2", "n3", 1)
        await three.deliver("n3", "n2", 1)
    await three.settle()
    assert [type(m) for m in three.waiting("n2", "n3")] == [VoteRequest]
    assert [type(m) for m in three.waiting("n3", "n2")] == [VoteRequest] * has_yielded
    for link in links:
        link.is_held = False
    await until_one_leads(three, 0.4)


async def test_election_starts_on_up_to_date_node_after_stale_request(three):
    three.hold("n1", "n3")
    three.submit("n1", put("only n2 has it"))
    await three.settle()
    three.cut("n2", "n3"), three.connect("n2", "n3")
    await three.kill("n1")
    three["n2"].engine.raft.set_election_timer(0.01)
    three["n3"].engine.raft.set_election_timer(0.06)
    three.hold("n2", "n3")  # the request of n2 fails: n3 is busy
    await three.pass_s(0.03, step_s=0.01)
    three.link("n2", "n3").frames.clear()
    three.link("n2", "n3").is_held = False
    await until_one_leads(three, 0.3)
    assert three.leader.id == "n2"


async def test_pre_vote_is_retried_promptly_when_lost(three):
    await three.kill("n1")
    three.cut("n2", "n3")
    await three.pass_s(0.15)
    three.connect("n2", "n3")
    await until_one_leads(three, 0.4)


async def test_election_replaces_silent_leader_within_two_seconds(three):
    three.hold("n1", "n2"), three.hold("n1", "n3")
    await three.pass_s(2.0)
    others = [three["n2"], three["n3"]]
    assert any(node.role == LEADER for node in others)


async def test_single_broken_link_causes_no_election(three):
    term = three["n1"].engine.raft.term
    three.cut("n1", "n3")
    await three.pass_s(3.0)
    assert (three["n1"].role, three["n1"].engine.raft.term) == (LEADER, term)


async def test_candidate_leads_only_after_its_vote_is_durable(three):
    for node in three.nodes.values():
        node.auto_sync = node.id == "n3"
    await three.kill("n1")
    three["n3"].engine.raft.set_election_timer(1e6)
    await three.pass_s(1.0)
    assert three["n2"].role != LEADER
    assert three["n3"].disk.voted_for != "n2"  # n2 has not asked for votes yet
    three["n2"].auto_sync = True
    await three.pass_s(1.0)
    assert three["n2"].role == LEADER


async def test_messages_that_a_dead_leader_has_left_in_its_sockets_do_not_delay_the_election(three):
    """On a slow link, the kernel needs seconds to send the megabytes of a killed process."""
    term = three["n1"].engine.raft.term
    await three.kill("n1")
    for _ in range(8):
        for follower in ("n2", "n3"):
            three.inject("n1", follower, AppendEntries(term, 1, 0, 0, 0, 0, False, rows=()))
            three[follower].engine.consensus.on_slow_frame("n1")
        await three.pass_s(0.05)
    assert {three["n2"].role, three["n3"].role} == {LEADER, "follower"}


async def test_slow_follower_disk_does_not_depose_leader(three):
    for id_ in ("n2", "n3"):
        three[id_].auto_sync = False
    three.submit("n1", put("a"))
    await three.pass_s(3.0)
    assert three["n1"].role == LEADER
    for id_ in ("n2", "n3"):
        three[id_].auto_sync = True
    await three.settle()
