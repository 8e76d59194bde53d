"""Tell publishers how long a transient queue keeps its messages, even after its consumer has gone.

The default exchange needs no binding, so a publisher cannot tell that such a queue no longer exists. A late reply would
stay forever. So the consumer stores the queue's ``expires`` in a doc, and publishers give it to each task.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from kombu.utils.functional import LRUCache

from raftq.adapters.celery.expiring_docs import ExpiringDocs
from raftq.adapters.celery.layout import Location
from raftq.adapters.celery.names import doc_id
from raftq.client.async_client import AsyncClient
from raftq.errors import PermissionDenied
from raftq.wire.names import MAX_LEASE_MS

ARGUMENTS: Final = ("x-expires", "x-message-ttl")
CACHE_TTL_S: Final = 1.0  # for a queue that another connection has declared
MAX_CACHED: Final = 1_000


def expiry_ms_of(arguments: Mapping[str, Any]) -> int | None:
    """Return how long a queue with these arguments keeps a message that nobody reads."""
    given = [max(1, int(arguments[name])) for name in ARGUMENTS if arguments.get(name) is not None]
    return min(given, default=None)


class QueueExpiry:
    """The expiry times that one connection has declared or read. They are stored for 7 days after a declaration."""

    def __init__(self, location: Location) -> None:
        self._docs = ExpiringDocs(f"{location.bindings}/expiry", MAX_LEASE_MS)
        self._cache = LRUCache(MAX_CACHED)  # queue -> the time, and until when that is valid

    async def declare(self, client: AsyncClient, queue: str, expiry_ms: int | None) -> None:
        """Store the expiry time of a queue. None deletes that of an earlier queue with this name."""
        if self._cache.get(queue) == (expiry_ms, math.inf):
            return
        with suppress(PermissionDenied):  # producers declare queues too
            if expiry_ms is None:
                await self._docs.delete(client, doc_id(queue))
            else:
                await self._docs.write(client, doc_id(queue), lambda _old: expiry_ms)
        self._cache[queue] = expiry_ms, math.inf

    async def read(self, client: AsyncClient, queue: str) -> int | None:
        """Return the expiry time of a queue in ms, or None if it has none."""
        expiry_ms, valid_until_s = self._cache.get(queue, (None, -math.inf))
        if valid_until_s <= (now_s := client.clock.monotonic()):
            with suppress(PermissionDenied):
                expiry_ms = (await self._docs.read(client, [doc_id(queue)])).get(doc_id(queue))
            self._cache[queue] = expiry_ms, now_s + CACHE_TTL_S
        return expiry_ms if isinstance(expiry_ms, int) and expiry_ms > 0 else None
