"""The log on disk and in memory. The Raft wrapper appends to it and reads from it.

Each change is buffered and gets a *write number*, from a counter that orders all changes to the log, term and vote.
``begin_sync`` writes the buffer and returns the files to sync. The changes are durable only after ``end_sync`` has
reported that these files are synced. The WAL knows terms and log indexes, but does not interpret entries.
Source: Raft, section 5.3.

The log is stored in numbered files, the segments. Besides entries they hold MARK records, which say how far the log
is synced and committed, and which segment is its lowest one (the *floor*). ``records`` has the format.

Only the newest entries keep their data in memory. The others are paged out, and read from their segments on demand.
"""

import sys
from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageFailedError,
    StorageFullError,
)
from raftq_cluster.backends.raft.storage.files import File
from raftq_cluster.backends.raft.storage.memory_log import Paged, SegmentedLog
from raftq_cluster.backends.raft.storage.records import (
    END,
    ENTRY,
    MARK_BYTES,
    MAX_ENTRY_BYTES,
    RECORD_HEADER_BYTES,
    RESET,
    SEGMENT_HEADER_BYTES,
    Position,
    Record,
    SegmentHeader,
    parse_record,
)
from raftq_cluster.backends.raft.storage.segments import (
    SEGMENT_BYTES,
    ActiveSegment,
    LogDirectory,
    SegmentWriter,
    create_segment,
    segment_numbers,
)
from raftq_cluster.backends.raft.storage.wal_recovery import (
    FIRST_SEGMENT,
    ByteRange,
    RecoveredLog,
    recover,
)


class PagingLimits(NamedTuple):
    """How much of the log stays in memory."""

    # Entries below this size always stay in memory, because a reference to their disk location would take as much
    # memory as the data. The size must be at least 1.
    min_entry_bytes: int = 256
    # When the entries in memory exceed this size, applied entries are evicted, oldest first.
    applied_bytes: int = 2 << 20
    # When the entries in memory exceed this size, even unapplied entries are evicted, provided that they are on disk.
    unapplied_bytes: int = 16 << 20


NO_PAGING: Final = PagingLimits(min_entry_bytes=sys.maxsize)


