"""Sorted collections: ``SortedList`` orders any items by a key, and ``Deadlines`` orders names by a time.

The items are kept in a list of short sorted lists (parts), so adding, removing and taking the first item take about
constant time. Unlike a heap, this leaves no stale entry behind when an item is removed. Cleaning up many stale entries
at once would stall the node.
"""

from bisect import bisect, bisect_left, insort
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final, Generic, TypeVar

# A ``SortedList`` consists of short lists, its parts. A part with more items than this is split in half.
MAX_PART: Final = 1_000
# ``SortedList._bounds`` holds the keys that separate the parts, so it is empty until the first split. Until then, all
# instances share this empty list. That saves memory, because every group of tasks can have a ``SortedList``.
_NO_BOUNDS: Final[list[Any]] = []

T = TypeVar("T")


class SortedList(Generic[T]):
    """Items, usually tasks, sorted by a key. Keys must be unique, and must not change while the item is a member."""

    __slots__ = ("_bounds", "_highest", "_key", "_parts", "size")

    def __init__(self, key: Callable[[T], Any]) -> None:
        self._key = key
        self.size = 0  # public, because hot paths read it faster than they can call ``len``
        self._parts: list[list[T]] = [[]]
        self._bounds = _NO_BOUNDS  # ``_bounds[i]`` is a lower bound for the keys of part i + 1
        self._highest: Any = None  # an upper bound for all keys

    def __len__(self) -> int:
        return self.size

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._parts)

    def add(self, item: T) -> None:
        """Add an item that is not a member yet."""
        key_of = self._key
        key = key_of(item)
        if not self.size or key > self._highest:  # fast path: most items arrive in order
            self._highest = key
            part = self._parts[-1]
            part.append(item)
        else:
            part = self._parts[bisect(self._bounds, key)]
            insort(part, item, key=key_of)
        self.size += 1
        if len(part) > MAX_PART:
            self._split(bisect(self._bounds, key))

    def add_all(self, items: list[T]) -> None:
        """Add items that are not members yet.

        If this list is empty, the items are sorted in one pass, which is faster than calling ``add`` for each.
        """
        if self.size or len(items) <= 1:
            for item in items:
                self.add(item)
            return
        items = sorted(items, key=self._key)
        self._parts = [items[first : first + MAX_PART] for first in range(0, len(items), MAX_PART)]
        self._bounds = [self._key(part[0]) for part in self._parts[1:]] or _NO_BOUNDS
        self._highest = self._key(items[-1])
        self.size = len(items)

    def _split(self, number: int) -> None:
        part = self._parts[number]
        second = part[MAX_PART // 2 :]
        del part[MAX_PART // 2 :]
        self._parts.insert(number + 1, second)
        self._bounds = self._bounds or []
        self._bounds.insert(number, self._key(second[0]))

    def remove(self, item: T) -> None:
        """Remove an item. It must be a member, because otherwise another item may be removed."""
        key = self._key(item)
        number = bisect(self._bounds, key)
        part = self._parts[number]
        self._delete(number, bisect_left(part, key, key=self._key))

    def discard(self, item: T) -> bool:
        """Remove an item if it is a member, and return whether it was."""
        key = self._key(item)
        number = bisect(self._bounds, key)
        part = self._parts[number]
        position = bisect_left(part, key, key=self._key)
        if position == len(part) or part[position] is not item:
            return False
        self._delete(number, position)
        return True

    def first(self) -> T:
        """Return the member with the lowest key. The collection must not be empty."""
        return self._parts[0][0]

    def last(self, count: int) -> list[T]:
        """Return up to ``count`` members with the highest keys, the highest first."""
        return list(islice(chain.from_iterable(map(reversed, reversed(self._parts))), count))

    def at(self, positions: Iterable[int]) -> Iterator[T]:
        """Yield the members at some positions, which must ascend and be less than ``size``."""
        number = start = 0
        for position in positions:
            while position >= start + len(self._parts[number]):
                start += len(self._parts[number])
                number += 1
            yield self._parts[number][position - start]

    def take_first(self) -> T:
        """Remove and return the member with the lowest key. The collection must not be empty."""
        part = self._parts[0]
        # This repeats the code of ``_delete`` to save a function call, because it runs for each claimed task.
        item = part.pop(0)
        self.size -= 1
        if not part and self._bounds:
            del self._parts[0], self._bounds[0]
        return item

    def count_below(self, key: Any) -> int:
        """Return how many members have keys below ``key``. The collection must not be empty."""
        if self._highest < key:
            return self.size
        number = bisect(self._bounds, key)
        earlier = sum(map(len, self._parts[:number]))
        return earlier + bisect_left(self._parts[number], key, key=self._key)

    def since(self, key: Any) -> Iterator[T]:
        """Yield the members from ``key`` on. Do not change the collection during the iteration."""
        number = bisect(self._bounds, key)
        part = self._parts[number]
        yield from islice(part, bisect_left(part, key, key=self._key), None)
        yield from chain.from_iterable(islice(self._parts, number + 1, None))

    def before(self, key: Any) -> Iterator[T]:
        """Yield the members below ``key``, the highest first. Do not change the collection during the iteration."""
        number = bisect(self._bounds, key)
        part = self._parts[number]
        end = bisect_left(part, key, key=self._key)
        yield from islice(reversed(part), len(part) - end, None)
        for earlier in range(number - 1, -1, -1):
            yield from reversed(self._parts[earlier])

    def take_below(self, key: Any, limit: int) -> list[T]:
        """Remove and return up to ``limit`` members with keys below ``key``, the lowest first.

        A call examines only the first internal sublist, so repeat the call until it returns an empty list.
        """
        part = self._parts[0]
        taken = part[: min(limit, bisect_left(part, key, key=self._key))]
        self._delete(0, 0, len(taken))
        return taken

    def _delete(self, number: int, position: int, count: int = 1) -> None:
        part = self._parts[number]
        del part[position : position + count]
        self.size -= count
        if not part and self._bounds:
            del self._parts[number]
            # Bounds separate adjacent parts, so one bound must be deleted too. Delete the bound that follows the empty
            # part. For the last part, delete the bound that precedes it.
            del self._bounds[min(number, len(self._bounds) - 1)]


class Deadlines:
    """Maps each name to a time in ms, and finds the earliest time quickly. A name can also carry an extra number."""

    __slots__ = ("_order", "_times")

    def __init__(self) -> None:
        self._times: dict[str, tuple[int, int]] = {}
        self._order = SortedList[tuple[int, str]](tuple)  # sorted ``(time, name)`` pairs

    def __len__(self) -> int:
        return len(self._times)

    def __contains__(self, name: str) -> bool:
        return name in self._times

    def items(self) -> Iterable[tuple[str, tuple[int, int]]]:
        """Return ``(name, (time, number))`` for all names."""
        return self._times.items()

    def copied_items(self) -> Iterable[tuple[str, tuple[int, int]]]:
        """Like ``items``, but from a copy. Copying the dict is faster than building a list of tuples."""
        return self._times.copy().items()

    def put(self, name: str, ms: int, number: int = 0) -> None:
        """Set the time of a name, and an extra number that ``number_of`` returns."""
        if self._times.get(name) != (ms, number):
            self.remove(name)
            self._times[name] = (ms, number)
            self._order.add((ms, name))

    def renumber(self, name: str, ms: int, number: int) -> bool:
        """Change the extra number of a name if its time is ``ms``, and return whether it is."""
        if name not in self._times or self._times[name][0] != ms:
            return False
        self._times[name] = (ms, number)
        return True

    def number_of(self, name: str) -> int:
        """Return the extra number that ``put`` has stored with a name, or 0 if the name is missing."""
        return self._times.get(name, (0, 0))[1]

    def remove(self, name: str) -> None:
        """Forget a name, if it is there."""
        if name in self._times:
            self._order.remove((self._times.pop(name)[0], name))

    def next_ms(self) -> int | None:
        """Return the earliest time."""
        return self._order.first()[0] if self._times else None

    def is_due(self, now_ms: int) -> bool:
        """Return whether the earliest time has come."""
        return bool(self._times) and self._order.first()[0] <= now_ms

    def has_passed(self, name: str, now_ms: int) -> bool:
        """Return whether ``name`` has a deadline at or before ``now_ms``."""
        return name in self._times and self._times[name][0] <= now_ms

    def first(self) -> str:
        """Return the name with the earliest time. There must be one."""
        return self._order.first()[1]

    def due(self, now_ms: int, limit: int) -> list[str]:
        """Return up to ``limit`` names that are due, the earliest first."""
        names = []
        for ms, name in islice(self._order, limit):
            if ms > now_ms:
                break
            names.append(name)
        return names

    def take_due(self, now_ms: int, limit: int) -> Iterator[str]:
        """Remove and yield up to ``limit`` names that are due, the earliest first."""
        for _ in range(limit):
            if not self.is_due(now_ms):
                return
            _, name = self._order.take_first()
            del self._times[name]
            yield name
