"""An index of queues and namespaces by their *gc time*, after which their contents can be garbage collected.

The gc time is part of the name, as in ``/replies/gc=2026-01-01T00:00:00Z``. Names are grouped by gc time into buckets
of about 17 minutes, so adding or removing a name takes constant time. The order within a bucket can differ between
nodes. That is safe, because only the leader reads the index, and then logs the names that it has found.

One query must not block the node, so it examines only one window of ``MAX_SCANNED`` names. The next query examines
the next window, and after the last window a new pass begins. The windows must rotate, because a queue stays in the
index while workers hold its tasks. Such queues could fill the first window, and later names would never be reached.

The namespaces in one window can contain too many doc sets for one query. So ``handlers/store/queue_gc`` divides the doc
sets into windows too. The window of doc sets advances only once per full pass over the namespaces, like the outer
counter of a nested loop. If both windows advanced with each query, some doc sets would never be examined.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, MutableMapping
from itertools import chain, islice
from typing import Any, Final, TypeVar

from raftq.wire.names import MALFORMED

# The size of a window: how many names or doc sets one query examines (2 to 5 ms of work).
MAX_SCANNED: Final = 10_000
_SHIFT: Final = 20  # names are grouped by gc time into buckets of 2**20 ms
_Item = TypeVar("_Item")


class GcIndex:
    """The names of all queues, or of all namespaces, that have a ``gc`` parameter.

    ``malformed`` counts names whose ``gc`` is not a valid time.
    """

    __slots__ = ("_buckets", "_numbers", "malformed")

    def __init__(self) -> None:
        self._buckets: dict[int, dict[str, int]] = {}  # bucket number -> name -> gc time in ms
        self._numbers: list[int] = []  # sorted bucket numbers
        self.malformed = 0

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values())) + self.malformed

    def add(self, name: str, from_ms: int) -> None:
        """Add a name that is not in the index yet."""
        if from_ms == MALFORMED:
            self.malformed += 1
            return
        number = from_ms >> _SHIFT
        bucket = self._buckets.get(number)
        if bucket is None:
            bucket = self._buckets[number] = {}
            insort(self._numbers, number)
        bucket[name] = from_ms

    def remove(self, name: str, from_ms: int) -> None:
        """Remove a name. ``from_ms`` must be the time with which it was added."""
        if from_ms == MALFORMED:
            self.malformed -= 1
            return
        number = from_ms >> _SHIFT
        bucket = self._buckets[number]
        del bucket[name]
        if not bucket:
            del self._buckets[number]
            del self._numbers[bisect_left(self._numbers, number)]

    def due(self, now_ms: int, query_number: int) -> tuple[list[str], int]:
        """Return names of queues or namespaces that are due for garbage collection, and the number of completed passes.

        Each call examines one window of at most ``MAX_SCANNED`` names. The caller increments ``query_number`` to get
        the next window. A pass is complete when all windows have been examined.
        """
        numbers = self._numbers[: bisect_right(self._numbers, now_ms >> _SHIFT)]
        buckets = [self._buckets[number] for number in numbers]
        count = sum(map(len, buckets))
        items = chain.from_iterable(bucket.items() for bucket in buckets)
        window = rotating_slice(items, count, query_number)
        names = [name for name, from_ms in window if from_ms <= now_ms]
        passes = query_number // _window_count(count)
        return names, passes

    def buckets(self) -> list[MutableMapping[str, Any]]:
        """Return the buckets, so that the caller can free them in steps when it discards this index."""
        return [*self._buckets.values()]


def rotating_slice(items: Iterable[_Item], count: int, number: int) -> Iterator[_Item]:
    """Split ``items`` into windows of ``MAX_SCANNED`` items, and return the window with the index ``number``.

    The index wraps around after the last window. ``count`` is the total number of items. Reaching the window means
    iterating over all earlier items, but that is cheap compared with examining them.
    """
    start = (number % _window_count(count)) * MAX_SCANNED
    return islice(items, start, start + MAX_SCANNED)


def _window_count(count: int) -> int:
    return max(1, (count + MAX_SCANNED - 1) // MAX_SCANNED)
