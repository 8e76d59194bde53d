"""Let the prefixes take turns to load values, so that one team's reads delay another's by only a few megabytes.

Stored data belongs to its prefix, as for the storage quotas. Each prefix has one lane for queries and one for outcomes,
because a claim has leased its tasks by then. A read that waits has no value in memory.
"""

import asyncio
from collections.abc import Sequence
from contextlib import nullcontext
from typing import Final
from weakref import WeakValueDictionary

from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.backends.values.references import Reference, size_of
from raftq_cluster.backends.values.source import Loaded, ValueSource

MAX_LANE_BYTES: Final = 2 * 2**20  # no further read of a lane begins while it is loading this much
LARGE_READS: Final = 2  # at a time, of all lanes, so that memory does not grow with their number
MAX_WAIT_S: Final = 10.0  # for a turn


class _Lane:
    def __init__(self) -> None:
        self.queue = asyncio.Lock()
        self.has_shrunk = asyncio.Event()
        self.loading_bytes = 0


class Turns:
    """Reads from one source."""

    def __init__(self, source: ValueSource) -> None:
        self._source = source
        self._large_reads = asyncio.Semaphore(LARGE_READS)
        self._lanes = WeakValueDictionary[tuple[str, bool], _Lane]()

    async def read(self, references: Sequence[Reference], *, is_query: bool) -> Loaded:
        """Wait for the turn of the first value's prefix, and return the values that can be read; none after a timeout."""
        references = list(dict.fromkeys(references))
        key, size_bytes = (self._source.prefix_of(references[0][0]), is_query), size_of(references)
        lane = self._lanes.setdefault(key, _Lane())
        try:
            async with asyncio.timeout(MAX_WAIT_S), lane.queue:
                while lane.loading_bytes >= MAX_LANE_BYTES:
                    lane.has_shrunk.clear()
                    await lane.has_shrunk.wait()
        except TimeoutError:
            return {}
        lane.loading_bytes += size_bytes
        try:
            await asyncio.sleep(0)  # a read from the page cache does not yield to the event loop
            async with self._large_reads if size_bytes > LARGE_BYTES else nullcontext():
                return await self._source.read(references)
        finally:
            lane.loading_bytes -= size_bytes
            lane.has_shrunk.set()
