"""Find queues, namespaces and sets of docs by name, and list them in sorted order, starting at any name."""

from collections.abc import Iterator, Sequence
from heapq import merge
from itertools import chain, takewhile
from typing import TypeVar

from raftq_cluster.core.tables.containers.sorted_list import SortedList

T = TypeVar("T")


class ByName(dict[str, T]):
    """A dict that also keeps its keys sorted, which costs about a microsecond per insertion or deletion.

    Assign only to new keys, because an existing key would be indexed twice. Only ``[]=`` and ``del`` update the
    index. Use other mutating methods, such as ``pop`` or ``clear``, only on a dict that is being discarded.
    """

    __slots__ = ("_names",)

    def __init__(self) -> None:
        super().__init__()
        self._names: SortedList[str] = SortedList(str)

    def __setitem__(self, name: str, item: T) -> None:
        self._names.add(name)
        super().__setitem__(name, item)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        self._names.remove(name)

    def since(self, name: str) -> Iterator[str]:
        """Iterate in order over the names from ``name`` on. Do not add or remove names during the iteration."""
        return self._names.since(name)

    def beginning_with(self, prefix: str, since: str = "") -> Iterator[str]:
        """Iterate in order over the names that start with ``prefix``, skipping those that sort before ``since``."""
        return takewhile(lambda name: name.startswith(prefix), self.since(max(prefix, since)))

    def matching(
        self, prefixes: Sequence[str], names: Sequence[str], since: str = ""
    ) -> Iterator[str]:
        """Iterate in order over the names from ``since`` on that match ``prefixes`` or ``names``, if any are given."""
        if not prefixes and not names:
            return self.since(since)
        # Drop each prefix that begins with another of the prefixes, so that no name is listed twice.
        shortest: list[str] = []
        for prefix in sorted(prefixes):
            if not shortest or not prefix.startswith(shortest[-1]):
                shortest.append(prefix)
        others = {name for name in names if name in self and not name.startswith(tuple(shortest))}
        below = chain.from_iterable(self.beginning_with(prefix, since) for prefix in shortest)
        return merge(sorted(name for name in others if name >= since), below)
