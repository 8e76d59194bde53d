"""Linearizable reads (paper, 8; thesis, 6.4)."""

import pytest

from raftq_cluster.backends.raft.messages import (
    HeartbeatAck,
    HigherTerm,
    ReadIndexReply,
    ReadIndexRequest,
)

pytestmark = pytest.mark.asyncio


async def test_new_leader_serves_no_read_before_it_has_committed_an_entry(subject):
    n1 = subject()
    await n1.follow(1)  # the previous leader may have committed this entry
    await n1.lead()
    read = n1.engine.confirm()
    await n1.echo_round("n2", "n3")
    assert not read.done()
    await n1.acknowledge("n2")
    await n1.echo_round("n2")
    assert read.done()


@pytest.mark.parametrize(("voters", "learners"), [(4, 0), (4, 3)])
async def test_read_requires_more_than_half_of_the_voters(subject, voters, learners):
    n1 = subject(voters, learners)
    await n1.lead()
    await n1.acknowledge("n2", "n3")
    read = n1.engine.confirm()
    await n1.echo_round("n2", "n5", "n6", "n7")  # a voter, and three learners or strangers
    assert not read.done()
    await n1.echo_round("n3")
    assert read.done()


async def test_read_is_not_confirmed_by_earlier_round_or_slow_frame(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    first = n1.engine.confirm()
    await n1.echo_round("n2")
    second = n1.engine.confirm()
    await n1.group.settle()
    n1.engine.consensus.on_slow_frame("n2")
    await n1.give("n2", HeartbeatAck(n1.core.term, 1))
    assert (first.done(), second.done()) == (True, False)


async def test_only_single_voter_reads_without_round(subject):
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    assert n1.engine.is_serving
    assert not n1.engine.can_read_locally


async def test_read_round_ends_with_its_leadership(subject):
    """Its read index is outdated if another node has led meanwhile."""
    n1 = subject()
    await n1.lead()
    await n1.acknowledge("n2")
    await n1.give("n3", ReadIndexRequest(1))
    await n1.give("n2", HigherTerm(5))
    await n1.lead()
    await n1.acknowledge("n2")
    n1.engine.confirm()
    await n1.echo_round("n2")
    assert n1.sent("n3", ReadIndexReply) == []
