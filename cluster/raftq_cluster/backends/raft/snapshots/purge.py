"""Erase deleted data from a node's files, so that personal data is really gone.

Normal compaction can leave deleted data on disk indefinitely:

- An idle node takes no snapshot.
- The newest segment of the log is never deleted.
- A value file is kept while a quarter of it is in use.

A purge forces the steps of compaction:

1. It begins a new log segment, and takes a snapshot that covers all older segments.
2. It copies the live values out of every value file that contains a deleted value. After another snapshot, these files
   can be deleted. The copies need disk space, so this is done in batches. Each batch uses at most half of the space
   that is available for new tasks.
3. It discards the older segments, as soon as the log is no longer kept for a lagging or absent follower.

Because these are ordinary compaction steps, a crash needs no special recovery. The caller just repeats the purge.
"""

import asyncio
import sys
from bisect import bisect_right
from collections.abc import Callable
from itertools import accumulate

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
        *,
        segment_bytes: int,
    ) -> None:
        self._store = store
        self._applier = applier
        self._compactor = compactor
        self._spiller = spiller
        self._wake = wake
        self._segment_bytes = segment_bytes
        self._has_ticked = asyncio.Event()
        self._room_bytes = sys.maxsize

    def tick(self, room_bytes: int) -> None:
        """Wake a waiting purge, so that it checks its progress. Call this once a second.

        ``room_bytes`` is the free disk space, minus the space that the node keeps in reserve.
        """
        self._room_bytes = room_bytes
        self._has_ticked.set()

    async def purge(self) -> None:
        """Erase deleted data from the log, snapshots and value files. See ``Backend.purge``."""
        wal = self._store.wal
        inventory = self._store.inventory
        # Wait for enough disk space before starting a new log segment. The purge must still have room for a snapshot
        # afterwards, because the old segments can be deleted only after a snapshot. ``_room_bytes`` is negative when
        # the node is using its disk reserve. The purge may start if at most ``_segment_bytes`` of the reserve is used.
        await self._until(lambda: self._room_bytes >= -self._segment_bytes)
        try:
            segment = wal.begin_segment()
            last_index = wal.memory.last_index
            self._wake()
            # Wait until all entries in the old segments are applied. If a new leader truncates the log to before
            # ``last_index``, wait only for the entries that remain.
            await self._until(lambda: self._applier.index >= min(last_index, wal.memory.last_index))
            files = await self._free_value_files(last_index)
            await self._until(lambda: self._discard_log(segment, last_index))
        except StorageError as error:
            raise BackendError(UNAVAILABLE, str(error)) from error
        if stuck := files & inventory.in_use:
            path = self._store.values.path(min(stuck))
            detail = f"{path} was not rewritten; run raftq cluster verify to find damaged values"
            raise BackendError(UNAVAILABLE, detail)
        await self._until(lambda: not files & inventory.garbage)

    async def _free_value_files(self, last_index: int) -> set[int]:
        """Try to free the value files that contain deleted values, so that these files can be removed.

        To free the files, this method takes snapshots and moves out the values that are still in use. It returns the
        numbers of the files.
        """
        inventory = self._store.inventory
        # Wait for the value file that is being written, because it may already contain a deleted value.
        await self._spiller.finish_file()
        usage = await self._compactor.next_snapshot()
        partly_used = inventory.partly_used(usage)
        garbage = set(inventory.garbage)
        # Try to discard the old log entries now, to free disk space for rewriting the value files.
        self._compactor.discard_log(last_index)
        remaining = set(partly_used)
        while remaining := remaining & inventory.in_use:
            # Wait until the files of the previous batch are deleted. A running export can delay that.
            is_freed = partly_used.isdisjoint(inventory.garbage)
            if is_freed and (batch := self._next_batch(sorted(remaining))):
                await self._rewrite(batch)
                remaining -= batch
            else:
                await self._next_tick()
        return partly_used | garbage

    def _next_batch(self, numbers: list[int]) -> set[int]:
        """Choose the value files to rewrite next: as many from the start of ``numbers`` as fit in half the free space.

        Each batch must be followed by a snapshot, so small batches are wasteful. If half the free space is less than
        the size of the last snapshot, return an empty set, unless all the files fit.
        """
        totals = list(accumulate(map(self._store.inventory.size_of, numbers)))
        max_bytes = self._room_bytes // 2
        if max_bytes < min(totals[-1], self._compactor.last_bytes):
            return set()
        return set(numbers[: bisect_right(totals, max_bytes)])

    async def _rewrite(self, numbers: set[int]) -> None:
        inventory = self._store.inventory
        with inventory.treated_as_sparse(numbers):
            await self._until(lambda: numbers.isdisjoint(inventory.sparse))
            await self._spiller.finish_file()
        await self._compactor.next_snapshot()

    def _discard_log(self, segment: int, last_index: int) -> bool:
        """Try to discard the log entries up to ``last_index``.

        Return whether all log files with a number below ``segment`` have been deleted.
        """
        self._compactor.discard_log(last_index)
        self._wake()
        return self._store.wal.oldest_file() >= segment

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._next_tick()

    async def _next_tick(self) -> None:
        self._has_ticked.clear()
        await self._has_ticked.wait()
