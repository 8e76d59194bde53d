"""Check this node's disk once a second, and transfer leadership if the disk is full or stalled.

Raft does not notice a stalled disk, because heartbeats never touch the disk: the leader looks healthy to the other
nodes although it commits nothing.

A transfer helps only if other disks are faster. If all disks are slow, for example on throttled shared storage, it
would turn slow writes into an outage. So the members report how long their syncs take, and a node acts only if its disk
is an outlier: much slower than those of a majority. If the majority is slow, the node extends its timeouts instead.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.consensus.leader_transfer import MAX_TRANSFEREE_LAG
from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.health.member_status import MemberStatuses, SyncTimes
from raftq_cluster.backends.raft.storage.store import DurableLog

# The disks count as slow if it takes at least this long for a majority of the voters to finish a sync. A sync normally
# takes milliseconds, and about 50 ms on a busy hard disk.
SLOW_SYNC_S: Final = 0.25
# A disk is stalled if a sync takes longer than this many seconds, and the disk is also much slower than the other
# voters' disks (see ``OUTLIER_FACTOR``).
SYNC_STALL_S: Final = 0.5
# A disk is an outlier if its sync takes this many times as long as the syncs of a majority of the voters. The factor
# must exceed three: a sync covers one to three files, so even equally fast disks can differ that much.
OUTLIER_FACTOR: Final = 4
# On slow disks, timeouts are extended by this multiple of the majority's sync time. A write may have to wait for two
# log entries: the previous entry and its own. Each entry can take two syncs: one that is already running, and one that
# saves the entry.
ALLOWANCE_SYNCS: Final = 4
# The most by which timeouts are extended, so that a node still responds within the client's default timeout of 30 s.
MAX_ALLOWANCE_S: Final = 20
_log: Final = logging.getLogger(__name__)


class DiskWatch:
    """Watches the disk and records its state in ``statuses``.

    ``is_eligible(voter)`` is false if that voter's clock is off or its disk is full.
    """

    def __init__(
        self,
        disk: DurableLog,
        engine: Engine,
        statuses: MemberStatuses,
        is_eligible: Callable[[str], bool],
    ) -> None:
        self._disk = disk
        self._engine = engine
        self._statuses = statuses
        self._is_eligible = is_eligible
        self.is_stuck = False  # true while a full disk or cleared value files stop this follower
        # How long a majority of the voters needs for a sync, if that counts as slow; otherwise 0.
        self.slow_sync_ms = 0
        disk.on_synced = self._on_synced

    def _on_synced(self) -> None:
        """If this disk has suddenly slowed down, tell the peers before acknowledging the synced entries.

        The leader's disk may have slowed down at the same moment. Without this report, the leader would still consider
        this node fast, and make it the new leader.
        """
        last_s = self._disk.last_sync_s
        if last_s * OUTLIER_FACTOR <= SYNC_STALL_S:
            # This disk is still much faster than a stalled disk, so a transfer of leadership to this node would do no
            # harm. The peers need no early report.
            return
        reported_s = self._statuses.sync_times.last_ms / 1_000
        if last_s > 2 * reported_s:
            self._record_sync_times()
            self._statuses.tick()

    def _record_sync_times(self) -> None:
        last_s = self._disk.last_sync_s
        running_s = self._disk.sync_s()
        self._statuses.sync_times = SyncTimes(int(last_s * 1_000), int(running_s * 1_000))

    def tick(self, *, lacks_snapshot: bool, is_started: bool) -> None:
        """Check the disk and act on its state.

        ``lacks_snapshot``: this node needs a snapshot for which it has no space.
        """
        self._record_sync_times()
        # Extend the request timeouts according to how long completed syncs took. Ignore syncs that are still running:
        # otherwise the timeouts would keep growing while all disks hang.
        majority_s = self._statuses.majority_sync_s(with_running=False)
        self._engine.disk_allowance_s = min(int(ALLOWANCE_SYNCS * majority_s), MAX_ALLOWANCE_S)
        sync_s = self._disk.sync_s()
        self._report_slow_disks(majority_s)
        self._report_stall(sync_s, majority_s)
        is_long = sync_s > SYNC_STALL_S
        is_outlier = sync_s > OUTLIER_FACTOR * self._statuses.majority_sync_s(with_running=True)
        lacks_space = lacks_snapshot or self._engine.consensus.lacks_disk_space
        self.is_stuck = is_started and self._is_follower() and lacks_space
        # Transfer leadership after just one bad measurement. A false alarm costs little, because the new leader has a
        # fast disk.
        if self._statuses.is_full or (is_long and is_outlier):
            self._transfer_leadership(is_stalled=is_long)

    def _report_slow_disks(self, majority_s: float) -> None:
        was_slow = self.slow_sync_ms > 0
        # Once the disks count as slow, halve the threshold, so that the warning does not flap.
        is_slow = majority_s >= (SLOW_SYNC_S / 2 if was_slow else SLOW_SYNC_S)
        self.slow_sync_ms = int(majority_s * 1_000) if is_slow else 0
        if is_slow and not was_slow:
            _log.warning(
                "writes are slow because the disks are slow: a sync takes %d ms", self.slow_sync_ms
            )
        elif was_slow and not is_slow:
            _log.info("the disks are no longer slow")

    def _report_stall(self, sync_s: float, majority_s: float) -> None:
        is_stalled = sync_s > max(SYNC_STALL_S, OUTLIER_FACTOR * majority_s)
        if is_stalled and not self._statuses.disk_stalled:
            _log.error("the disk of this node is stalled: a sync has run for %.1f s", sync_s)
        elif self._statuses.disk_stalled and not is_stalled:
            _log.warning("the disk of this node is no longer stalled")
        self._statuses.disk_stalled = is_stalled

    def _is_follower(self) -> bool:
        consensus = self._engine.consensus
        return consensus.leader not in {"", consensus.me}

    def _transfer_leadership(self, *, is_stalled: bool) -> None:
        """Transfer leadership, if this node is the leader and another voter is eligible."""
        # After a stall, require a new leader that has synced the whole log, which proves that its disk works. If all
        # disks have stalled, as on shared storage, a transfer would not help.
        max_lag = 0 if is_stalled else MAX_TRANSFEREE_LAG
        if transferee := self._engine.transfer.begin_to_best(self._is_eligible, max_lag):
            problem = "is stalled" if is_stalled else "is full"
            _log.warning(
                "the disk of this leader %s: transferring leadership to %s", problem, transferee
            )
