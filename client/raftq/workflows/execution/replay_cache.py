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
from random import Random
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import msgspec

from raftq.wire.journal.entries import MAX_JOURNAL_BYTES, JournalEntry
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
# The memory that a character of JSON stands for once it is decoded: a dict, a list, an item with its number, and half
# of a string's header.
_DECODED_BYTES: Final = {b"{": 192, b"[": 64, b",": 40, b'"': 12}
# How many random workflows are compared for an eviction. More would keep those that never wake for longer.
_EVICTION_SAMPLES: Final = 4
# ``InMemoryApp`` caches a workflow only once it has this many events. Shorter workflows are replayed on every claim,
# which lets tests detect nondeterministic code. It also replays after each long sleep, up to this many claims.
REPLAYED_IN_TESTS: Final = 100

# The cache key: the task's queue, which determines the workflow function, and the task's id.
_Key = tuple[str, str]


def estimated_bytes(entry: JournalEntry) -> int:
    """Estimate the memory for a journal entry and its decoded values, assuming that the workflow keeps them all."""
    text = msgspec.json.encode(entry)
    # All characters of a string take as much room as its widest one. In UTF-8, an emoji begins with 0xF0.
    character_bytes = 1 if text.isascii() else 4 if b"\xf0" in text else 2
    object_bytes = sum(size * text.count(mark) for mark, size in _DECODED_BYTES.items())
    return len(text) + character_bytes * len(text) + object_bytes


class Cached(NamedTuple):
    """The cached state (``machine``) of a waiting workflow.

    ``bookmark`` identifies the last journal entry that the machine has seen. ``entries_bytes`` is the sum of
    :func:`estimated_bytes` over the machine's entries.
    """

    machine: WorkflowMachine
    bookmark: Bookmark
    body_bytes: int
    entries_bytes: int
    close: Callable[[], object]

    @property
    def size_bytes(self) -> int:
        """The machine's estimated memory use.

        The estimate is capped at just over half of the cache, unless the journal itself is larger. So one large
        workflow fits beside small ones, but two large ones do not fit.
        """
        capped_bytes = min(self.entries_bytes, MAX_BYTES // 2)
        return self.body_bytes + max(self.bookmark.size_bytes, capped_bytes)


class ReplayCache:
    """Caches the state of waiting workflows on one worker, up to ``MAX_BYTES``.

    With ``expires=False``, it sets no timers, so workers in different event loops can use it one after another.
    """

    def __init__(self, *, expires: bool = True) -> None:
        self._expires = expires
        self._cached: dict[_Key, tuple[Cached, asyncio.TimerHandle | None]] = {}  # the newest last
        self._size_bytes = 0
        self._random = Random(0)  # noqa: S311 - seeded, so that tests are repeatable

    def put(self, key: _Key, cached: Cached, until_ms: float) -> bool:
        """Try to cache a workflow's state (its machine) for up to ``KEEP_S``, and return whether it was cached.

        A machine is cached if it fits into the cache and its workflow may wake by ``until_ms``. The cache closes the
        machine on eviction.
        """
        machine = cached.machine
        is_idle = machine.is_deadlocked() or machine.sleeps_beyond(until_ms)
        if is_idle or cached.size_bytes > MAX_BYTES:
            return False
        self._evict(key)
        while self._size_bytes + cached.size_bytes > MAX_BYTES:
            self._evict(self._victim())
        # Give the timer an empty context, because the current one would keep the claimed task in memory.
        loop = asyncio.get_running_loop()
        expiry = (
            loop.call_later(KEEP_S, self._evict, key, context=Context()) if self._expires else None
        )
        self._cached[key] = cached, expiry
        self._size_bytes += cached.size_bytes
        return True

    def _victim(self) -> _Key:
        """Choose the shortest of a few random workflows, to within a factor of two, and among those the newest.

        Workflows tend to wake in turns, so the oldest is needed next. Evicting it would make every claim a replay.
        """
        keys = list(self._cached)
        positions = self._random.choices(range(len(keys)), k=_EVICTION_SAMPLES)
        newest_first = [keys[position] for position in sorted(positions, reverse=True)]
        return min(newest_first, key=lambda key: self._cached[key][0].entries_bytes.bit_length())

    def take(self, key: _Key) -> Cached | None:
        """Remove and return a workflow's cached state, or None if it is not cached. The caller must close the state."""
        if key not in self._cached:
            return None
        cached, expiry = self._cached.pop(key)
        if expiry is not None:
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


def lend(cache: ReplayCache, worker: Worker) -> None:
    """Make a worker that has not started use a cache that outlives it."""
    _caches[worker] = cache
