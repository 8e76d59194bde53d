"""Check this node's disk once a second, and transfer the leadership if the disk is full or hangs.

Raft does not notice a hanging disk, because heartbeats never touch the disk: the leader looks healthy to the other
nodes although it commits nothing.

A follower applies only entries that are on its own disk. If that disk hangs, the follower sends its clients to other
nodes; otherwise its workers would wait for tasks that it never sees.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.consensus.leader_transfer import TRANSFEREE_LAG_MAX
from raftq_cluster.backends.raft.engine import Engine
from raftq_cluster.backends.raft.member_status import MemberStatuses
from raftq_cluster.backends.raft.storage.store import DurableLog

# The disk hangs if a sync takes longer. A sync normally takes milliseconds, and about 50 ms on a busy hard disk.
SYNC_HANG_S: Final = 0.5
# A follower sends its clients away only if a sync takes longer than this.
SEND_AWAY_S: Final = 3 * SYNC_HANG_S
_log: Final = logging.getLogger(__name__)


class DiskWatch:
    """Watches the disk and records its state in ``statuses``.

    ``is_fit_to_lead(voter)`` is false if that voter's clock is off or its disk is full.
    """

    def __init__(
        self,
        disk: DurableLog,
        engine: Engine,
        statuses: MemberStatuses,
        is_fit_to_lead: Callable[[str], bool],
    ) -> None:
        self._disk = disk
        self._engine = engine
        self._statuses = statuses
        self._is_fit_to_lead = is_fit_to_lead

    def tick(self, *, is_full: bool, is_started: bool) -> None:
        """Check the disk and act on its state. A node that has not started yet has no clients to send away."""
        hangs = self._disk.sync_s() > SYNC_HANG_S
        hung_before = self._statuses.disk_hangs  # as of the previous tick
        if hangs and not hung_before:
            _log.error("the disk of this node does not finish writing")
        elif hung_before and not hangs:
            _log.warning("the disk of this node writes again")
        # Require two checks in a row, because a single slow sync may only mean that the process was paused.
        still_hangs = hung_before and self._disk.sync_s() > SEND_AWAY_S
        if is_started and still_hangs and self._is_follower():
            self._engine.on_disk_hang("the disk of this node does not finish writing")
        self._statuses.is_full, self._statuses.disk_hangs = is_full, hangs
        if is_full or hangs:  # one check is enough, because a needless transfer is cheap
            self._hand_over(hangs=hangs)

    def _is_follower(self) -> bool:
        consensus = self._engine.consensus
        return consensus.leader not in {"", consensus.me}

    def _hand_over(self, *, hangs: bool) -> None:
        """Transfer the leadership, if this node leads and another voter is fit to."""
        # If all disks hang, for example on shared storage, another leader would be no better. So the new leader must
        # have synced the whole log, including the entries on which this disk hangs.
        lag_max = 0 if hangs else TRANSFEREE_LAG_MAX
        if transferee := self._engine.transfer.hand_over(self._is_fit_to_lead, lag_max):
            problem = "does not finish writing" if hangs else "is full"
            _log.warning("the disk of this leader %s: handing over to %s", problem, transferee)
