"""Buffer the history events of applied log entries until they are written. Pure.

Applying an entry never waits for the history. If the buffer is full, its oldest entries are dropped. Each entry knows
the span of the log that it stands for, so the store sees a gap wherever spans do not meet.

Large values must neither fill the buffer nor be loaded from disk without a limit. So while the buffer is half
full, each prefix can add only a few of them between two writes. Its other large events lose their contents.
"""

from collections import Counter, deque
from collections.abc import Awaitable, Sequence
from typing import Final

from raftq.wire.names import prefix_of
from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import job_header_of, optional_bytes, with_fields
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.structs import Frozen
from raftq_cluster.core.tables.history import HistoryEvent
from raftq_cluster.history.coverage import Span
from raftq_cluster.history.rows import Row, last_position, rows_of

MAX_BUFFER_BYTES: Final = 64 * 2**20
BATCH_BYTES: Final = 16 * 2**20  # of the entries that make a write due
# A write takes more than that, so that the entries of the moment before it need no transaction of their own.
_MAX_TAKEN_BYTES: Final = 20 * 2**20
MAX_BURST_BYTES: Final = 2 * 2**20  # that a prefix can add to a half-full buffer
OMITTED: Final = Stored(0)  # stands for a value that the buffer had no capacity for
_OMITTED_RESULT: Final = b'{"omitted":"the node could not write the history fast enough"}'
_OMITTED_LOG: Final = b"(lines dropped: the node could not write the history fast enough)"
_EVENT_BYTES: Final = 700  # the memory of an event without its values
# An event up to this size keeps its contents, because omitting them would save little.
_SMALL_BYTES: Final = 4_096


class Entry(Frozen, frozen=True):
    """The events of the log entry ``log_index``. ``span`` includes the entries without events before it.

    If some of their values are on disk, ``loading`` gives the events with all values in memory.
    """

    span: Span
    log_index: int
    events: Sequence[HistoryEvent]
    size_bytes: int
    loading: Awaitable[Sequence[HistoryEvent]] | None
    converted: list[Row] | None = None

    def rows(self) -> list[Row]:
        """Return the rows for the events, unless they have been ``converted`` in advance."""
        return self.converted or rows_of(self.log_index, self.span.until, self.events)


class Recorder:
    """The entries that have been applied but not yet written, in the order of the log."""

    def __init__(self) -> None:
        self.size_bytes = 0
        self._entries: deque[Entry] = deque()
        self._bursts: Counter[str] = Counter()  # bytes by prefix, since the last ``take``
        self._index = 0  # the last entry that was added or skipped
        self._now_ms = 0
        self._is_rewound = False  # since the last ``take``

    def __len__(self) -> int:
        return len(self._entries)

    def has_events(self) -> bool:
        """Return whether a record or an attempt waits to be written."""
        return any(entry.events for entry in self._entries)

    def restart(self, index: int, now_ms: int) -> None:
        """Skip to a log entry, as after loading a snapshot."""
        if index < self._index:  # a database has lost the end of the log
            self._entries.clear()
            self.size_bytes, self._is_rewound = 0, True
        self._index, self._now_ms = index, now_ms
        # An empty span shows the store its gap, even if no further entry comes.
        position = last_position(index)
        self._entries.append(Entry(Span(position, position, now_ms, now_ms), index, (), 0, None))

    def within_quotas(self, events: Sequence[HistoryEvent]) -> list[HistoryEvent]:
        """Return the events to :meth:`add`, without the contents that exceed the quota of their prefix."""
        size_bytes, result = self.size_bytes, []
        for event in events:
            event_bytes, fits = _size_of(event), True
            if event_bytes > _SMALL_BYTES and size_bytes + event_bytes > MAX_BUFFER_BYTES // 2:
                prefix = prefix_of(event.before.queue)
                burst_bytes = self._bursts[prefix] + event_bytes
                if fits := burst_bytes <= MAX_BURST_BYTES and size_bytes < MAX_BUFFER_BYTES:
                    self._bursts[prefix] = burst_bytes
            result.append(event if fits else _without_contents(event))
            size_bytes += event_bytes if fits else _EVENT_BYTES
        return result

    def add(
        self,
        index: int,
        now_ms: int,
        events: Sequence[HistoryEvent] = (),
        loading: Awaitable[Sequence[HistoryEvent]] | None = None,
    ) -> None:
        """Add the events of an entry. All earlier events must have been added. An old index is ignored."""
        if index <= self._index:
            return
        span = Span(last_position(self._index), last_position(index), self._now_ms, now_ms)
        self._index, self._now_ms = index, now_ms
        size_bytes = _EVENT_BYTES + sum(map(_size_of, events))
        self._entries.append(Entry(span, index, events, size_bytes, loading))
        self.size_bytes += size_bytes
        while self.size_bytes > MAX_BUFFER_BYTES and len(self._entries) > 1:
            self.size_bytes -= self._entries.popleft().size_bytes

    def take(self) -> list[Entry]:
        """Remove and return the oldest entries, as far as their spans meet. There must be at least one."""
        self._bursts.clear()
        self._is_rewound = False
        entries = self._entries
        taken = [entries.popleft()]
        size_bytes = taken[0].size_bytes
        while (
            entries
            and size_bytes < _MAX_TAKEN_BYTES
            and entries[0].span.after == taken[-1].span.through
        ):
            taken.append(entries.popleft())
            size_bytes += taken[-1].size_bytes
        self.size_bytes -= size_bytes
        return taken

    def put_back(self, taken: Sequence[Entry]) -> None:
        """Undo :meth:`take`, because the entries could not be written. Entries of a lost log are dropped."""
        if self._is_rewound:
            return
        self._entries.extendleft(reversed(taken))
        self.size_bytes += sum(entry.size_bytes for entry in taken)


def _without_contents(event: HistoryEvent) -> HistoryEvent:
    def bare(row: TaskRow) -> TaskRow:
        optional = with_fields(row.optional, headers=b"", needs="", job_header=b"", result=b"")
        return row._replace(value=OMITTED, err=first_line(row.err), optional=optional)

    after = None if event.after is None else bare(event.after)
    return event._replace(
        before=bare(event.before),
        after=after,
        result=_OMITTED_RESULT,
        journal=None,
        status=b"",
        log=event.log and _OMITTED_LOG,
    )


def _size_of(event: HistoryEvent) -> int:
    before, after, journal = event.before, event.after, event.journal
    size_bytes = _EVENT_BYTES + len(before.value) + len(event.result) + len(event.log)
    size_bytes += len(event.status)
    if before.optional:
        size_bytes += optional_bytes(before.optional)
    if journal is not None:
        size_bytes += sum(len(chunk.value) for chunk in journal.chunks)
    return size_bytes if after is None else size_bytes + _added_bytes(before, after)


def _added_bytes(before: TaskRow, after: TaskRow) -> int:
    """Return the size of a task after an event. A large value that has not changed is in memory only once.

    Its result is that of the event.
    """
    is_shared = after.value is before.value and len(after.value) > LARGE_BYTES
    size_bytes = len(after.err) + len(job_header_of(after.optional))
    return size_bytes + (0 if is_shared else len(after.value))
