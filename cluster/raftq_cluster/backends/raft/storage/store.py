"""Everything that a node keeps on disk: its hard state (term and vote), its log (the WAL) and its snapshots.

``Store`` opens the three, checks that they are consistent, and makes changes of hard state and log durable. A sync
would block the event loop, so it has three steps:

    begin_sync    writes the buffered changes, and returns a plan: the files to sync
    plan.run      syncs them in another thread, while the node makes further changes
    end_sync      declares durable what ``begin_sync`` wrote, and nothing later

``DurableLog`` runs these steps for the engine.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from msgspec import Struct

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageError,
    StorageFailedError,
    StorageFullError,
)
from raftq_cluster.backends.raft.storage.files import File, Files
from raftq_cluster.backends.raft.storage.hard_state import HARD_STATE_NAME, HardStateFile
from raftq_cluster.backends.raft.storage.runners import Runner
from raftq_cluster.backends.raft.storage.segments import SEGMENT_BYTES, LogDirectory
from raftq_cluster.backends.raft.storage.snapshots import SnapshotStore
from raftq_cluster.backends.raft.storage.value_files import ValueFiles
from raftq_cluster.backends.raft.storage.value_inventory import ValueInventory
from raftq_cluster.backends.raft.storage.wal import NO_PAGING, PagingLimits, WriteAheadLog

WAL_DIRECTORY: Final = "journal"
SNAPSHOT_DIRECTORY: Final = "snapshots"
VALUE_DIRECTORY: Final = "values"


class SyncPlan(Struct, frozen=True):
    """The files and directories to sync, in order. Afterwards all writes up to ``number`` are durable."""

    number: int
    files: tuple[File, ...]  # never empty; the last is the active segment of the log
    directories: tuple[Path, ...]
    file_system: Files

    def run(self) -> None:
        """Sync the files, then the directories. Blocks, and may run in any thread."""
        for file in self.files:
            file.sync_data()
        for directory in self.directories:
            self.file_system.sync_directory(directory)


class Store:
    """A node's vote, log, snapshots and value files. Made by ``open``. Use it from one thread only.

    To track which writes are on disk, every append, truncation, reset and vote gets the next *write number*. Log
    indexes cannot serve this purpose, because a truncation during a sync can put another entry at the same index.

    The node must not act on a write until ``durable_number`` has reached that write's number. Acting means
    acknowledging an entry, sending a vote, or counting itself toward a majority.
    """

    def __init__(
        self,
        files: Files,
        hard_state: HardStateFile,
        wal: WriteAheadLog,
        snapshots: SnapshotStore,
        values: ValueFiles,
    ) -> None:
        self._files = files
        self.hard_state = hard_state
        self.wal = wal
        self.snapshots = snapshots
        self.values = values
        self.inventory = ValueInventory()
        """Which value files are in use. It is empty until the newest snapshot has been loaded."""
        self._syncs_hard_state = False  # whether the current sync includes the hard state
        self.durable_number = 0
        """Writes to the log and the vote are numbered in order. All writes up to this number are on disk."""

    @classmethod
    def open(
        cls,
        files: Files,
        directory: Path,
        identity: bytes,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        paging: PagingLimits = NO_PAGING,
    ) -> "Store":
        """Load the store in ``directory``, or create an empty one. Everything is durable on return.

        Raises:
            CorruptError: bytes that were on disk are damaged or gone; the node must not start.
            UnsupportedFormatError: a file was written by a newer version.
            StorageFullError: there is no space to create an empty store.
            StorageFailedError: the disk has failed.
        """
        for name in (WAL_DIRECTORY, SNAPSHOT_DIRECTORY, VALUE_DIRECTORY):
            files.make_directory(directory / name)
        take_write_number = count(1).__next__
        hard_state = _open_hard_state(files, directory, identity, take_write_number)
        wal = WriteAheadLog.open(
            LogDirectory(files, directory / WAL_DIRECTORY, identity),
            take_write_number,
            # Only a new node (term 0) may create a log. On any other node, a missing log means data loss.
            may_create=hard_state.term == 0,
            segment_bytes=segment_bytes,
            paging=paging,
        )
        snapshots = SnapshotStore(files, directory / SNAPSHOT_DIRECTORY, segment_bytes)
        store = cls(
            files, hard_state, wal, snapshots, ValueFiles(files, directory / VALUE_DIRECTORY)
        )
        store._reconcile(directory)
        return store

    def _reconcile(self, directory: Path) -> None:
        """Make the log continue from the newest snapshot: empty the log if it lacks the snapshot's last entry.

        A crash during the install of a leader's snapshot leaves such a log. Raises ``CorruptError`` if entries are
        missing between the snapshot and the start of the log.
        """
        wal = self.wal
        index = term = 0
        if reader := self.snapshots.latest():
            index, term = reader.info.index, reader.info.term
            reader.close()
        if wal.memory.base_index > index:
            reason = (
                f"the log starts after {wal.memory.base_index}, the newest snapshot ends at {index}"
            )
            raise CorruptError(directory, 0, reason)
        if index > wal.memory.last_index or wal.memory.term_at(index) != term:
            wal.reset_to(index, term)
            self._sync()
        self.snapshots.prune()

    @property
    def last_number(self) -> int:
        """The sequence number of the last write to the log or the vote."""
        return max(self.wal.last_number, self.hard_state.number)

    @property
    def dirty(self) -> bool:
        """Whether any change has not been synced yet."""
        durable = self.durable_number
        return self.wal.last_number > durable or self.hard_state.number > durable or self.wal.dirty

    def note_committed(self, index: int) -> None:
        """Advance the log's commit index to ``index``, provided that the current term is already on disk.

        If the commit index were stored before the term, a power cut could keep the index and lose the term. The node
        could then follow a leader of an earlier term, which may legitimately lack the committed entries (Raft, figure
        8).
        """
        if self.durable_number >= self.hard_state.number:
            self.wal.note_committed(index)

    def begin_sync(self) -> SyncPlan:
        """Write all buffered changes, and return the plan for syncing them.

        The plan syncs the hard state (term and vote) first. Only one sync may run at a time.

        Raises:
            StorageFullError: there is no space; nothing is lost, the next call tries again.
            StorageFailedError: the disk has failed.
        """
        self._syncs_hard_state = self.hard_state.number > self.durable_number
        hard_state_file = self.hard_state.begin_sync() if self._syncs_hard_state else None
        files, directories = self.wal.begin_sync()
        if hard_state_file is not None:
            files = (hard_state_file, *files)
        return SyncPlan(self.last_number, files, directories, self._files)

    def end_sync(self, plan: SyncPlan) -> None:
        """Record that ``plan`` has run. All writes that were made before its ``begin_sync`` now count as durable."""
        if self._syncs_hard_state:
            self.hard_state.end_sync()
        self.wal.end_sync(plan.number)
        self.durable_number = plan.number

    def fail(self, error: StorageFailedError) -> None:
        """Record that a sync has failed. The WAL then refuses all further changes."""
        self.wal.fail(error)

    def close(self) -> None:
        """Sync everything and close the files. No sync may be running."""
        with suppress(StorageFullError, StorageFailedError):
            # Errors can be ignored, because the node has not acknowledged any of these writes.
            self._sync()
            # Record that the log is synced up to here, so that the next start can tell damage from a torn write.
            self.wal.mark()
            self._sync()
        self.hard_state.close()
        self.wal.close()
        self.values.close()

    def _sync(self) -> None:
        if self.dirty:
            plan = self.begin_sync()
            plan.run()
            self.end_sync(plan)


class DurableLog:
    """Adapts a ``Store`` for the Raft engine: exposes its log and its vote, and runs one sync at a time.

    Implements ``engine.api.Disk``. ``runner`` runs the syncs, and ``monotonic`` is a clock in seconds.
    """

    def __init__(self, store: Store, runner: Runner, monotonic: Callable[[], float]) -> None:
        self._store = store
        self._monotonic = monotonic
        self._sync_began_s: float | None = None
        self.last_sync_s = 0.0
        """How many seconds the last completed sync took."""
        self.on_synced: Callable[[], None] = lambda: None
        """Called after each successful sync, before the engine is told."""
        self._wal = wal = store.wal
        self._runner = runner
        self.memory = wal.memory
        self.append = wal.append
        self.reserve = wal.reserve
        self.reset_to = wal.reset_to
        self.truncate_from = wal.truncate_from

    @property
    def durable_index(self) -> int:
        return self._wal.durable_index

    @property
    def term(self) -> int:
        return self._store.hard_state.term

    @property
    def voted_for(self) -> str | None:
        return self._store.hard_state.voted_for

    def set_vote(self, term: int, voted_for: str | None) -> None:
        self._store.hard_state.set(term, voted_for)

    @property
    def vote_is_durable(self) -> bool:
        return self._store.durable_number >= self._store.hard_state.number

    @property
    def is_dirty(self) -> bool:
        return self._store.dirty

    def begin_sync(self, done: Callable[[Exception | None], None]) -> None:
        self._sync_began_s = self._monotonic()
        try:
            plan = self._store.begin_sync()
        except StorageError:
            self._sync_began_s = None
            raise
        # The kernel can sync a single file in the background, which saves the switch to a thread.
        only_file = plan.files[0] if len(plan.files) == 1 and not plan.directories else None
        self._runner.submit(plan.run, partial(self._end_sync, plan, done), only_file)

    def _end_sync(
        self, plan: SyncPlan, done: Callable[[Exception | None], None], error: Exception | None
    ) -> None:
        if error is None:
            self.last_sync_s = self.sync_s()
            self._sync_began_s = None
            self._store.end_sync(plan)
            self.on_synced()
        else:
            # The error does not say which file failed, so name the active log segment.
            if not isinstance(error, StorageFailedError):
                error = StorageFailedError(plan.files[-1].path, f"syncing failed: {error!r}")
            self._store.fail(error)
        done(error)

    def sync_s(self) -> float:
        """Return how many seconds the current sync has been running, or 0 if there is none.

        A failed sync counts as running forever.
        """
        return 0.0 if self._sync_began_s is None else self._monotonic() - self._sync_began_s


def _open_hard_state(
    files: Files, directory: Path, identity: bytes, take_write_number: Callable[[], int]
) -> HardStateFile:
    """Open the hard state. Create it only if the directory has no log and no snapshots."""
    if HARD_STATE_NAME in files.names(directory):
        return HardStateFile.open(files, directory, identity, take_write_number)
    for name in (WAL_DIRECTORY, SNAPSHOT_DIRECTORY, VALUE_DIRECTORY):
        if files.names(directory / name):
            reason = f"the term and vote are gone, although the {name} directory is not empty"
            raise CorruptError(directory / HARD_STATE_NAME, 0, reason)
    return HardStateFile.create(files, directory, identity, take_write_number)
