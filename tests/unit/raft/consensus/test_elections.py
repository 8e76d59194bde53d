"""Terms, votes, pre-votes and leadership transfer."""

import pytest
from tests.support.virtual.raft_subject import append, members

from raftq_cluster.backends.raft.consensus.core_api import CANDIDATE, FOLLOWER, LEADER
from raftq_cluster.backends.raft.messages import (
    HigherTerm,
    PreVoteReply,
    PreVoteRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

pytestmark = pytest.mark.asyncio


# --- terms (paper, 5.1) -------------------------------------------------------------------------


async def test_append_of_older_term_is_answered_with_current_term(subject):
    n1 = subject()
    await n1.follow(1, 3)
    await n1.give("n3", append(2, after=(2, 3)))
    assert n1.sent("n3", HigherTerm) == [HigherTerm(3)]


async def test_leader_steps_down_on_higher_term(subject):
    n1 = subject()
    await n1.lead()
    await n1.give("n2", HigherTerm(7))
    assert (n1.core.role, n1.core.term) == (FOLLOWER, 7)


async def test_pre_vote_refusal_teaches_higher_term(subject):
    """Otherwise the only node with a complete log could ask for an outdated term forever."""
    n1 = subject()
    await n1.give("n2", PreVoteReply(1, 7, False))
    assert n1.core.term == 7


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


async def test_vote_request_of_older_term_takes_no_vote(subject):
    n1 = subject()
    await n1.follow(1, 3)
    await n1.give("n3", VoteRequest(2, 9, 3, False))
    assert n1.node.disk.voted_for is None


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 2)])
async def test_election_requires_more_than_half_of_the_voters(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.campaign()
    for peer in ("n2", "n5", "n6"):  # a voter, and two learners or strangers
        await n1.give(peer, VoteReply(n1.core.term))
    assert n1.core.role == CANDIDATE
    await n1.give("n3", VoteReply(n1.core.term))
    assert n1.core.role == LEADER


async def test_learner_votes_but_does_not_campaign(subject):
    """The candidate may know of a promotion that has not reached the learner."""
    first, *others = members(3)
    n1 = subject(listed=(first._replace(voter=False), *others))
    await n1.group.pass_s(2.0)
    assert n1.sent("n2", PreVoteRequest) == []
    await n1.give("n2", VoteRequest(1, 0, 0, False))
    assert n1.sent("n2", VoteReply) == [VoteReply(1)]


async def test_pre_vote_is_refused_while_leader_is_alive(subject):
    n1 = subject()
    await n1.give("n2", append(1))
    await n1.give("n3", PreVoteRequest(2, 9, 1))
    assert n1.sent("n3", PreVoteReply) == [PreVoteReply(2, 1, False)]


# --- leadership transfer (thesis, 3.10) --------------------------------------------------------


async def test_leadership_transfer_waits_until_transferee_has_whole_log(subject):
    n1 = subject()
    await n1.lead()
    n1.engine.transfer.begin("n2")
    await n1.acknowledge("n3")
    assert n1.sent("n2", TimeoutNow) == []
    await n1.acknowledge("n2")
    assert n1.sent("n2", TimeoutNow) == [TimeoutNow(n1.core.term)]
