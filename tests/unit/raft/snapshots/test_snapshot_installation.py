"""What the engine does with a snapshot from the leader (paper, 7)."""

import pytest
from tests.support.virtual.raft_operations import put
from tests.support.virtual.raft_subject import append, members, noops

from raftq_cluster.backends.raft.log_entries import config_command
from raftq_cluster.core.machine import Machine

pytestmark = pytest.mark.asyncio


async def test_snapshot_of_committed_entry_is_ignored(subject):
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1), commit=2))
    assert not n1.engine.install(1, 1, Machine(), n1.group.members)
    assert n1.core.last_applied == 2


async def test_snapshot_replaces_log_whose_entry_has_another_term(subject, monkeypatch):
    n1 = subject()
    await n1.follow(1, 1, 1)
    resets = []
    monkeypatch.setattr(n1.node.disk, "reset_to", lambda *position: resets.append(position))
    assert not n1.engine.holds(2, 2)
    n1.engine.install(2, 2, Machine(), n1.group.members)
    assert resets == [(2, 2)]


@pytest.mark.parametrize(("index", "voters"), [(1, 5), (3, 4)])
async def test_snapshot_sets_members_unless_later_entry_does(subject, index, voters):
    n1 = subject()
    await n1.give("n2", append(1, rows=(*noops(1), (1, config_command(members(5))), *noops(1))))
    n1.engine.install(index, 1, Machine(), members(4))
    assert len(n1.engine.consensus.voters) == voters


async def test_snapshot_leaves_sent_proposal_with_unknown_outcome(subject):
    """The snapshot may include the proposal, so sending it to the next leader could apply it twice."""
    n1 = subject()
    await n1.give("n2", append(1, rows=noops(1, 1), commit=1))
    told = n1.group.submit("n1", put("a"))
    await n1.group.settle()
    n1.engine.install(2, 1, Machine(), n1.group.members)
    assert [outcome.code for outcome in told.outcomes] == ["outcome_unknown"]