class WriteAheadLog:
    """The log, made by ``open``. Use it from one thread only.

    Methods that change the log raise ``StorageFullError`` (nothing has changed; try again when there is space) and
    ``StorageFailedError`` (the node must stop). The first entry has index 1.
    """

    def __init__(
        self,
        directory: LogDirectory,
        contents: SegmentedLog,
        writer: SegmentWriter,
        take_write_number: Callable[[], int],
        paging: PagingLimits,
    ) -> None:
        self._directory = directory
        self._paging = paging
        # In-memory entries, in the order in which to page them out.
        self._resident: deque[Paged] = deque()
        self._resident_bytes = 0
        self._applied_index = 0
        # The in-memory log, together with a record of which segment file holds which entries.
        self._contents = contents
        self.memory = contents.log
        """The entries in memory. Other code may read them, but only the WAL changes them."""
        self._writer = writer
        # Returns the next *write number*: a sequence number that orders all changes to the log, term and vote.
        self._take_write_number = take_write_number
        self.last_number = 0
        """The write number of the last change to the log; 0 if the log is unchanged since it was opened."""
        # The numbers of the segments that are no longer needed and await deletion, ascending.
        self._obsolete_segments: list[int] = []
        # The write number of each entry after ``durable_index``, in log order. When a sync completes, ``end_sync``
        # removes the numbers that the sync has covered, and advances ``durable_index`` past their entries.
        self._unsynced_numbers: list[int] = []
        self.durable_index = self.memory.last_index
        """All entries up to this index are on disk, either in a log segment or as part of a snapshot."""

    @classmethod
    def open(
        cls,
        directory: LogDirectory,
        take_write_number: Callable[[], int],
        *,
        may_create: bool,
        segment_bytes: int = SEGMENT_BYTES,
        paging: PagingLimits = NO_PAGING,
    ) -> "WriteAheadLog":
        """Load the log in a directory, or create an empty one. Everything loaded is durable on return.

        Pass ``may_create=False`` if the node has voted before. A missing log then raises ``CorruptError``.

        Raises:
            CorruptError: bytes that were on disk are damaged or gone.
            UnsupportedFormatError: the log was written by a newer version.
            StorageFullError: there is no space to start a log.
            StorageFailedError: the disk has failed.
        """
        recovered = recover(directory, paging.min_entry_bytes)
        if recovered.end is None and not may_create:  # no ``end`` means that there is no log
            raise CorruptError(
                directory.directory, 0, "the log is gone, although the node has voted"
            )
        active = _repair(directory, recovered, segment_bytes)
        contents = recovered.contents
        if recovered.end is None:
            contents.begin_segment(FIRST_SEGMENT)
        writer = SegmentWriter(
            directory,
            active,
            lambda: (contents.log.last_index, contents.log.last_term),
            contents.begin_segment,
            floor=recovered.floor,
            commit_index=recovered.commit_index,
            segment_bytes=segment_bytes,
        )
        return cls(directory, contents, writer, take_write_number, paging)

    # --- changing ----------------------------------------------------------------------------

    def reserve(self, data_bytes: int, entries: int) -> None:
        """Reserve space for one truncation and for ``entries`` entries with ``data_bytes`` bytes in total.

        Call this before passing entries to the Raft wrapper, so that a full disk is found before the wrapper has
        changed any state. Append nothing else in between, because that would use up the reserved space.
        """
        # A truncation is logged as one more record. In the worst case, each record starts a new batch, and so is
        # preceded by a MARK (bookkeeping) record.
        records = entries + 1
        self._writer.reserve(data_bytes + records * (RECORD_HEADER_BYTES + MARK_BYTES))

    def append(self, term: int, data: bytes) -> int:
        """Append an entry of at most ``MAX_ENTRY_BYTES`` bytes and return its index."""
        if len(data) > MAX_ENTRY_BYTES:
            raise ValueError(f"an entry of {len(data)} bytes exceeds {MAX_ENTRY_BYTES}")
        self._writer.add(ENTRY, self.memory.last_index + 1, term, data)
        number = self.last_number = self._take_write_number()
        self._unsynced_numbers.append(number)
        index = self._contents.append(term, data)
        if len(data) >= self._paging.min_entry_bytes:
            end = self._writer.end
            offset = end.offset - len(data) - RECORD_HEADER_BYTES
            self._add_resident(Paged(index, end.segment, offset, data))
        return index

    def truncate_from(self, index: int) -> None:
        """Remove the entries from ``index`` on. ``index`` is between ``first_index`` and ``last_index + 1``."""
        term = self.memory.term_at(index - 1)
        self._writer.add(END, index - 1, term, b"")
        self.last_number = self._take_write_number()
        self._contents.end_at(index - 1, term)
        self._forget_resident_from(index)
        self.durable_index = min(self.durable_index, index - 1)
        unsynced_entries_left = index - 1 - self.durable_index
        del self._unsynced_numbers[unsynced_entries_left:]

    def reset_to(self, index: int, term: int) -> None:
        """Empty the log and continue after ``(index, term)``. A durable snapshot must cover that entry."""
        self._writer.add(RESET, index, term, b"")
        self.last_number = self._take_write_number()
        self._contents.reset(index, term)
        self._forget_resident_from(0)
        self.durable_index = index
        self._unsynced_numbers.clear()

    def begin_segment(self) -> int:
        """Start a new segment file, and return its number. The previous segment can then be compacted away."""
        self._writer.roll(0)
        return self._writer.end.segment

    def oldest_file(self) -> int:
        """Return the number of the oldest segment that is still on disk, obsolete or not. Lists the directory."""
        return segment_numbers(self._directory.files.names(self._directory.directory))[0]

    def compact_before(self, index: int) -> None:
        """Discard the entries before ``index``. A durable snapshot must cover them.

        The entries are removed from memory at once. On disk only whole segments are deleted, later, by ``collect``.
        ``index`` is at most ``last_index + 1``. If the entries are already discarded, nothing changes.
        """
        if index <= self.memory.base_index:
            return
        self.memory.compact_before(index)
        # Unsynced entries that the snapshot covers now count as durable.
        covered = max(0, index - 1 - self.durable_index)
        self.durable_index += covered
        del self._unsynced_numbers[:covered]
        segments = self._contents.segments
        synced_segment = self._writer.synced.segment
        # A segment is obsolete if syncing has moved on to a later segment, and all its entries are before ``index``.
        while segments[0].number < synced_segment and segments[0].top_index < index:
            self._obsolete_segments.append(segments.pop(0).number)
        self._writer.raise_floor(segments[0].number)

    def oldest_segment_end(self) -> int | None:
        """Return the last index in the oldest segment, or None if there is only one segment.

        The segment can be deleted only after the log has been compacted beyond this index.
        """
        segments = self._contents.segments
        return segments[0].top_index if len(segments) > 1 else None

    def collect(self) -> Callable[[], None] | None:
        """Return a job that deletes obsolete segments, or None if there are none.

        A segment is included only once the record that declares it obsolete is on disk.

        Run the job once, and not in the sync thread, because deleting a segment takes about 5 ms.
        """
        deletable = [
            number for number in self._obsolete_segments if number < self._writer.durable_floor
        ]
        if not deletable:
            return None
        self._obsolete_segments = self._obsolete_segments[len(deletable) :]
        directory = self._directory

        def remove() -> None:
            for number in deletable:
                directory.files.unlink(directory.path(number))

        return remove

    # --- paging -----------------------------------------------------------------------------

    def note_applied(self, index: int) -> None:
        """Record that the entries up to ``index`` are applied, and page out what exceeds the limits."""
        self._applied_index = index
        self._page_out()

    def _page_out(self) -> None:
        resident = self._resident
        limits = self._paging
        while self._resident_bytes > limits.applied_bytes:
            index = resident[0].index
            is_needed = index > self._applied_index
            if index > self.durable_index or (
                is_needed and self._resident_bytes <= limits.unapplied_bytes
            ):
                return
            paged = resident.popleft()
            self._resident_bytes -= paged.size
            # Keep the next entry to apply in memory, so that applying always makes progress.
            if index == self._applied_index + 1:
                self._add_resident(paged)
                return
            self.memory.page_out(paged)

    def _add_resident(self, paged: Paged) -> None:
        self._resident.append(paged)
        self._resident_bytes += paged.size

    def _forget_resident_from(self, index: int) -> None:
        self._resident = deque([paged for paged in self._resident if paged.index < index])
        self._resident_bytes = sum([paged.size for paged in self._resident])

    def read_paged(self, run: list[Paged]) -> list[bytes]:
        """Read consecutive entries that were evicted from memory, and return their data.

        ``run`` comes from ``MemoryLog.paged_run``. This method blocks, and may run in any thread.

        Raises:
            CorruptError: a record is damaged.
            StorageFullError: there is no file descriptor left.
            StorageFailedError: the segment cannot be read.
        """
        segment, start = run[0].segment, run[0].offset
        file = self._directory.files.open(self._directory.path(segment))
        try:
            data = file.read(run[-1].offset + RECORD_HEADER_BYTES + run[-1].size - start, start)
        finally:
            file.close()
        seed = self._directory.seed(segment)
        bodies = []
        for paged in run:
            # A record's CRC is seeded with ``seed`` XOR the record's offset in the file. But ``parse_record`` uses the
            # offset within ``data``. XORing with both offsets here cancels the wrong offset and supplies the right one.
            offset = paged.offset - start
            record = parse_record(data, offset, seed ^ paged.offset ^ offset)
            if not isinstance(record, Record):
                raise CorruptError(file.path, paged.offset, f"entry {paged.index} is damaged")
            bodies.append(record.body)
        return bodies

    def page_in(self, run: list[Paged], bodies: list[bytes]) -> None:
        """Put the result of ``read_paged`` into memory, until newer entries or later reads displace it."""
        # Evict before adding, so that the loaded entries are not evicted again before they are used.
        self._page_out()
        for paged, body in zip(run, bodies, strict=True):
            if self.memory.page_in(paged, body):
                self._add_resident(paged)

    def read(self, index: int) -> bytes:
        """Return the data of an entry, from memory or from its segment. Blocks; raises as ``read_paged`` does."""
        run = self.memory.paged_run(index)[:1]
        return self.read_paged(run)[0] if run else self.memory.entry(index)[1]

    def pin(self, index: int) -> None:
        """Keep an entry in memory for as long as it is in the log. Blocks; raises as ``read_paged`` does."""
        for paged in self.memory.paged_run(index)[:1]:
            self.memory.page_in(paged, self.read(index))

    # --- making durable ----------------------------------------------------------------------

    @property
    def dirty(self) -> bool:
        """Whether any change has not been synced yet."""
        return self._writer.dirty

    @property
    def commit_index(self) -> int:
        """The commit index to store with the next write. ``open`` sets it to the last commit index found on disk."""
        return self._writer.commit_index

    def note_committed(self, index: int) -> None:
        """Raise the commit index. It is stored along with the next write, and causes no write of its own."""
        self._writer.commit_index = max(self._writer.commit_index, index)

    def mark(self) -> None:
        """Add a MARK record to the next flush, if needed. The record says how far the log is synced.

        Call this after a second without writes. Without the record, recovery could mistake damage in the last synced
        entries for a torn write.
        """
        self._writer.mark()

    def flush(self) -> None:
        """Write the buffered records with one ``pwrite``. After ``StorageFullError`` they stay buffered."""
        self._writer.flush()

    def begin_sync(self) -> tuple[tuple[File, ...], tuple[Path, ...]]:
        """Flush, and return the files and directories to sync. Any thread may sync them. One sync at a time."""
        return self._writer.begin_sync()

    def end_sync(self, number: int) -> None:
        """Record that the sync has completed. ``number`` is the last write number taken before it began."""
        self._writer.end_sync()
        synced_entries = bisect_right(self._unsynced_numbers, number)
        self.durable_index += synced_entries
        del self._unsynced_numbers[:synced_entries]
        self._page_out()

    def fail(self, error: StorageFailedError) -> None:
        """Record that a sync has failed. Every later change raises ``error``."""
        self._writer.fail(error)

    def close(self) -> None:
        """Close the files without syncing them."""
        self._writer.close()


