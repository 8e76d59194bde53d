"""A table of bounded size that evicts its least recently used entries. Pure."""

from collections.abc import Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Lru(Generic[K, V]):
    """A cache that evicts the least recently used entries.

    Each entry has a weight, and the total is at most ``max_weight``. Only :meth:`put` marks an entry as recently used.
    """

    def __init__(self, max_weight: int) -> None:
        self.entries: dict[K, V] = {}  # least recently used first; callers only read it
        self._weights: dict[K, int] = {}
        self._free = max_weight

    def put(self, key: K, value: V, weight: int = 1) -> dict[K, V]:
        """Add or replace an entry. Return the evicted entries, which can include this one."""
        self.pop(key)
        self.entries[key] = value
        self._weights[key] = weight
        self._free -= weight
        evicted = {}
        while self._free < 0:
            oldest = next(iter(self.entries))
            evicted[oldest] = self.entries[oldest]
            self.pop(oldest)
        return evicted

    def pop(self, key: K) -> V | None:
        """Remove an entry and return its value, or None if there is none."""
        self._free += self._weights.pop(key, 0)
        return self.entries.pop(key, None)
