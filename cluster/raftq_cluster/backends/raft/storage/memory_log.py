"""Keep the log in memory for the Raft core, and track the segment files that hold its entries. No I/O.

Entries are ``(term, data)`` at consecutive indexes. The *base* is the index and term of the entry before the first one.
The log does not hold that entry: it is in a snapshot, or it is index 0 of term 0, before any entry.
"""

from typing import TypeAlias

Entry: TypeAlias = tuple[int, bytes]
"""``(term, data)``"""


class MemoryLog:
    """Consecutive entries after a base. Reading an index that is not held raises ``IndexError``."""

    __slots__ = ("_entries", "base_index", "base_term", "data_bytes", "last_index")

    def __init__(self) -> None:
        self.base_index = 0
        self.base_term = 0
        self.last_index = 0
        """Index of the last entry, or of the base if the log is empty."""
        self.data_bytes = 0
        """Sum of the sizes of the entries' data."""
        self._entries: list[Entry] = []

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def first_index(self) -> int:
        """Index of the first entry, or of the next entry to be appended if the log is empty."""
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        """Term of the last entry, or of the base if the log is empty."""
        return self._entries[-1][0] if self._entries else self.base_term

    def holds(self, index: int, term: int) -> bool:
        """Return whether the log has an entry (or its base) with this index and term."""
        return self.base_index <= index <= self.last_index and self.term_at(index) == term

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``, which may be the base."""
        if index == self.base_index:
            return self.base_term
        return self._entries[self._position(index)][0]

    def entry(self, index: int) -> Entry:
        return self._entries[self._position(index)]

    def entries(self, start: int, stop: int) -> list[Entry]:
        """Return the entries with ``start <= index < stop``. ``stop`` may be past the end of the log."""
        if start <= self.base_index:
            raise IndexError(start)
        return self._entries[start - self.first_index : max(stop - self.first_index, 0)]

    def append(self, term: int, data: bytes) -> int:
        """Append an entry and return its index."""
        self._entries.append((term, data))
        self.data_bytes += len(data)
        self.last_index += 1
        return self.last_index

    def truncate_from(self, index: int) -> None:
        """Remove the entries from ``index`` on. The caller must check that ``index`` is above the base."""
        self._remove(slice(index - self.first_index, None))
        self.last_index = self.base_index + len(self._entries)

    def compact_before(self, index: int) -> None:
        """Remove the entries before ``index``. The entry at ``index - 1`` becomes the base."""
        base_term = self.term_at(index - 1)
        self._remove(slice(0, index - self.first_index))
        self.base_index, self.base_term = index - 1, base_term

    def reset(self, index: int, term: int) -> None:
        """Remove everything; ``(index, term)`` becomes the base."""
        self._remove(slice(0, None))
        self.base_index, self.base_term = index, term
        self.last_index = index

    def _remove(self, part: slice) -> None:
        self.data_bytes -= sum(len(data) for _, data in self._entries[part])
        del self._entries[part]

    def _position(self, index: int) -> int:
        position = index - self.base_index - 1
        if not 0 <= position < len(self._entries):
            raise IndexError(index)
        return position


class SegmentInfo:
    """A segment of the log. It has no entry above ``top_index``, which tells when the segment can be deleted."""

    __slots__ = ("number", "top_index")

    def __init__(self, number: int) -> None:
        self.number = number
        self.top_index = 0


class SegmentedLog:
    """The entries in memory, and the segment files that hold them."""

    def __init__(self) -> None:
        self.log = MemoryLog()
        self.segments: list[SegmentInfo] = []

    def begin_segment(self, number: int) -> None:
        """Record that further entries are written to segment ``number``."""
        self.segments.append(SegmentInfo(number))

    def append(self, term: int, data: bytes) -> int:
        """Append an entry and return its index."""
        index = self.segments[-1].top_index = self.log.append(term, data)
        return index

    def end_at(self, index: int, term: int) -> None:
        """Truncate the log so that it ends with ``(index, term)``. If that is before the base, it becomes the base."""
        if index < self.log.base_index:
            self.log.reset(index, term)
        else:
            self.log.truncate_from(index + 1)
        self._cap_top_indexes(index)

    def reset(self, index: int, term: int) -> None:
        """Empty the log. The next entry will follow ``(index, term)``."""
        self.log.reset(index, term)
        self._cap_top_indexes(0)

    def _cap_top_indexes(self, index: int) -> None:
        for segment in self.segments:
            segment.top_index = min(segment.top_index, index)
