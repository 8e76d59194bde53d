"""Log replication and commitment."""

import pytest
from tests.support.virtual.raft_subject import append, noops

from raftq_cluster.backends.raft.messages import (
    AppendAck,
    AppendReject,
    VoteReply,
)

pytestmark = pytest.mark.asyncio


# --- the follower's log (paper, 5.3) ------------------------------------------------------------


async def test_append_is_rejected_if_previous_entry_has_another_term(subject):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.give("n3", append(4, after=(3, 3), rows=noops(4), commit=4))
    assert [reject.next for reject in n1.sent("n3", AppendReject)] == [2]
    assert (n1.node.disk.memory.last_index, n1.core.commit_index) == (3, 0)


async def test_duplicate_append_keeps_later_uncommitted_entries(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1, 1)))
    await n1.give("n2", append(1, rows=noops(1)))
    assert n1.node.disk.memory.last_index == 3


async def test_follower_acknowledges_and_commits_only_what_this_leader_has_matched(subject):
    n1 = subject()
    await n1.follow(1, 2, 2)
    await n1.give("n3", append(3, after=(1, 1), commit=3))
    assert [ack.match for ack in n1.sent("n3", AppendAck)] == [1]
    assert n1.core.commit_index == 1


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
    assert n1.core.commit_index == 0
    await n1.acknowledge("n3")
    assert n1.core.commit_index == n1.node.disk.memory.last_index


async def test_leader_counts_itself_only_for_its_synced_entries(subject):
    """Figure 8: with the no-op on one disk of three, another leader can still replace the entry before it."""
    n1 = subject()
    await n1.follow(1)
    await n1.campaign()
    n1.node.auto_sync = False
    await n1.give("n2", VoteReply(n1.core.term))
    await n1.acknowledge("n2")
    assert n1.core.commit_index == 0
    n1.node.disk.complete_sync()
    assert n1.core.commit_index == 2
