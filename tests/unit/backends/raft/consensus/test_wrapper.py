"""The library with raftq's overrides: one node, a fake clock and manual syncs."""

import pytest
from tests.support.virtual.held_disk import HeldDisk
from tests.unit.backends.raft.consensus.wrapper_owner import Owner

from raftq_cluster.backends.raft import log_entries
from raftq_cluster.backends.raft.consensus.wrapper_api import CANDIDATE, FOLLOWER, LEADER

NOOP = bytes((log_entries.NOOP,))  # what the library appends when a leadership begins


@pytest.fixture
def disk():
    return HeldDisk()


def test_wrapper_waits_for_election_timeout(disk):
    owner = Owner(disk)
    owner.seconds += 0.74
    owner.tick()
    assert owner.raft.role == FOLLOWER
    owner.seconds += 0.02
    owner.tick()
    assert owner.raft.role == CANDIDATE


def test_wrapper_lets_owner_veto_election(disk):
    owner = Owner(disk)
    owner.allows = False
    owner.raft.elect_now()
    owner.tick()
    assert (owner.raft.role, owner.raft.term) == (FOLLOWER, 0)


def test_wrapper_leads_only_after_vote_is_durable(disk):
    owner = Owner(disk)
    owner.raft.elect_now()
    owner.tick()
    assert (owner.raft.role, disk.voted_for, disk.memory.last_index) == (CANDIDATE, "n1", 0)
    owner.sync()
    assert (owner.raft.role, owner.raft.leader) == (LEADER, "n1")
    assert disk.commands() == [NOOP]


def test_wrapper_does_not_restart_won_election_on_slow_disk(disk):
    owner = Owner(disk)
    owner.raft.elect_now()
    owner.tick()
    owner.seconds += 60
    owner.tick()
    assert owner.raft.term == 1
    owner.sync()
    assert owner.raft.role == LEADER


def test_wrapper_commits_only_after_local_sync(disk):
    owner = Owner(disk).lead()
    owner.proposals = [b"\0one"]
    owner.tick()
    owner.tick()
    assert (owner.raft.commit_index, owner.applied) == (1, [NOOP])
    owner.sync()
    owner.tick()
    assert (owner.raft.commit_index, owner.applied) == (2, [NOOP, b"\0one"])


def test_wrapper_defers_entry_written_during_sync_to_next_sync(disk):
    owner = Owner(disk).lead()
    owner.raft.append(b"\0one")
    disk.begin_sync(lambda _error: None)
    owner.raft.append(b"\0two")
    disk.complete_sync()
    owner.tick()
    assert owner.applied == [NOOP, b"\0one"]


def test_wrapper_commits_only_durable_entries_after_power_cut(disk):
    owner = Owner(disk).lead()
    owner.raft.append(b"\0kept")
    owner.sync()
    owner.raft.append(b"\0lost")
    after = Owner(disk.power_cut()).lead()
    assert after.applied == [NOOP, b"\0kept", NOOP]


def test_wrapper_keeps_term_and_vote_across_restart(disk):
    Owner(disk).lead()
    after = Owner(disk.power_cut())
    assert after.raft.term == 1
    assert after.lead().raft.term == 2


def test_wrapper_sends_heartbeats_periodically(disk):
    owner = Owner(disk).lead()
    owner.sent.clear()
    for _ in range(100):
        owner.seconds += 0.01
        owner.tick()
    assert 9 <= len(owner.sent) <= 10


def test_cores_in_one_process_have_separate_clocks(disk):
    early, late = Owner(disk, seconds=10.0), Owner(HeldDisk(), seconds=5_000.0)
    late.tick()
    early.tick()
    assert (early.raft.role, late.raft.role) == (FOLLOWER, FOLLOWER)
    late.seconds += 1.0
    late.tick()
    early.tick()
    assert (early.raft.role, late.raft.role) == (FOLLOWER, CANDIDATE)


def test_wrapper_resumes_after_snapshot(disk):
    owner = Owner(disk).lead()
    owner.raft.append(b"\0one")
    owner.sync()
    after = Owner(disk.power_cut())
    after.raft.restore_to(2)
    after.lead()
    assert after.applied == [NOOP]


def test_wrapper_append_error_propagates_and_leaves_state_intact(disk):
    owner = Owner(disk).lead()
    disk.append_error = OSError("no")
    with pytest.raises(OSError, match="no"):
        owner.raft.append(b"\0one")
    disk.append_error = None
    owner.raft.append(b"\0two")
    owner.sync()
    owner.tick()
    assert owner.applied == [NOOP, b"\0two"]


def test_heartbeats_restart_election_timer_after_overtaken_transfer(disk):
    """A vote request does not clear ``__transferInProgress``: see ``__onMessageReceived`` in PySyncObj's syncobj.py."""
    owner = Owner(disk)
    owner.raft.set_members(["n2", "n3"], [])
    owner.raft.receive_append("n2", 1, 0, ())
    owner.raft.receive_timeout_now("n2", 1)
    owner.raft.receive_vote_request("n3", 2, 0, 0)
    for _ in range(3):
        owner.seconds += 0.5
        owner.raft.receive_append("n3", 2, 0, ())
        owner.tick()
    assert (owner.raft.leader, owner.asked) == ("n3", [])
