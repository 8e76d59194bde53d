"""Group commit, with a fake clock."""

import asyncio

import pytest
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.raft.engine.pacing import MAX_BACKOFF_ENTRIES, GroupCommit
from raftq_cluster.backends.raft.proposals.proposals import (
    MAX_ENTRY_OPERATIONS,
    ProposalQueue,
    pack_proposals,
)

pytestmark = pytest.mark.asyncio


class Leader:
    """A leader whose entries take 1 ms."""

    def __init__(self):
        self.now_s = 100.0
        self.queue = ProposalQueue()
        self.rung = asyncio.Event()
        self.group = GroupCommit(self.queue, lambda: self.now_s, self.rung.set)

    def ask(self, clients, operations=1):
        for _ in range(clients):
            for proposal in pack_proposals([put("a")] * operations, 0, lambda *_: None):
                self.queue.add(proposal)

    def commit(self):
        """Append the queued proposals, and respond after 1 ms."""
        self.group.note_appended(len(self.queue.take_entry()))
        self.now_s += 0.001
        self.group.note_responded()

    def wait_in_vain(self):
        self.ask(4)
        self.commit()
        self.ask(1)
        assert self.group.keep_waiting()
        self.now_s += 0.001
        assert not self.group.keep_waiting()
        self.queue.take_all()

    def entries_that_do_not_wait(self):
        count = 0
        while not self.group.waits_for_clients:
            self.group.note_appended(1)
            count += 1
        return count


async def test_group_commit_waits_for_most_just_served_clients():
    leader = Leader()
    leader.ask(8)
    leader.commit()
    leader.ask(6)
    assert leader.group.keep_waiting()
    leader.ask(1)
    assert not leader.group.keep_waiting()


async def test_group_commit_never_waits_for_single_client():
    leader = Leader()
    for _ in range(3):
        leader.ask(1)
        assert not leader.group.keep_waiting()
        leader.commit()


async def test_group_commit_waits_no_longer_than_last_commit_took():
    leader = Leader()
    leader.ask(8)
    leader.commit()
    leader.ask(1)
    assert leader.group.keep_waiting()
    await asyncio.wait_for(leader.rung.wait(), 10.0)
    assert leader.group.keep_waiting()  # the timer was early
    leader.now_s += 0.001
    assert not leader.group.keep_waiting()


async def test_group_commit_does_not_wait_with_full_entry():
    leader = Leader()
    leader.ask(8)
    leader.commit()
    leader.ask(1, MAX_ENTRY_OPERATIONS)
    assert not leader.group.keep_waiting()


async def test_group_commit_backs_off_when_clients_do_not_return():
    leader = Leader()
    leader.wait_in_vain()
    assert leader.entries_that_do_not_wait() == 1
    leader.wait_in_vain()
    assert leader.entries_that_do_not_wait() == 3
    for _ in range(9):
        leader.wait_in_vain()
        count = leader.entries_that_do_not_wait()
    assert count == MAX_BACKOFF_ENTRIES


async def test_group_commit_backs_off_for_long_polling_worker():
    leader = Leader()
    leader.ask(2)  # the end of a task, and a claim that finds no other one
    leader.commit()
    leader.ask(1)
    assert leader.group.keep_waiting()
    leader.now_s += 0.001
    assert not leader.group.keep_waiting()
    assert leader.entries_that_do_not_wait() == 1


async def test_group_commit_resumes_waiting_when_clients_return_promptly():
    leader = Leader()
    for _ in range(5):
        leader.wait_in_vain()
    while not leader.group.waits_for_clients:
        leader.ask(8)
        leader.group.note_appended(len(leader.queue.take_entry()))
    leader.now_s += 0.001
    leader.group.note_responded()
    for _ in range(5):
        leader.ask(8)
        assert not leader.group.keep_waiting()
        leader.commit()
