"""A test double for the engine, which drives one Raft core with a fake clock and manual syncs."""

from raftq_cluster.backends.raft.consensus.core_api import LEADER, Timing
from raftq_cluster.backends.raft.consensus.pysyncobj_core import RaftCore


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
        self.core = RaftCore(
            "n1",
            disk,
            self,
            timing=Timing(),
            monotonic=lambda: self.seconds,
            random=lambda: 0.5,
        )
        self.core.restore_to(disk.memory.base_index)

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
        core = self.core
        core.tick()
        if core.is_leader:
            core.raise_commit(self.disk.memory.last_index)
        first = core.last_applied + 1
        rows = self.disk.memory.entries(first, core.commit_index + 1)
        self.applied += [command for _, command in rows]
        core.last_applied = max(core.last_applied, core.commit_index)
        while self.proposals and core.role == LEADER:
            core.append(self.proposals.pop(0))

    def sync(self):
        if self.disk.is_dirty:
            self.disk.begin_sync(lambda _error: None)
            self.disk.complete_sync()
            self.core.finish_election()

    def lead(self):
        self.core.elect_now()
        self.tick()
        self.sync()
        self.sync()
        self.tick()
        return self
