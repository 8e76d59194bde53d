"""A test double for the engine, which drives one Raft wrapper with a fake clock and manual syncs."""

from raftq_cluster.backends.raft.consensus.wrapper import RaftWrapper
from raftq_cluster.backends.raft.consensus.wrapper_api import LEADER, Timing


class Owner:
    """An owner that applies by counting and proposes what it is given."""

    def __init__(self, disk, seconds=100.0):
        self.disk = disk
        self.seconds = seconds
        self.allows = True
        self.proposals = []
        self.applied = []
        self.sent = []
        self.asked = []
        self.granted = []
        self.raft = RaftWrapper(
            "n1",
            disk,
            self,
            timing=Timing(),
            monotonic=lambda: self.seconds,
            random=lambda: 0.5,
        )
        self.raft.restore_to(disk.memory.base_index)

    def may_elect(self):
        return self.allows

    def heartbeat(self):
        self.sent.append(self.seconds)

    def ask_vote(self, voter, term):
        self.asked.append((voter, term))

    def grant_vote(self, candidate, term):
        self.granted.append((candidate, term))

    def tick(self):
        """Tick, and commit, apply and propose as the engine of a single voter does."""
        raft = self.raft
        raft.tick()
        if raft.is_leader:
            raft.raise_commit(self.disk.memory.last_index)
        first = raft.last_applied + 1
        rows = self.disk.memory.entries(first, raft.commit_index + 1)
        self.applied += [command for _, command in rows]
        raft.last_applied = max(raft.last_applied, raft.commit_index)
        while self.proposals and raft.role == LEADER:
            raft.append(self.proposals.pop(0))

    def sync(self):
        if self.disk.is_dirty:
            self.disk.begin_sync(lambda _error: None)
            self.disk.complete_sync()
            self.raft.finish_election()

    def lead(self):
        self.raft.elect_now()
        self.tick()
        self.sync()
        self.sync()
        self.tick()
        return self
