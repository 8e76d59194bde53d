"""Hold millions of tasks by id without the stall of a large dict's resize.

A full dict grows by copying all its items at once. With 5.6 million items, that blocks the node for 0.5 to 1 s, long
enough to trigger a leader election (``scripts/bench resize``). ``LargeTable`` avoids this pause, but is slower than a
plain dict. So the state machine switches to it only above ``MAX_DICT_ITEMS``.

Do not depend on the order of the items in a ``LargeTable``: it differs between processes.
"""

from collections.abc import Iterator, MutableMapping
from itertools import chain
from typing import Any, Final

# A dict with more items becomes a ``LargeTable``. Resizing a dict of this size already takes 0.1 to 0.2 s.
MAX_DICT_ITEMS: Final = 1_200_000
_PARTS: Final = 256


class LargeTable(MutableMapping[str, Any]):
    """A mapping that wraps a large dict and stores new keys in small dicts, so that the large dict is never resized."""

    def __init__(self, adopted: dict[str, Any]) -> None:
        self._adopted = adopted
        self._parts: list[dict[str, Any]] = [{} for _ in range(_PARTS)]
        self._size = len(adopted)

    def _part_of(self, key: Any) -> dict[str, Any]:
        return self._adopted if key in self._adopted else self._parts[hash(key) % _PARTS]

    def __len__(self) -> int:
        return self._size

    def __iter__(self) -> Iterator[str]:
        return chain(self._adopted, *self._parts)

    def __contains__(self, key: object) -> bool:
        return key in self._part_of(key)

    def __getitem__(self, key: str) -> Any:
        return self._part_of(key)[key]

    def get(self, key: str, default: Any = None) -> Any:
        return self._part_of(key).get(key, default)

    def __setitem__(self, key: str, item: Any) -> None:
        part = self._part_of(key)
        self._size += key not in part
        part[key] = item

    def __delitem__(self, key: str) -> None:
        del self._part_of(key)[key]
        self._size -= 1

    def popitem(self) -> tuple[str, Any]:
        """Remove any item. The inherited method would take quadratic time to empty the table."""
        item = next(filter(None, self._parts), self._adopted).popitem()
        self._size -= 1
        return item


def fitting_table(table: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Convert a very large dict to a ``LargeTable``, and a small ``LargeTable`` to a dict.

    Any other table is returned unchanged.
    """
    if isinstance(table, dict):
        return LargeTable(table) if len(table) > MAX_DICT_ITEMS else table
    return table if len(table) > MAX_DICT_ITEMS // 1_000 else dict(table)
