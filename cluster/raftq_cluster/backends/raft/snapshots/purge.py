"""Remove everything from a node's files that is no longer in its state, for the erasure of personal data.

Compaction alone sets no time limit: an idle node takes no snapshot, the newest segment of the log is never deleted, and
a value file stays while a quarter of it is in use. A purge does the same steps unconditionally:

1. It begins a new log segment, and takes a snapshot that covers all older ones.
2. It has every value file emptied that contains a deleted value. A second snapshot makes these files garbage.
3. It discards the older segments, as soon as no reachable follower needs them.

Each step is one that compaction takes too, so a crash needs no special recovery. The caller starts over.
"""

import asyncio
from collections.abc import Callable

from raftq_cluster.backends.api import UNAVAILABLE, BackendError
from raftq_cluster.backends.raft.proposals.applier import Applier
from raftq_cluster.backends.raft.snapshots.compaction import Compactor
from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.backends.raft.values.spiller import Spiller


class Purger:
    """Runs the purges of one node. ``wake`` makes the engine sync the log."""

    def __init__(
        self,
        store: Store,
        applier: Applier,
        compactor: Compactor,
        spiller: Spiller,
        wake: Callable[[], None],
    ) -> None:
        self._store = store
        self._applier = applier
        self._compactor = compactor
        self._spiller = spiller
        self._wake = wake
        self._has_ticked = asyncio.Event()

    def tick(self) -> None:
        """Let a waiting purge check its progress. Call this once a second."""
        self._has_ticked.set()

    async def purge(self) -> None:
        """See ``Backend.purge``."""
        journal, inventory = self._store.journal, self._store.inventory
        try:
            segment, last_index = journal.begin_segment(), journal.memory.last_index
            self._wake()
            # Another leader may truncate the entries that are not committed yet.
            await self._until(
                lambda: self._applier.index >= min(last_index, journal.memory.last_index)
            )
            files = await self._free_value_files()
            await self._until(lambda: self._discard_log(segment, last_index))
        except StorageError as error:
            raise BackendError(UNAVAILABLE, str(error)) from error
        if stuck := files & inventory.in_use:
            detail = f"{self._store.values.path(min(stuck))} was not rewritten; it may be damaged"
            raise BackendError(UNAVAILABLE, detail)
        await self._until(lambda: not files & inventory.garbage)

    async def _free_value_files(self) -> set[int]:
        """Take a snapshot, and try to turn the files with deleted values into garbage. Return their numbers."""
        inventory = self._store.inventory
        await self._spiller.finish_file()  # it may have a value that was deleted meanwhile
        usage = await self._compactor.next_snapshot()
        partly_used, garbage = inventory.partly_used(usage), set(inventory.garbage)
        if partly_used:
            with inventory.treated_as_sparse(partly_used):
                await self._until(lambda: partly_used.isdisjoint(inventory.sparse))
                await self._spiller.finish_file()
            await self._compactor.next_snapshot()
        return partly_used | garbage

    def _discard_log(self, segment: int, last_index: int) -> bool:
        """Try to discard the entries up to an index. Return whether the segments before ``segment`` are deleted."""
        self._compactor.discard_log(last_index)
        self._wake()
        return self._store.journal.oldest_file() >= segment

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._has_ticked.clear()
            await self._has_ticked.wait()
