"""When a follower applies entries while it syncs newer ones."""

import pytest
from tests.support.virtual.held_disk import HeldDisk
from tests.unit.backends.raft.consensus.wrapper_owner import Owner

from raftq_cluster.backends.raft.engine.pacing import APPLY_EVERY_S, MAX_ENTRIES_AHEAD, ApplyDelay


class Follower:
    """An ``ApplyDelay`` and its inputs."""

    def __init__(self) -> None:
        self.owner = Owner(HeldDisk())
        self.raft = self.owner.raft
        self.raft.commit_index = 1
        self.is_asked = False
        self.seconds = 100.0
        self.delay = ApplyDelay(self.raft, lambda: self.is_asked, lambda: self.seconds)
        self.delay.is_waiting(is_syncing=False)  # it has just applied something

    def is_waiting(self) -> bool:
        return self.delay.is_waiting(is_syncing=True)


@pytest.fixture
def follower() -> Follower:
    return Follower()


def test_apply_delay_waits_for_sync_on_follower_without_clients(follower: Follower) -> None:
    assert follower.is_waiting()
    assert not follower.delay.is_waiting(is_syncing=False)


def test_apply_delay_never_waits_on_leader(follower: Follower) -> None:
    follower.owner.lead()
    assert not follower.is_waiting()


def test_apply_delay_does_not_wait_with_waiting_clients(follower: Follower) -> None:
    follower.is_asked = True
    assert not follower.is_waiting()


def test_apply_delay_does_not_wait_when_too_far_behind(follower: Follower) -> None:
    follower.raft.commit_index = MAX_ENTRIES_AHEAD
    assert not follower.is_waiting()


def test_apply_delay_is_bounded_on_slow_disk(follower: Follower) -> None:
    follower.seconds += APPLY_EVERY_S
    assert not follower.is_waiting()
    assert follower.is_waiting()
