"""Changes of the member list (thesis, 4)."""

import pytest
from tests.support.virtual.raft_subject import append, members, noops

from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, LEADER
from raftq_cluster.backends.raft.engine.api import ConfigChangeRefusedError
from raftq_cluster.backends.raft.log_entries import config_command
from raftq_cluster.backends.raft.messages import VoteReply
from raftq_cluster.core.machine import Machine

pytestmark = pytest.mark.asyncio


def member_list(term, listed):
    """Return the rows of an append with one entry, which sets the members."""
    return ((term, config_command(listed)),)


async def change_members(n1, listed):
    """Make n1 a leader whose no-op is on all voters, and append a member list as entry 2."""
    await n1.lead()
    await n1.acknowledge(*n1.engine.consensus.voters[1:])
    n1.engine.append_config(config_command(listed))
    await n1.group.settle()


async def test_new_leader_changes_no_members_before_it_has_committed_an_entry(subject):
    """The correction of 2015: an earlier leader's uncommitted change could otherwise compete with this one."""
    n1 = subject()
    await n1.lead()
    with pytest.raises(ConfigChangeRefusedError):
        n1.engine.append_config(config_command(members(2)))
    await n1.acknowledge("n2")
    n1.engine.append_config(config_command(members(2)))


async def test_leader_changes_no_members_before_previous_change_is_committed(subject):
    n1 = subject(4)
    await change_members(n1, members(3))
    with pytest.raises(ConfigChangeRefusedError):
        n1.engine.append_config(config_command(members(2)))
    await n1.acknowledge("n2")
    n1.engine.append_config(config_command(members(2)))


async def test_promotion_is_committed_by_majority_of_new_list(subject):
    n1 = subject(3, 1)
    await change_members(n1, members(4))
    await n1.acknowledge("n2")
    assert n1.raft.commit_index == 1
    await n1.acknowledge("n4")
    assert n1.raft.commit_index == 2


async def test_removed_voter_counts_for_neither_commit_nor_read(subject):
    n1 = subject(4)
    await change_members(n1, members(3))
    read = n1.engine.confirm()
    await n1.acknowledge("n4")
    await n1.echo_round("n4")
    assert (n1.raft.commit_index, read.done()) == (1, False)
    await n1.acknowledge("n2")
    await n1.echo_round("n2")
    assert (n1.raft.commit_index, read.done()) == (2, True)


async def test_member_that_is_added_again_starts_without_match(subject):
    """It may have come back with an empty disk."""
    n1 = subject(4)
    await change_members(n1, members(3))
    await n1.acknowledge("n2")
    n1.engine.append_config(config_command(members(3, 1)))
    assert [n1.engine.consensus.match_index(peer) for peer in ("n2", "n4")] == [2, 0]


async def test_single_voter_stops_reading_without_round_when_it_promotes_another(subject):
    n1 = subject(1, 1)
    await n1.group.settle()
    assert n1.engine.can_read_locally
    n1.engine.append_config(config_command(members(2)))
    assert not n1.engine.can_read_locally


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_election_counts_by_last_list_in_log_even_if_uncommitted(subject, is_restarted):
    n1 = subject(3, 1)
    await n1.give("n2", append(1, rows=member_list(1, members(4))))
    await (n1.restart() if is_restarted else n1.follow(1))
    await n1.campaign()
    await n1.give("n2", VoteReply(2))
    assert n1.raft.role == CANDIDATE
    await n1.give("n4", VoteReply(2))
    assert n1.raft.role == LEADER


async def test_truncation_restores_list_before_truncated_entry(subject):
    n1 = subject(3)
    rows = member_list(1, members(4)) + noops(1) + member_list(1, members(5)) + noops(1)
    await n1.give("n2", append(1, rows=rows))
    await n1.give("n3", append(2))
    for after, voters in ((3, 1), 5), ((2, 1), 4), ((1, 1), 4), ((0, 0), 3):
        await n1.give("n3", append(2, after=after, rows=noops(2)))
        assert len(n1.engine.consensus.voters) == voters


async def test_truncation_restores_list_that_is_applied(subject):
    n1 = subject(3)
    rows = member_list(1, members(4)) + member_list(1, members(5))
    await n1.give("n2", append(1, rows=rows, commit=1))
    await n1.give("n3", append(2))
    assert (n1.raft.last_applied, n1.engine.members) == (1, members(5))
    await n1.give("n3", append(2, after=(1, 1), rows=noops(2)))
    assert (n1.engine.config_index, n1.engine.members) == (1, members(4))


async def test_snapshot_drops_lists_of_log_that_it_replaces(subject):
    n1 = subject(3)
    await n1.give("n2", append(1, rows=noops(1, 1) + member_list(1, members(2))))
    await n1.give("n3", append(2))
    n1.engine.install(2, 2, Machine(), members(4))
    assert (n1.engine.config_index, n1.engine.members) == (2, members(4))


async def test_candidate_counts_no_vote_from_before_snapshot_with_other_members(subject):
    """A snapshot is loaded in a thread, so an election can begin before it is installed.

    Three of six voters have removed n2 meanwhile. As three of five, they can elect a leader of the same term.
    """
    n1 = subject(6)
    await n1.follow(1)
    await n1.campaign()
    await n1.give("n2", VoteReply(2))
    remaining = tuple(member for member in members(6) if member.id != "n2")
    n1.engine.install(5, 1, Machine(), remaining)
    await n1.give("n3", VoteReply(2))
    assert n1.raft.role != LEADER
    await n1.group.pass_s(0.1)
    await n1.lead()
