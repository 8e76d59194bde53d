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
from typing import Final

from raftq_cluster.backends.api import NO_LIMIT, NodeLimit
from raftq_cluster.backends.raft.consensus.configuration import majority_of
from raftq_cluster.backends.raft.engine import Engine
from raftq_cluster.backends.raft.member_status import MemberStatuses, PeerStatus
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog

# A byte of the log takes up to this much disk space: itself, and a copy in a value file or in the next snapshot.
GROWTH: Final = 2
# The reserve has at least this many log segments: one for the log, one for a snapshot, and one that is in use.
MIN_RESERVE_SEGMENTS: Final = 3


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
        # Each member's room, plus ``_spent_bytes`` as of its report. All rooms shrink alike, so their order stays.
        self._budgets: dict[str, int] = {}
        self._own_budget = (
            sys.maxsize
        )  # exactly as reported, without the entries that were not applied
        self._quorum = NO_LIMIT  # the budget that decides
        self.measure_at_bytes = 0
        """Measure again before the next second if the log's ``appended_bytes`` reach this."""

    def note_measured(self, room_bytes: int, applied: int) -> None:
        """Record this node's room as of entry ``applied``."""
        self._record(self._me, room_bytes, applied)
        self._own_budget = room_bytes + self._spent_bytes()
        step_bytes = max(room_bytes // 2, self._reserve // 8) // GROWTH
        self.measure_at_bytes = self._log.appended_bytes + step_bytes

    def on_report(self, peer: str, report: PeerStatus) -> None:
        if report.storage.disk_room_bytes is not None:
            self._record(peer, report.storage.disk_room_bytes, report.applied)

    def _record(self, id_: str, room_bytes: int, applied: int) -> None:
        log, consensus = self._log, self._engine.consensus
        unapplied_bytes = sum(log.sizes(max(applied + 1, log.first_index), log.last_index + 1))
        self._budgets[id_] = room_bytes + self._spent_bytes() - GROWTH * unapplied_bytes
        rooms = sorted(self._voter_budgets(), reverse=True)
        needed = rooms[: majority_of(len(consensus.voters))]
        needed += [room for room in rooms if room.node == consensus.leader]
        self._quorum = min(needed, default=NO_LIMIT)

    def _voter_budgets(self) -> list[NodeLimit]:
        """Return the budgets of the reachable voters that have reported one."""
        return [
            NodeLimit(self._budgets[id_], id_)
            for id_ in self._engine.consensus.voters
            if id_ in self._budgets and (id_ == self._me or not self._statuses.is_lost(id_))
        ]

    def _spent_bytes(self) -> int:
        return GROWTH * self._log.appended_bytes

    def room(self) -> NodeLimit:
        """Return the cluster's room. A node knows only its own proposals, and assumes as many at each other member."""
        budget_bytes, node = self._quorum
        in_flight_bytes = GROWTH * self._engine.pending_bytes * len(self._engine.members)
        return NodeLimit(budget_bytes - self._spent_bytes() - in_flight_bytes, node)

    def may_append(self, size_bytes: int) -> bool:
        """Return whether this node, as a follower, takes entries of this size.

        It stops below the floor if a majority of other voters is better off. All compare the same reports once the log
        stands still, so the majority with the most room never stays stopped.
        """
        room_bytes = self._own_budget - self._spent_bytes()
        if room_bytes - GROWTH * size_bytes >= self._floor:
            return True
        # Strictly more than this node has, so that two nodes cannot rely on each other.
        enough_bytes = min(max(self._floor, room_bytes + 1), room_bytes + self._segment_bytes)
        voters, statuses = self._engine.consensus.voters, self._statuses
        rooms = [
            statuses.report_of(id_).storage.disk_room_bytes
            for id_ in voters
            if id_ != self._me and not statuses.is_lost(id_)
        ]
        # A voter that has not reported yet counts, or a restart would use up what this node has kept free.
        return sum(room is None or room >= enough_bytes for room in rooms) < majority_of(
            len(voters)
        )
