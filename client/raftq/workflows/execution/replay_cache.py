"""Cache the in-memory state (``WorkflowMachine``) of workflows while they wait.

When this worker claims such a workflow again, it replays only the new journal entries. Without the cache, every claim
would replay the whole journal, so a workflow that waits n times would replay about n²/2 calls.

The journal remains the source of truth. The cache records the last journal entry that each machine has written, and
reuses the machine only if the journal still has that entry at that position. So a refused commit, a restore or a
restart merely causes a full replay.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from raftq.wire.journal.entries import MAX_JOURNAL_BYTES
from raftq.worker.worker import Worker
from raftq.workflows.journal import Bookmark
from raftq.workflows.machine import WorkflowMachine

KEEP_S: Final = 60.0
# The size of a worker's cache. It must fit the largest journal, whose replay is the most expensive.
MAX_BYTES: Final = MAX_JOURNAL_BYTES
ASYNC_BODY_BYTES: Final = 32 * 1024
# The assumed memory use of a ``def`` workflow. Each such workflow has a thread, so this value is chosen to let at most
# 128 of them fit into ``MAX_BYTES``.
SYNC_BODY_BYTES: Final = 512 * 1024
# Measuring a workflow's memory would be too slow. So the cache assumes that the workflow keeps all its arguments and
# results in memory, and that each takes this many times the size of its JSON.
_DECODED_FACTOR: Final = 16
# The assumed memory use of the Python objects that a cached workflow keeps for each journal event.
_EVENT_BYTES: Final = 1024
# ``InMemoryApp`` caches a workflow only once it has this many events. Shorter workflows are replayed on every claim,
# which lets tests detect nondeterministic code.
REPLAYED_IN_TESTS: Final = 100

# The cache key: the task's queue, which determines the workflow function, and the task's id.
_Key = tuple[str, str]


class Cached(NamedTuple):
    """The cached state (``machine``) of a waiting workflow.

    ``bookmark`` identifies the last journal entry that the machine has seen. ``body_bytes`` and ``argument_bytes`` go
    into the estimate of its memory use.
    """

    machine: WorkflowMachine
    bookmark: Bookmark
    body_bytes: int
    argument_bytes: int
    close: Callable[[], object]

    @property
    def size_bytes(self) -> int:
        """The machine's estimated memory use.

        The estimate is capped at just over half of the cache, unless the journal itself is larger. So one large
        workflow fits beside small ones, but two large ones do not fit.
        """
        machine = self.machine
        journal_bytes = self.bookmark.size_bytes
        values_bytes = _DECODED_FACTOR * (self.argument_bytes + machine.payload_bytes)
        estimate = journal_bytes + values_bytes + _EVENT_BYTES * machine.loop.event_count
        return self.body_bytes + max(journal_bytes, min(estimate, MAX_BYTES // 2))


class ReplayCache:
    """Caches the state of waiting workflows on one worker. When it is full, the oldest item is evicted first."""

    def __init__(self) -> None:
        self._cached: dict[_Key, tuple[Cached, asyncio.TimerHandle]] = {}
        self._size_bytes = 0

    def put(self, key: _Key, cached: Cached, now_ms: int) -> bool:
        """Try to cache a workflow's state (its machine) for up to ``KEEP_S``, and return whether it was cached.

        A machine is cached if it fits into the cache and its workflow may wake within that time. The cache closes the
        machine on eviction.
        """
        machine = cached.machine
        is_idle = machine.is_deadlocked() or machine.sleeps_beyond(now_ms + KEEP_S * 1_000)
        if is_idle or cached.size_bytes > MAX_BYTES:
            return False
        self._evict(key)
        # Give the timer an empty context, because the current one would keep the claimed task in memory.
        expiry = asyncio.get_running_loop().call_later(KEEP_S, self._evict, key, context=Context())
        self._cached[key] = cached, expiry
        self._size_bytes += cached.size_bytes
        while self._size_bytes > MAX_BYTES:
            self._evict(next(iter(self._cached)))
        return True

    def take(self, key: _Key) -> Cached | None:
        """Remove and return a workflow's cached state, or None if it is not cached. The caller must close the state."""
        if key not in self._cached:
            return None
        cached, expiry = self._cached.pop(key)
        expiry.cancel()
        self._size_bytes -= cached.size_bytes
        return cached

    def clear(self) -> None:
        """Evict and close all cached workflows."""
        for key in list(self._cached):
            self._evict(key)

    def _evict(self, key: _Key) -> None:
        if cached := self.take(key):
            cached.close()


_caches: Final = WeakKeyDictionary[Worker, ReplayCache]()


def cache_of(worker: Worker) -> ReplayCache:
    """Return the cache that the workflows of a worker share. It is cleared when the worker stops."""
    if worker not in _caches:
        _caches[worker] = ReplayCache()
        worker.cleanups.callback(_caches[worker].clear)
    return _caches[worker]
