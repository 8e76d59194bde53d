"""Measure how much memory and disk a node uses and has left, and tell the parts that depend on it."""

import logging
import sys
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.engine.engine import Engine
from raftq_cluster.backends.raft.health.disk_space import DiskSpace
from raftq_cluster.backends.raft.health.disk_watch import DiskWatch
from raftq_cluster.backends.raft.health.member_status import MemberStatuses, StorageUse
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.node.files import NodeFiles
from raftq_cluster.backends.raft.snapshots.compaction import Compactor
from raftq_cluster.backends.raft.snapshots.receiver import SnapshotReceiver
from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.values.spiller import Spiller
from raftq_cluster.backends.status import NO_LIMIT, Load, NodeLimit

_log: Final = logging.getLogger(__name__)


class DiskUsers(NamedTuple):
    """The parts of a node that write to its disk, or react to a full one."""

    compactor: Compactor
    receiver: SnapshotReceiver
    spiller: Spiller
    space: DiskSpace
    watch: DiskWatch


class Capacity:
    """The result of the last measurement. The disk counts as full when less than ``reserve_bytes`` is left."""

    def __init__(
        self,
        files: NodeFiles,
        engine: Engine,
        statuses: MemberStatuses,
        users: DiskUsers,
        reserve_bytes: int,
        env: NodeEnvironment,
    ) -> None:
        self._files = files
        self._applier = files.recovered.applier
        self._engine = engine
        self._statuses = statuses
        self._users = users
        self._reserve_bytes = reserve_bytes
        self._segment_bytes = env.segment_bytes
        self._max_memory_bytes = env.max_memory_bytes
        self._others_max_memory = NO_LIMIT
        self._disk_free_bytes = sys.maxsize
        self.disk_left_bytes = sys.maxsize  # the part of the free space that new tasks may use
        self._spare_reserve_bytes = 0  # see ``Load.spare_reserve_bytes``

    def load(self) -> Load:
        """Return how much memory and disk the state takes, and how much disk is left."""
        machine = self._applier.machine
        tasks, value_bytes, keys, key_bytes = machine.usage()
        return Load(
            tasks,
            value_bytes,
            keys,
            key_bytes,
            disk_free_bytes=self.disk_left_bytes,
            stored_bytes=machine.stored_bytes,
            value_file_bytes=self._files.store.inventory.total_bytes,
            disk_room=self._users.space.room(),
            max_memory=self._others_max_memory,
            overhead_bytes=machine.overhead_bytes(),
            log_format=machine.rules,
            seq=machine.seq,
            spare_reserve_bytes=self._spare_reserve_bytes,
        )

    def report(self) -> None:
        """Measure the disk, and tell the other members at once."""
        self.measure()
        self._statuses.tick()

    def measure(self) -> None:
        """Measure the disk, and start the work that frees space if that is due. Call it at least once a second."""
        compactor, receiver, spiller, space, watch = self._users
        try:
            self._disk_free_bytes = self._files.data_dir.free_bytes()
        except StorageError as error:
            self._on_lost_directory(error)
        # If the leader's snapshot does not fit, this node's own log may be in its way. Compact it as on a full disk.
        compactor.tick(0 if receiver.is_disk_full else self._disk_free_bytes)
        self.disk_left_bytes = compactor.task_capacity_bytes(self._disk_free_bytes)
        self._spare_reserve_bytes = compactor.spare_reserve_bytes(self._segment_bytes)
        # Let the compaction of mostly unused value files take up to half of the disk reserve, because it frees more
        # space than it uses.
        spiller.tick(self.disk_left_bytes - self._reserve_bytes // 2)
        if spiller.is_disk_full or receiver.is_disk_full:
            self.disk_left_bytes = min(self.disk_left_bytes, 0)
        room_bytes = self.disk_left_bytes - self._reserve_bytes
        if room_bytes > 0:
            room_bytes += compactor.expendable_log_bytes()
        load = self.load()
        space.note_measured(room_bytes, self._applier.index, load.value_bytes // max(1, load.tasks))
        self._statuses.is_full = room_bytes < 0
        self._statuses.storage = StorageUse(
            load.memory_bytes,
            load.value_file_bytes,
            self._max_memory_bytes,
            compactor.used_bytes(),
            room_bytes,
            watch.is_stuck,
            lacks_values=self._files.lacks_values,
        )

    def _on_lost_directory(self, error: StorageError) -> None:
        """Stop the node, because its data directory is gone and new writes would not survive a restart.

        A node without peers keeps running instead, so that the operator can export its tasks.
        """
        if len(self._engine.members) > 1:
            self._engine.fail(f"the data directory is gone: {error}")
        elif self._disk_free_bytes:  # log only once: later calls see the 0 that is set below
            _log.error("the data directory is gone: save the tasks with raftq export: %s", error)
        self._disk_free_bytes = 0

    def check_other_members(self) -> None:
        """Record the other voters' lowest memory limit, and help followers with a full disk to catch up."""
        consensus = self._engine.consensus
        statuses = self._statuses
        limits = [
            NodeLimit(max_bytes, voter)
            for voter in consensus.voters
            if (max_bytes := statuses.report_of(voter).storage.max_memory_bytes) is not None
        ]
        self._others_max_memory = min(limits, default=NO_LIMIT)
        for peer in consensus.peers():
            progress = consensus.replication.of(peer)  # None unless this node is the leader
            storage = statuses.report_of(peer).storage
            if progress is not None and progress.is_up and storage.is_stuck:
                load = self.load()
                its_bytes = (storage.memory_bytes or 0) + (storage.value_file_bytes or 0)
                has_shrunk = load.memory_bytes + load.stored_bytes <= its_bytes * 3 // 4
                # This follower accepts no entries. Let it catch up from a snapshot in three cases:
                # - The leader's state is at least a quarter smaller than the follower's, and so may fit.
                # - The leader has already dropped log entries that the follower needs, so only a snapshot can help.
                # - The follower has cleared its value files, and accepts only a snapshot.
                is_behind_log = progress.next < self._files.store.wal.memory.first_index
                if has_shrunk or is_behind_log or storage.lacks_values:
                    self._users.compactor.serve_full_follower(progress.next)
