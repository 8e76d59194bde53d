"""Work out how much disk space new tasks may still take on the replicas that a write needs.

Every replica stores every task, so the disk of the node that receives an insert says nothing about whether it fits.
Each member reports its *room*: the space for new tasks above its reserve. A write needs the leader and a majority of
the reachable voters, and the least room among these is the cluster's. Below 0, new tasks are refused, and the reserve
remains for draining the backlog.

A second is enough to write more than the reserve. So a report is reduced by the log entries that its member had not
applied yet, and by the proposals in flight.

The other followers may fill up. Such a follower stops taking entries while it still has space to receive a snapshot,
and recovers from one when the backlog has shrunk (``Compactor.serve_full_follower``).
"""

import sys
from typing import Final, NamedTuple

from raftq_cluster.backends.api import NodeLimit
from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.engine import Engine
from raftq_cluster.backends.raft.member_status import MemberStatuses, PeerStatus
from raftq_cluster.backends.raft.snapshots.compaction import DRAIN_BYTES
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog

# A byte of the log takes this much disk space: itself, and a copy in a value file or in the next snapshot.
GROWTH: Final = 2
# Small tasks take more, because each reserves ``DRAIN_BYTES``. This is the size of an insert without its value.
MIN_INSERT_BYTES: Final = 40
# The reserve has at least this many log segments: one for the log, one for a snapshot, and one that is in use.
MIN_RESERVE_SEGMENTS: Final = 3


class _Reading(NamedTuple):
    """A member's room, when this node's log had ``log_bytes`` as its ``appended_bytes``."""

    room_bytes: int
    log_bytes: int
    node: str


def reserve_bytes(min_free_bytes: int, segment_bytes: int) -> int:
    """Return the disk space that new tasks must leave free."""
    return max(min_free_bytes, MIN_RESERVE_SEGMENTS * segment_bytes)


class DiskSpace:
    """The room of all members, from this node's measurements and the others' reports."""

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
        # A follower that the others can do without stops at this room, which is 0 or less.
        self._floor = reserve_bytes(reserve * 3 // 4, segment_bytes) - reserve
        self._growth = GROWTH  # the room that a byte of the log takes
        self._readings: dict[
            str, _Reading
        ] = {}  # of all members; ``_quorum`` is the one that decides
        self._quorum = self._measured = _Reading(sys.maxsize, 0, "")
        self.measure_at_bytes = 0
        """Measure again before the next second if the log's ``appended_bytes`` reach this."""

    def note_measured(self, room_bytes: int, applied: int, task_bytes: int) -> None:
        """Record this node's room as of entry ``applied``. ``task_bytes`` is the average size of the values."""
        self._growth = GROWTH + DRAIN_BYTES // (task_bytes + MIN_INSERT_BYTES)
        self._measured = _Reading(room_bytes, self._log.appended_bytes, self._me)
        self._record(self._me, room_bytes, applied)
        # Before half of the room can be gone, even if the next tasks are much smaller.
        max_growth = GROWTH + DRAIN_BYTES // MIN_INSERT_BYTES
        step_bytes = max(room_bytes // 2 // max_growth, self._reserve // 16)
        self.measure_at_bytes = self._log.appended_bytes + step_bytes

    def on_report(self, peer: str, report: PeerStatus) -> None:
        if report.storage.disk_room_bytes is not None:
            self._record(peer, report.storage.disk_room_bytes, report.applied)

    def _record(self, id_: str, room_bytes: int, applied: int) -> None:
        """Store a reading, and find the one that decides. All rooms shrink alike until the next call."""
        log, consensus = self._log, self._engine.consensus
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
        """Return the cluster's room. A node knows only its own proposals, and assumes as many at each other member."""
        in_flight_bytes = self._growth * self._engine.pending_bytes * len(self._engine.members)
        return NodeLimit(self._room_of(self._quorum) - in_flight_bytes, self._quorum.node)

    def may_append(self, size_bytes: int) -> bool:
        """Return whether this node, as a follower, takes entries of this size.

        It stops at the floor if a majority of other voters has more room and still follows. All compare the same
        reports once the log stands still, so the voters that a write needs never stay stopped.
        """
        room_bytes = self._room_of(self._measured)
        if room_bytes - self._growth * size_bytes >= self._floor:
            return True
        enough_bytes = min(max(self._floor, room_bytes + 1), room_bytes + self._segment_bytes)
        voters, statuses = self._engine.consensus.voters, self._statuses
        others = [
            statuses.report_of(id_).storage
            for id_ in voters
            if id_ != self._me and not statuses.is_lost(id_)
        ]
        # A voter that has not reported yet counts, or a restart would use up what this node has kept free.
        better_off = [
            other
            for other in others
            if other.disk_room_bytes is None
            or (other.disk_room_bytes >= enough_bytes and not other.is_stuck)
        ]
        return len(better_off) < majority_of(len(voters))
