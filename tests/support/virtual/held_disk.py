"""An in-memory log and vote whose syncs a test completes or fails manually.

``power_cut`` loses each write that no completed sync covers.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable
from typing import NamedTuple

from raftq_cluster.backends.raft.storage.errors import StorageError
from raftq_cluster.backends.raft.storage.memory_log import MemoryLog


class Image(NamedTuple):
    """All that is on disk once a sync is complete."""

    rows: tuple[tuple[int, bytes], ...]
    term: int
    voted_for: str | None
    writes: int


class HeldDisk:
    """Implements the engine's ``Disk``. With ``automatic``, a sync completes in the next loop iteration."""

    def __init__(self, *, automatic: bool = False) -> None:
        self.automatic = automatic
        self.syncs_begun = 0
        self.append_error: StorageError | None = None
        self.term = 0
        self.voted_for: str | None = None
        self.memory = MemoryLog()
        self._is_dirty = False
        self._writes = 0
        self._written: list[int] = []  # for each entry, the number of the write that stored it
        self._durable = Image((), 0, None, 0)  # the state that survives a power cut
        self._syncing: Image | None = None
        self._done: Callable[[Exception | None], None] | None = None

    # --- for the test -------------------------------------------------------------------------

    @property
    def is_syncing(self) -> bool:
        return self._syncing is not None

    def complete_sync(self) -> None:
        """Complete the running sync, which makes the writes before its start durable."""
        assert self._syncing is not None
        assert self._done is not None
        self._durable = self._syncing
        self._syncing = None
        self._done(None)

    def fail_sync(self, error: Exception) -> None:
        assert self._done is not None
        self._syncing = None
        self._done(error)

    def power_cut(self) -> "HeldDisk":
        """The disk as a restarted node would find it."""
        after = HeldDisk(automatic=self.automatic)
        assert self.memory.base_index == 0, "this disk stores no snapshot to restart from"
        rows, after.term, after.voted_for, _ = self._durable
        for term, command in rows:
            after.memory.append(term, command)
        after._written = [0] * len(rows)
        after._durable = Image(rows, after.term, after.voted_for, 0)
        return after

    def commands(self) -> list[bytes]:
        return [command for _, command in self._rows()]

    def _rows(self) -> tuple[tuple[int, bytes], ...]:
        return tuple(self.memory.entries(self.memory.first_index, self.memory.last_index + 1))

    # --- for the engine -----------------------------------------------------------------------

    @property
    def durable_index(self) -> int:
        return self.memory.base_index + bisect_right(self._written, self._durable.writes)

    @property
    def vote_is_durable(self) -> bool:
        return (self._durable.term, self._durable.voted_for) == (self.term, self.voted_for)

    @property
    def is_dirty(self) -> bool:
        return self._is_dirty

    def reserve(self, data_bytes: int, entries: int) -> None:
        del data_bytes, entries

    def reset_to(self, index: int, term: int) -> None:
        self.memory.reset(index, term)
        self._written.clear()
        self._note_write()

    def append(self, term: int, command: bytes) -> int:
        if self.append_error is not None:
            raise self.append_error
        self._note_write()
        self._written.append(self._writes)
        return self.memory.append(term, command)

    def truncate_from(self, index: int) -> None:
        self.memory.truncate_from(index)
        del self._written[index - self.memory.first_index :]
        self._note_write()

    def set_vote(self, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for = term, voted_for
        self._note_write()

    def _note_write(self) -> None:
        self._writes += 1
        self._is_dirty = True

    def begin_sync(self, done: Callable[[Exception | None], None]) -> None:
        assert self._syncing is None, "one sync at a time"
        self.syncs_begun += 1
        self._is_dirty = False
        self._syncing = Image(self._rows(), self.term, self.voted_for, self._writes)
        self._done = done
        if self.automatic:
            asyncio.get_running_loop().call_soon(self.complete_sync)
