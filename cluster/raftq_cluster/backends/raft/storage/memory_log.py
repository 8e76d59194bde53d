"""Keep the log in memory for the Raft wrapper, and track the segment files that hold its entries. No I/O.

Entries are ``(term, data)`` at consecutive indexes. The *base* is the index and term of the entry before the first one.
The log does not hold that entry: it is in a snapshot, or it is index 0 of term 0, before any entry.

The data of an entry can be *paged out*: it is then only in its segment, and the log holds its location.
"""

from collections.abc import Callable
from typing import Any, Final, TypeAlias

# The size limit of one disk read that loads log entries back into memory. A single larger entry is still read whole.
MAX_RUN_BYTES: Final = 1 << 20

Entry: TypeAlias = tuple[int, bytes]
"""A log entry: its Raft term and its data."""


class Paged:
    """The location of one log entry in a segment file.

    It also records two facts about the entry's data: the length (``size``) and the first byte (``kind``).
    """

    __slots__ = ("index", "kind", "offset", "segment", "size")

    def __init__(self, index: int, segment: int, offset: int, data: bytes) -> None:
        self.index = index
        self.segment = segment
        self.offset = offset
        self.size = len(data)
        self.kind = data[0]

    def __len__(self) -> int:
        return self.size


def _ignore_miss(_index: int) -> None:
    """Do nothing. This is the default for the callback ``MemoryLog.on_miss``."""


class MemoryLog:
    """The log entries after the last compacted entry. ``base_index`` is the index of that compacted entry.

    Accessing an entry outside of the log raises ``IndexError``.
    """

    __slots__ = (
        "_entries",
        "appended_bytes",
        "base_index",
        "base_term",
        "data_bytes",
        "last_index",
        "on_miss",
    )

    def __init__(self) -> None:
        self.appended_bytes = 0
        """The size of all entries that were ever appended; it never decreases."""
        self.base_index = 0
        self.base_term = 0
        self.last_index = 0
        """Index of the last entry; equal to ``base_index`` if the log is empty."""
        self.data_bytes = 0
        """Sum of the sizes of the entries' data, in memory or paged out."""
        self.on_miss: Callable[[int], None] = _ignore_miss
        """Called with the index of a paged-out entry that a reader needs."""
        self._entries: list[tuple[int, Any]] = []  # (term, data as ``bytes`` or ``Paged``)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def first_index(self) -> int:
        """Index of the first entry, or of the next entry to be appended if the log is empty."""
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        """Term of the last entry. If the log is empty, the term of the last compacted entry."""
        return self._entries[-1][0] if self._entries else self.base_term

    def holds(self, index: int, term: int) -> bool:
        """Return whether an entry in the log, or the last compacted entry, has this index and term."""
        return self.base_index <= index <= self.last_index and self.term_at(index) == term

    def term_at(self, index: int) -> int:
        """Return the term of the entry at ``index``. This also works for the last compacted entry."""
        if index == self.base_index:
            return self.base_term
        return self._entries[self._position(index)][0]

    def entry(self, index: int) -> Entry:
        """Return an entry. Raises ``LookupError`` if it is paged out."""
        entry = self._entries[self._position(index)]
        if isinstance(entry[1], Paged):
            raise LookupError(f"entry {index} is not in memory")  # noqa: TRY004 - no caller's mistake of type
        return entry

    def request(self, index: int) -> bool:
        """Return whether an entry's data is in memory. If not, call ``on_miss`` to have it read from disk."""
        if isinstance(self._entries[self._position(index)][1], Paged):
            self.on_miss(index)
            return False
        return True

    def kind_at(self, index: int) -> int:
        """Return the first byte of an entry's data, even if it is paged out."""
        data = self._entries[self._position(index)][1]
        kind: int = data.kind if isinstance(data, Paged) else data[0]
        return kind

    def entries(self, start: int, stop: int) -> list[Entry]:
        """Return the entries with ``start <= index < stop``. ``stop`` may be past the end of the log.

        The result stops before the first entry whose data is only on disk. If that is entry ``start`` itself, the
        result is empty and ``on_miss`` is called to have the entry loaded.
        """
        entries = self._slice(start, stop)
        for count, entry in enumerate(entries):
            if isinstance(entry[1], Paged):
                if not count:
                    self.on_miss(start)
                return entries[:count]
        return entries

    def sizes(self, start: int, stop: int) -> list[int]:
        """Return the size of the data of each entry with ``start <= index < stop``."""
        return [len(entry[1]) for entry in self._slice(start, stop)]

    def _slice(self, start: int, stop: int) -> list[tuple[int, Any]]:
        if start <= self.base_index:
            raise IndexError(start)
        return self._entries[start - self.first_index : max(stop - self.first_index, 0)]

    def paged_run(self, start: int) -> list[Paged]:
        """Return as many consecutive paged-out entries as one disk read can load, beginning at index ``start``.

        The result is empty unless entry ``start`` is paged out.
        """
        if not self.base_index < start <= self.last_index:
            return []
        first = self._entries[self._position(start)][1]
        if not isinstance(first, Paged):
            return []
        run = [first]
        span_bytes = first.size
        for position in range(self._position(start) + 1, len(self._entries)):
            data = self._entries[position][1]
            span_bytes += len(data)
            if span_bytes > MAX_RUN_BYTES:
                break
            if isinstance(data, Paged):
                if data.segment != first.segment:
                    break
                run.append(data)
        return run

    def page_out(self, paged: Paged) -> None:
        """Drop the data of an entry from memory, unless the entry has been compacted away."""
        if paged.index > self.base_index:
            position = self._position(paged.index)
            self._entries[position] = (self._entries[position][0], paged)

    def page_in(self, paged: Paged, data: bytes) -> bool:
        """Put a paged-out entry's data back into memory. Return False if the entry was removed or replaced since."""
        position = paged.index - self.first_index
        if not 0 <= position < len(self._entries) or self._entries[position][1] is not paged:
            return False
        self._entries[position] = (self._entries[position][0], data)
        return True

    def append(self, term: int, data: bytes | Paged) -> int:
        """Append an entry and return its index."""
        self._entries.append((term, data))
        self.data_bytes += len(data)
        self.appended_bytes += len(data)
        self.last_index += 1
        return self.last_index

    def truncate_from(self, index: int) -> None:
        """Remove the entries from ``index`` on. The caller must check that ``index > base_index``."""
        self._remove(slice(index - self.first_index, None))
        self.last_index = self.base_index + len(self._entries)

    def compact_before(self, index: int) -> None:
        """Remove the entries before ``index``, but remember the index and term of the last removed entry."""
        base_term = self.term_at(index - 1)
        self._remove(slice(0, index - self.first_index))
        self.base_index, self.base_term = index - 1, base_term

    def reset(self, index: int, term: int) -> None:
        """Remove all entries. The next entry that is appended will follow the entry ``(index, term)``."""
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
    """A segment file of the log. It can be deleted once the entries up to ``top_index`` are compacted."""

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

    def append(self, term: int, data: bytes | Paged) -> int:
        """Append an entry and return its index."""
        index = self.segments[-1].top_index = self.log.append(term, data)
        return index

    def end_at(self, index: int, term: int) -> None:
        """Truncate the log so that it ends with entry ``(index, term)``.

        If that entry is already compacted, empty the log and continue after that entry.
        """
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
