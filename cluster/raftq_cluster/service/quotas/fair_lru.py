"""Choose what a bounded table evicts, so that a team that fills it loses only its own entries. Pure."""

from collections.abc import Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class FairLru(Generic[K]):
    """The keys of a table, each with an owner, such as a token or a prefix, and a weight.

    Above ``max_weight`` in total, the owner with the most weight loses its least recently used key. Among equal owners,
    that is the one that was used least recently.
    """

    def __init__(self, max_weight: int) -> None:
        self._free = max_weight
        self._keys: dict[str, dict[K, int]] = {}  # by owner, with their weights; oldest first
        self._weights: dict[str, int] = {}  # by owner; oldest first

    def use(self, owner: str, key: K, weight: int = 1) -> list[K]:
        """Add a key or mark it as used. Return the keys to evict, which can include this one."""
        keys = self._keys.setdefault(owner, {})
        added = weight - keys.pop(key, 0)
        keys[key] = weight
        self._weights[owner] = self._weights.pop(owner, 0) + added
        self._free -= added
        evicted = []
        while self._free < 0:
            evicted.append(self._evict(max(self._weights, key=self._weights.__getitem__)))
        return evicted

    def _evict(self, owner: str) -> K:
        keys = self._keys[owner]
        key = next(iter(keys))
        weight = keys.pop(key)
        self._weights[owner] -= weight
        self._free += weight
        if not keys:
            del self._keys[owner], self._weights[owner]
        return key


class FairCache(Generic[K, V]):
    """Keeps values for as long as a :class:`FairLru` keeps their keys."""

    def __init__(self, max_weight: int) -> None:
        self._lru = FairLru[K](max_weight)
        self._values: dict[K, V] = {}

    def put(self, owner: str, key: K, value: V, weight: int) -> None:
        self._values[key] = value
        for evicted in self._lru.use(owner, key, weight):
            self._values.pop(evicted, None)

    def take(self, key: K) -> V | None:
        """Remove and return a value. Its weight counts until the key is put again or evicted."""
        return self._values.pop(key, None)
