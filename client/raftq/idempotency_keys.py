"""Tell the cluster which idempotency keys it can delete, in batches and in the background.

The cluster stores the answer of each call under the call's idempotency key for some minutes, and has room for a
million keys. A client that makes thousands of calls a second, or calls with a thousand tasks each, would fill that.
The client reports only keys of calls whose first attempt was answered. After a retry, another copy of the request may
still arrive, and would be done a second time if its key were gone.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from raftq.errors import RaftqError

# Send a batch when this many keys are collected. Smaller numbers of keys can simply expire.
BATCH_KEYS: Final = 500
# Also send a batch when the stored answers have this many tasks or docs, a few hundred kilobytes at each node.
BATCH_ROWS: Final = 10_000
# The most keys to buffer while a batch is in flight. Further keys are not reported, and expire.
KEYS_MAX: Final = 100_000


class AnsweredKeys:
    """Collects keys of answered calls and hands them in batches to ``forget``. If ``forget`` fails, the keys expire.

    Any thread can call ``add`` and ``needs_flush``. The other methods need the client's event loop.
    """

    def __init__(self, forget: Callable[[list[str]], Awaitable[object]]) -> None:
        self._forget = forget
        self._keys: list[str] = []
        self._rows = 0  # tasks and docs in the answers that were added since the last batch
        self._flushing: asyncio.Task[None] | None = None

    def add(self, key: str, rows: int = 1) -> None:
        """Record the key of an answered call. ``rows`` is the number of tasks or docs in the answer."""
        if len(self._keys) < KEYS_MAX:
            self._keys.append(key)
            self._rows += rows

    def needs_flush(self) -> bool:
        """Return whether a batch is due and none is in flight, so that :meth:`flush` should be called."""
        return self._is_due() and self._flushing is None

    def flush(self) -> None:
        """Start sending the due batches in a background task of the running event loop. Idempotent."""
        self._flushing = self._flushing or asyncio.create_task(self._flush())

    async def close(self) -> None:
        """Cancel the background task. Idempotent."""
        if self._flushing is not None:
            self._flushing.cancel()
            await asyncio.wait({self._flushing})

    def _is_due(self) -> bool:
        return len(self._keys) >= BATCH_KEYS or self._rows >= BATCH_ROWS

    async def _flush(self) -> None:
        try:
            while self._is_due():
                batch = self._keys[:BATCH_KEYS]
                del self._keys[:BATCH_KEYS]  # in place, because other threads append to this list
                self._rows = 0  # an estimate: the rows of the remaining keys are not counted
                await self._forget(batch)
        except RaftqError:
            pass  # the keys will expire
        finally:
            self._flushing = None
