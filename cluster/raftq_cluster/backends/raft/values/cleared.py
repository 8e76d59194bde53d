"""Fetch the values of cleared value files from other members.

A follower may clear its value files to make space for a snapshot, and then catch up from a log after all. It then
counts towards a majority although it lacks values. So it visits all tasks, and loads those values into memory. The
spiller writes them to new files, and the next snapshot turns the cleared files into garbage.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftq_cluster.backends.raft.storage.value_inventory import ValueInventory
from raftq_cluster.backends.raft.values.reader import Fetch
from raftq_cluster.backends.raft.values.spiller import Spiller
from raftq_cluster.backends.values.references import is_value_of
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.tables.offered_values import Holder
from raftq_cluster.core.transitions import stored_values

_log: Final = logging.getLogger(__name__)

# A batch ends after this many tasks, or once its values have this many bytes.
BATCH_TASKS: Final = 200
BATCH_BYTES: Final = 1 << 20
PAUSE_S: Final = 10.0  # between two passes over all tasks
WARNING: Final = 'this node has empty value files, and lacks their values; see "A value is damaged" in docs/recovery.md'


class ClearedValues:
    """Makes passes over the tasks of the current state, which ``machine`` returns, while cleared files exist."""

    def __init__(
        self,
        inventory: ValueInventory,
        machine: Callable[[], Machine],
        spiller: Spiller,
        fetch: Fetch,
    ) -> None:
        self._inventory = inventory
        self._machine = machine
        self._spiller = spiller
        self._fetch = fetch
        self._room_bytes = 0
        self._task: asyncio.Task[None] | None = None
        self._next_pass_s = float("-inf")
        self._unvisited: list[str] = []  # the ids of the tasks that remain for the current pass
        self._missed = 0  # the number of values that the current pass could not fetch

    def warnings(self) -> tuple[str, ...]:
        return (WARNING,) if self._inventory.cleared else ()

    def tick(self, room_bytes: int) -> None:
        """Begin or continue a pass, if one is due. ``room_bytes`` is the disk space that the values may take."""
        self._room_bytes = room_bytes
        if self._task is None and self._is_due():
            self._task = asyncio.create_task(self._work(), name="raft cleared values")

    async def close(self) -> None:
        """Stop fetching. The next start begins a new pass."""
        self._room_bytes = 0
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _is_due(self) -> bool:
        has_work = bool(self._unvisited or self._inventory.cleared)
        return has_work and self._room_bytes > 0 and _now_s() >= self._next_pass_s

    async def _work(self) -> None:
        try:
            while self._is_due():
                await self._fetch_batch()
                # Let the spiller begin, and wait for it, so that values are fetched no faster than they are written.
                self._spiller.consider()
                await asyncio.sleep(0)
                await self._spiller.finish_file()
        finally:
            self._task = None

    async def _fetch_batch(self) -> None:
        if not self._unvisited:
            self._unvisited = list(self._machine().tasks)
            self._missed = 0
        wanted = self._next_batch()
        fetched = await self._fetch([(holder.id, stored) for holder, stored in wanted])
        for holder, stored in wanted:
            value = fetched.get(stored)
            if value is not None and is_value_of(stored, value):
                stored_values.swap_value(self._machine(), holder, stored, value)
                self._room_bytes -= len(value)
            else:
                self._missed += 1
        if not self._unvisited:
            self._end_pass()

    def _next_batch(self) -> list[tuple[Holder, Stored]]:
        wanted: list[tuple[Holder, Stored]] = []
        size_bytes = 0
        for _ in range(min(BATCH_TASKS, len(self._unvisited))):
            for holder in stored_values.holders_of_task(self._machine(), self._unvisited.pop()):
                stored = holder.value
                if isinstance(stored, Stored) and stored.file in self._inventory.cleared:
                    wanted.append((holder, stored))
                    size_bytes += len(stored)
            if size_bytes >= BATCH_BYTES:
                break
        return wanted

    def _end_pass(self) -> None:
        self._next_pass_s = _now_s() + PAUSE_S
        if self._missed:
            _log.warning("%d values of cleared files could not be fetched yet", self._missed)
        elif self._inventory.cleared:
            _log.info("the values of the cleared files were fetched from other nodes")
            self._inventory.is_cleared_unused = True


def _now_s() -> float:
    return asyncio.get_running_loop().time()
