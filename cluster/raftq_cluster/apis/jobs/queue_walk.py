"""Read the queues under a path in the order of their names, only as far as the caller needs them.

A request on a path handles a few queues, and returns a cursor. If each request read all queues, a whole command would
take time in proportion to the square of their number.
"""

import asyncio
from collections import deque
from typing import Self

from msgspec import UnsetType

from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.core.queries import Queues
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.checks import paths
from raftq_cluster.service.protocol.long_replies import BATCH_ROWS


def at_path(path: str | UnsetType, start: str, limit: int) -> Queues:
    """Return the query for the queues at and below a path, from the name ``start`` on. Without a path, all match."""
    patterns = paths.patterns_of(path)
    prefixes = tuple([pattern[:-1] for pattern in patterns[-1:]])
    return Queues(prefixes, tuple(patterns[:-1]), limit, start)


class QueueWalk:
    """Yields the readable queues that ``query`` matches. The batches begin at its ``limit``, and double."""

    def __init__(self, client: ServiceApi, query: Queues) -> None:
        self._client = client
        self._query: Queues | None = query
        self._rows = deque[QueueStats]()
        self.index = 0
        """The log index of the latest read."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> QueueStats:
        if not self._rows and self._query is not None:
            await self._read(self._query)
        if not self._rows:
            raise StopAsyncIteration
        return self._rows.popleft()

    async def take(self, count: int) -> list[str]:
        """Return the names of the next ``count`` queues, or of all that are left."""
        names = list[str]()
        while len(names) < count and (queue := await anext(self, None)):
            names.append(queue.name)
        return names

    async def _read(self, query: Queues) -> None:
        await asyncio.sleep(0)  # a read from memory would not let other requests run
        answer = await self._client.read(query)
        self.index, rows = answer.index, answer.value
        self._rows += rows
        self._query = None
        if len(rows) == query.limit:
            limit = min(2 * query.limit, BATCH_ROWS)
            self._query = query._replace(start=rows[-1].name + "\0", limit=limit)
