"""Load log entries that were evicted from memory, by reading the log's segment files in a thread.

The engine and replication ask ``MemoryLog`` for entries, and do not wait for entries that are only on disk. This module
loads those entries, and wakes the engine when they are back in memory.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.lasting_failure import LastingFailure
from raftq_cluster.backends.raft.storage.errors import StorageError, StorageFullError
from raftq_cluster.backends.raft.storage.runners import InThread
from raftq_cluster.backends.raft.storage.wal import WriteAheadLog
from raftq_cluster.background import start_task

RETRY_S: Final = 0.1  # retry delay when the process has run out of file descriptors


class LogReader:
    """Handles the cache misses of ``wal.memory``, one at a time. Calls ``fail`` if an entry cannot be read."""

    def __init__(
        self,
        wal: WriteAheadLog,
        in_thread: InThread,
        wake: Callable[[], None],
        fail: Callable[[str], None],
    ) -> None:
        self.failure = LastingFailure("reading the log is delayed")
        self._wal = wal
        self._in_thread = in_thread
        self._wake = wake
        self._fail = fail
        self._wanted: dict[int, None] = {}  # log indexes, in the order of the requests
        self._task: asyncio.Task[None] | None = None
        wal.memory.on_miss = self._request

    def _request(self, index: int) -> None:
        self._wanted[index] = None
        if self._task is None:
            self._task = start_task(self._work(), name="raft log reader")

    async def close(self) -> None:
        """Wait for the running read. The engine must have stopped."""
        self._wanted.clear()
        if self._task is not None:
            await asyncio.wait([self._task])

    async def _work(self) -> None:
        try:
            while self._wanted:
                index = next(iter(self._wanted))
                await self._read_from(index)
                self._wanted.pop(index, None)
                self._wake()
        finally:
            self._task = None

    async def _read_from(self, index: int) -> None:
        wal = self._wal
        run = wal.memory.paged_run(index)
        if not run:
            return
        try:
            bodies = await self._in_thread(lambda: wal.read_paged(run))
        except StorageFullError as error:
            self.failure.note(error)
            await asyncio.sleep(RETRY_S)
        except StorageError as error:
            # Stop the node only if the log still has the entry. During the read, a snapshot may have made the entry
            # obsolete and its segment may have been deleted.
            if wal.memory.paged_run(index)[:1] == run[:1]:
                self._fail(str(error))
        else:
            self.failure.clear()
            wal.page_in(run, bodies)
