"""The library's core with raftq's overrides: one node, a fake clock and manual syncs."""

import pytest
from tests.support.virtual.held_disk import HeldDisk
from tests.unit.raft.consensus.core_owner import Owner

from raftq_cluster.backends.raft import log_entries
from raftq_cluster.backends.raft.consensus.core_api import CANDIDATE, FOLLOWER, LEADER

NOOP = bytes((log_entries.NOOP,))  # what the library appends when a leadership begins


@pytest.fixture
def disk():
    return HeldDisk()


def test_core_waits_for_election_timeout(disk):
    owner = Owner(disk)
    owner.seconds += 0.74
    owner.tick()
    assert owner.core.role == FOLLOWER
    owner.seconds += 0.02
    owner.tick()
    assert owner.core.role == CANDIDATE


def test_core_lets_owner_veto_election(disk):
    owner = Owner(disk)
    owner.allows = False
    owner.core.elect_now()
    owner.tick()
    assert (owner.core.role, owner.core.term) == (FOLLOWER, 0)


def test_core_leads_only_after_vote_is_durable(disk):
    owner = Owner(disk)
    owner.core.elect_now()
    owner.tick()
    assert (owner.core.role, disk.voted_for, disk.memory.last_index) == (CANDIDATE, "n1", 0)
    owner.sync()
    assert (owner.core.role, owner.core.leader) == (LEADER, "n1")
    assert disk.commands() == [NOOP]


def test_core_does_not_restart_won_election_on_slow_disk(disk):
    owner = Owner(disk)
    owner.core.elect_now()
    owner.tick()
    owner.seconds += 60
    owner.tick()
    assert owner.core.term == 1
    owner.sync()
    assert owner.core.role == LEADER


def test_core_commits_only_after_local_sync(disk):
    owner = Owner(disk).lead()
    owner.proposals = [b"\0one"]
    owner.tick()
    owner.tick()
    assert (owner.core.commit_index, owner.applied) == (1, [NOOP])
    owner.sync()
    owner.tick()
    assert (owner.core.commit_index, owner.applied) == (2, [NOOP, b"\0one"])


def test_core_defers_entry_written_during_sync_to_next_sync(disk):
    owner = Owner(disk).lead()
    owner.core.append(b"\0one")
    disk.begin_sync(lambda _error: None)
    owner.core.append(b"\0two")
    disk.complete_sync()
    owner.tick()
    assert owner.applied == [NOOP, b"\0one"]


def test_core_commits_only_durable_entries_after_power_cut(disk):
    owner = Owner(disk).lead()
    owner.core.append(b"\0kept")
    owner.sync()
    owner.core.append(b"\0lost")
    after = Owner(disk.power_cut()).lead()
    assert after.applied == [NOOP, b"\0kept", NOOP]


def test_core_keeps_term_and_vote_across_restart(disk):
    Owner(disk).lead()
    after = Owner(disk.power_cut())
    assert after.core.term == 1
    assert after.lead().core.term == 2


def test_core_sends_heartbeats_periodically(disk):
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
    assert (early.core.role, late.core.role) == (FOLLOWER, FOLLOWER)
    late.seconds += 1.0
    late.tick()
    early.tick()
    assert (early.core.role, late.core.role) == (FOLLOWER, CANDIDATE)


def test_core_resumes_after_snapshot(disk):
    owner = Owner(disk).lead()
    owner.core.append(b"\0one")
    owner.sync()
    after = Owner(disk.power_cut())
    after.core.restore_to(2)
    after.lead()
    assert after.applied == [NOOP]


def test_core_append_error_propagates_and_leaves_state_intact(disk):
    owner = Owner(disk).lead()
    disk.append_error = OSError("no")
    with pytest.raises(OSError, match="no"):
        owner.core.append(b"\0one")
    disk.append_error = None
    owner.core.append(b"\0two")
    owner.sync()
    owner.tick()
    assert owner.applied == [NOOP, b"\0two"]


def test_heartbeats_restart_election_timer_after_overtaken_transfer(disk):
    """A vote request does not clear ``__transferInProgress``: see ``__onMessageReceived`` in PySyncObj's syncobj.py."""
    owner = Owner(disk)
    owner.core.set_members(["n2", "n3"], [])
    owner.core.receive_append("n2", 1, 0, ())
    owner.core.receive_timeout_now("n2", 1)
    owner.core.receive_vote_request("n3", 2, 0, 0)
    for _ in range(3):
        owner.seconds += 0.5
        owner.core.receive_append("n3", 2, 0, ())
        owner.tick()
    assert (owner.core.leader, owner.asked) == ("n3", [])
