"""Work out how much disk space the cluster has left for new tasks.

Every replica stores every task, so it is not enough to check the disk of the node that receives an insert. Each member
keeps a reserve of disk space for draining the backlog, and reports its *room*: its free space beyond that reserve.

A write needs a *quorum*: the leader and a majority of the voters. For that majority, this module picks the reachable
voters with the most room. The cluster's room is the smallest room in the quorum. When the cluster's room is negative,
new tasks are refused.

Reports arrive once a second, and a second of writes can exceed the reserve. So the reported room is reduced by the log
entries that the member had not applied yet, and by the proposals in flight.

A follower outside the quorum may run out of room. It stops taking entries while it still has space to receive a
snapshot. When the backlog has shrunk, it catches up from a snapshot (``Compactor.serve_full_follower``).
"""

import sys
from typing import Final

from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.health.member_status import MemberStatuses, PeerStatus
from raftq_cluster.backends.raft.snapshots.compaction import DRAIN_BYTES
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog
from raftq_cluster.backends.status import NodeLimit
from raftq_cluster.core.structs import Frozen

# Disk bytes used per byte of log: the log byte itself, and its copy in a value file or in the next snapshot.
GROWTH: Final = 2
# The size of an insert in the log, without the task's value. It is used to estimate how many tasks the new log entries
# hold, and thus how much disk space those tasks reserve (``DRAIN_BYTES`` each).
MIN_INSERT_BYTES: Final = 40
# New tasks must leave at least this many log segments' worth of disk space free: one for the log to grow, one for a
# snapshot, and one for the segment in use.
MIN_RESERVE_SEGMENTS: Final = 3


class _Reading(Frozen, frozen=True):
    """A measurement of a member's disk space for new tasks.

    The measurement accounts for this node's log up to ``log_bytes``, a past value of ``log.appended_bytes``. The space
    for later entries must still be subtracted from ``room_bytes``.
    """

    room_bytes: int
    log_bytes: int
    node: str


def reserve_bytes(min_free_bytes: int, segment_bytes: int) -> int:
    """Return the disk space that new tasks must leave free."""
    return max(min_free_bytes, MIN_RESERVE_SEGMENTS * segment_bytes)


class DiskSpace:
    """Tracks each member's disk space for new tasks (its room), from local measurements and peers' reports."""

    def __init__(
        self,
        engine: Engine,
        statuses: MemberStatuses,
        log: MemoryLog,
        *,
        reserve: int,
        segment_bytes: int,
    ) -> None:
        self._engine = engine
        self._statuses = statuses
        self._log = log
        self._me = engine.consensus.me
        self._reserve = reserve
        self._segment_bytes = segment_bytes
        # A follower refuses entries that would take its space for new tasks below this value, unless the cluster cannot
        # commit without that follower. The space for new tasks excludes ``reserve``, so a negative value means that
        # part of ``reserve`` may be used.
        self._floor = reserve_bytes(reserve * 3 // 4, segment_bytes) - reserve
        self._growth = GROWTH  # disk bytes used per byte of log
        # ``_readings`` has each member's latest disk space reading. ``_quorum`` is the lowest reading among the members
        # that are needed to commit (see ``_record``). ``_measured`` is this node's own reading.
        self._readings: dict[str, _Reading] = {}
        self._quorum = self._measured = _Reading(sys.maxsize, 0, "")
        self.measure_at_bytes = 0
        """Once ``log.appended_bytes`` reaches this value, the disk space must be measured again at once."""

    def note_measured(self, room_bytes: int, applied: int, task_bytes: int) -> None:
        """Record this node's disk space for new tasks, measured when entry ``applied`` was the last applied.

        ``task_bytes`` is the average size of a task's value.
        """
        self._growth = GROWTH + DRAIN_BYTES // (task_bytes + MIN_INSERT_BYTES)
        self._measured = _Reading(room_bytes, self._log.appended_bytes, self._me)
        self._record(self._me, room_bytes, applied)
        # Schedule the next measurement for when half of the space could be used up. Assume the worst case: tiny tasks,
        # which use the most disk space per byte of log.
        max_growth = GROWTH + DRAIN_BYTES // MIN_INSERT_BYTES
        step_bytes = max(room_bytes // 2 // max_growth, self._reserve // 16)
        self.measure_at_bytes = self._log.appended_bytes + step_bytes

    def on_report(self, peer: str, report: PeerStatus) -> None:
        if report.storage.disk_room_bytes is not None:
            self._record(peer, report.storage.disk_room_bytes, report.applied)

    def _record(self, id_: str, room_bytes: int, applied: int) -> None:
        """Store a member's free space, and find the quorum member with the least space.

        The quorum is the leader and a majority of the voters. The reachable voters with the most space form that
        majority. New log entries use the same space on every member, so they do not change which member has the least.
        """
        log = self._log
        consensus = self._engine.consensus
        unapplied_bytes = sum(log.sizes(max(applied + 1, log.first_index), log.last_index + 1))
        self._readings[id_] = _Reading(room_bytes, log.appended_bytes - unapplied_bytes, id_)
        readings = [
            self._readings[voter]
            for voter in consensus.voters
            if voter in self._readings and (voter == self._me or not self._statuses.is_lost(voter))
        ]
        readings.sort(key=self._room_of, reverse=True)
        needed = readings[: majority_of(len(consensus.voters))]
        needed += [reading for reading in readings if reading.node == consensus.leader]
        self._quorum = min(needed, key=self._room_of, default=self._measured)

    def _room_of(self, reading: _Reading) -> int:
        return reading.room_bytes - self._growth * (self._log.appended_bytes - reading.log_bytes)

    def room(self) -> NodeLimit:
        """Return the cluster's disk space for new tasks, minus the space that pending Raft proposals will use.

        This node knows only its own pending proposals. It assumes that every other member has the same amount pending.
        """
        room_bytes = self._room_of(self._quorum)
        if pending_bytes := self._engine.pending_bytes:
            room_bytes -= self._growth * pending_bytes * len(self._engine.members)
        return NodeLimit(room_bytes, self._quorum.node)

    def may_append(self, size_bytes: int) -> bool:
        """Return whether this follower should accept ``size_bytes`` of new log entries, given its disk space.

        The answer is yes if the follower's space for new tasks stays at or above ``_floor``. Otherwise the follower
        refuses, provided that the cluster can commit without it. The cluster can do so if a majority of the voters have
        more space than this follower and still accept entries.

        If all voters refuse at once, they do not stay stuck. The log stops growing, so they soon all see the same disk
        space reports. The voters with the most space then find that they are needed, and accept entries again.
        """
        room_bytes = self._room_of(self._measured)
        if room_bytes - self._growth * size_bytes >= self._floor:
            return True
        enough_bytes = min(max(self._floor, room_bytes + 1), room_bytes + self._segment_bytes)
        voters = self._engine.consensus.voters
        statuses = self._statuses
        others = [
            statuses.report_of(id_).storage
            for id_ in voters
            if id_ != self._me and not statuses.is_lost(id_)
        ]
        # Assume that a voter that has not reported yet has free disk space. Otherwise, right after a restart, this node
        # would conclude that the quorum needs it, and would use up its own disk reserve.
        better_off = [
            other
            for other in others
            if other.disk_room_bytes is None
            or (other.disk_room_bytes >= enough_bytes and not other.is_stuck)
        ]
        return len(better_off) < majority_of(len(voters))