def _repair(directory: LogDirectory, recovered: RecoveredLog, segment_bytes: int) -> ActiveSegment:
    """Repair the files after recovery: sync the log, truncate its torn tail, and delete obsolete segments.

    The sync must come before the deletions. A MARK record in the log names the oldest segment that is still needed, and
    that record must be on disk before older segments are deleted.
    """
    files = directory.files
    active: ActiveSegment | None = None
    if recovered.end is not None:
        for byte_range in recovered.unconfirmed:
            _rewrite(directory, byte_range)
        active = _reopen(directory, recovered.end, segment_bytes)
        active = active._replace(marked=recovered.synced, content_end=recovered.content_end)
        # Sync the directory before deleting obsolete segments, so that the segment which declares them obsolete
        # survives a power cut.
        files.sync_directory(directory.directory)
    for number in recovered.garbage:
        files.unlink(directory.path(number))
    files.sync_directory(directory.directory)
    return active or _create_first_segment(directory, segment_bytes)


def _rewrite(directory: LogDirectory, byte_range: ByteRange) -> None:
    """Rewrite and sync bytes that recovery has read, but that may exist only in the page cache.

    Syncing alone is not enough: after a failed sync the kernel treats the pages as written, and later syncs report
    success. The rewrite is safe even if it is interrupted, because it puts the same bytes at the same offset.
    """
    file = directory.files.open(directory.path(byte_range.number))
    file.write(file.read(byte_range.stop - byte_range.start, byte_range.start), byte_range.start)
    file.sync_data()
    file.close()


def _create_first_segment(directory: LogDirectory, segment_bytes: int) -> ActiveSegment:
    header = SegmentHeader(FIRST_SEGMENT, 0, 0, 0)
    file = create_segment(directory, header, segment_bytes)
    file.sync()
    directory.files.sync_directory(directory.directory)
    return ActiveSegment(file, Position(FIRST_SEGMENT, SEGMENT_HEADER_BYTES), segment_bytes)


def _reopen(directory: LogDirectory, end: Position, segment_bytes: int) -> ActiveSegment:
    """Reopen the last segment for appending. Any bytes after ``end`` are durably removed first."""
    file = directory.files.open(directory.path(end.segment))
    file.truncate(end.offset)
    file.sync()
    size = max(segment_bytes, end.offset)
    try:
        file.allocate(size)
    except StorageFullError:
        # Treat the segment as full. The next append then tries to create a new segment, and raises if the disk is still
        # full.
        size = end.offset
    return ActiveSegment(file, end, size)
