"""Keep the most recent events in memory, encoded as bytes, up to a size limit.

A cursor is a position between two events: ``(log index, number of that entry's events before the position)``. All
nodes number events in the same way, so a reader can continue at another node.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from functools import reduce
from operator import itemgetter, or_
from typing import Final, NamedTuple, TypeAlias

from msgspec import msgpack

from raftq_cluster.core.events import Event, Raw

WINDOW_BYTES: Final = 16 * 2**20
# Estimated memory overhead of each entry, in addition to its encoded events.
ENTRY_BYTES: Final = 200
# One call of ``after`` scans a batch of the window, which takes about a millisecond. A batch is 1/BATCHES of the
# entries, but at least MIN_BATCH and at most MAX_BATCH. So if the window holds few large entries, a batch has few too.
MIN_BATCH: Final = 100
MAX_BATCH: Final = 1_000
BATCHES: Final = 32
# A full window drops 1/DROPPED_PART of its bytes at once, because each deletion has to move all remaining entries.
DROPPED_PART: Final = 16
_AFTER_ALL_EVENTS: Final = 999_999_999  # a cursor's number that no event of an entry reaches

Cursor: TypeAlias = tuple[int, int]
_kind_of = itemgetter(0)  # of an event
_cursor_of = itemgetter(0, 1)  # of an entry: the cursor after its last event
_time_of = itemgetter(2)  # of an entry
_encode = msgpack.Encoder().encode
_decode = msgpack.Decoder(list[Event]).decode


class Entry(NamedTuple):
    """The events of a log entry."""

    log_index: int
    event_count: int
    at: int  # log time
    kinds: int  # bit mask of the kinds of its events
    data: bytes

    def events(self) -> list[tuple[int, Event]]:
        """Return each event with its number, from 1. ``(log_index, number)`` is the cursor after it."""
        return list(enumerate(_decode(self.data), 1))


def mask_of(kinds: set[int] | frozenset[int]) -> int:
    """Return the bit mask for a set of event kinds."""
    return reduce(or_, [1 << kind for kind in kinds], 0)


class EventWindow:
    """The most recent events, oldest first.

    ``since`` is the cursor at the start of the window, and ``since_ms`` its log time. Earlier events are not available.
    """

    def __init__(self) -> None:
        self._max_bytes = WINDOW_BYTES
        self._bytes = 0
        # Plain tuples instead of ``Entry``, because the garbage collector stops tracking plain tuples of simple values.
        self._entries: list[tuple[int, int, int, int, bytes]] = []
        self.since: Cursor = (0, 0)
        self.since_ms = 0

    @property
    def end(self) -> Cursor:
        """The cursor after the newest event, which is ``(log_index, event_count)`` of the newest entry."""
        return self._entries[-1][:2] if self._entries else self.since

    def restart(self, index: int, now_ms: int) -> None:
        """Discard all events, and begin again after the log entry ``index``.

        The number of that entry's events is unknown, so a reader with a cursor in the entry may have missed some.
        ``since`` sorts after all these cursors, which makes ``view`` refuse them. The index 0 is that of an empty log.
        """
        self._entries, self._bytes = [], 0
        self.since, self.since_ms = (index, _AFTER_ALL_EVENTS if index else 0), now_ms

    def add(self, index: int, now_ms: int, events: Sequence[Raw]) -> None:
        """Append an entry's events, given as plain tuples. The searches rely on ascending indexes and times."""
        data = _encode(events)
        kinds = mask_of(set(map(_kind_of, events)))
        self._entries.append((index, len(events), now_ms, kinds, data))
        self._bytes += len(data) + ENTRY_BYTES
        if self._bytes > self._max_bytes:
            self._drop_oldest()

    def after(self, cursor: Cursor, kinds: int, text: bytes) -> tuple[Iterator[Entry], Cursor]:
        """Scan a limited number of entries after a cursor.

        Returns the entries that have one of ``kinds`` (a bit mask) and contain ``text``, and the cursor where the scan
        ended. This filter is coarse: ``text`` can match any bytes of an entry, and the first entry can have events
        before the cursor. So the caller must check each event.
        """
        begin = self._position_after(cursor)
        count = min(max(MIN_BATCH, len(self._entries) // BATCHES), MAX_BATCH)
        batch = self._entries[begin : begin + count]
        # entry[3] is ``Entry.kinds``, and entry[4] is ``Entry.data``.
        matching = [entry for entry in batch if entry[3] & kinds and text in entry[4]]
        scanned_to = _cursor_of(batch[-1]) if batch else cursor
        return map(Entry._make, matching), scanned_to

    def begin_at(self, at: int) -> Cursor:
        """Return the cursor before the first event at log time ``at`` or later."""
        position = bisect_left(self._entries, at, key=_time_of)
        return _cursor_of(self._entries[position - 1]) if position else self.since

    def count_after(self, cursor: Cursor) -> int:
        """Return the number of entries that have events after a cursor."""
        return len(self._entries) - self._position_after(cursor)

    def _position_after(self, cursor: Cursor) -> int:
        """Return the position in ``_entries`` of the first entry that has events after a cursor."""
        return bisect_right(self._entries, cursor, key=_cursor_of)

    def _drop_oldest(self) -> None:
        count, target_bytes = 0, self._max_bytes - self._max_bytes // DROPPED_PART
        while self._bytes > target_bytes:
            _index, _event_count, _at, _kinds, data = self._entries[count]
            self._bytes -= len(data) + ENTRY_BYTES
            count += 1
        last = Entry._make(self._entries[count - 1])
        self.since, self.since_ms = (last.log_index, last.event_count), last.at
        del self._entries[:count]
