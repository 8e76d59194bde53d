"""The segment files of the log, and writing to the newest one.

Records are buffered and written in batches, with one ``pwrite`` each. A batch starts with a MARK record, which says
how far the log has been synced. The MARK also holds the commit index, and the *floor*: the number of the lowest segment
that still belongs to the log.

When a segment is full, the writer rolls over: it creates and preallocates the next one. Space is reserved before a
record is accepted, so on a full disk the record is refused and nothing changes.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.storage.errors import (
    StorageError,
    StorageFailedError,
    StorageFullError,
)
from raftq_cluster.backends.raft.storage.files import File, Files
from raftq_cluster.backends.raft.storage.records import (
    MARK_BYTES,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    Position,
    SegmentHeader,
    pack_header,
    pack_mark,
    pack_record,
    segment_seed,
)

SEGMENT_BYTES: Final = 16 << 20
"""Preallocated size of a segment. Each roll to a new segment blocks the event loop for about 0.1 ms."""
_SUFFIX: Final = ".log"
_DIGITS: Final = 16
_SPARE_BYTES: Final = MARK_BYTES
"""Space kept at the end of each segment for one MARK (bookkeeping) record.

Old segments can be deleted only after a MARK declares them obsolete, which must work even on a full disk.
"""


def segment_name(number: int) -> str:
    """Return the file name of a segment. The names sort in numeric order."""
    return f"{number:0{_DIGITS}d}{_SUFFIX}"


def segment_numbers(names: list[str]) -> list[int]:
    """Return the numbers of the segment files in a sorted list of names, ignoring other files."""
    stems = [name.removesuffix(_SUFFIX) for name in names if name.endswith(_SUFFIX)]
    return [int(stem) for stem in stems if len(stem) == _DIGITS and stem.isdecimal()]


class LogDirectory(NamedTuple):
    """The directory of a log, and the node that owns it."""

    files: Files
    directory: Path
    identity: bytes
    """The node's identity. It seeds every CRC, so that a segment of another node is never accepted."""

    def path(self, number: int) -> Path:
        return self.directory / segment_name(number)

    def seed(self, number: int) -> int:
        """Return the initial value of a segment's CRCs."""
        return segment_seed(self.identity, number)


def create_segment(directory: LogDirectory, header: SegmentHeader, size: int) -> File:
    """Create a segment of ``size`` bytes. If there is no space for it, no file is left behind."""
    file = directory.files.create(directory.path(header.number))
    try:
        file.allocate(size)
        file.write(pack_header(header, directory.seed(header.number)), 0)
    except StorageError:
        file.close()
        directory.files.unlink(file.path)
        raise
    return file


class ActiveSegment(NamedTuple):
    """The newest segment, to which the node writes."""

    file: File
    end: Position  # end of the last record; all records before it are on disk
    size: int  # the preallocated size of the file, in bytes
    # How far the log was synced according to the latest MARK (bookkeeping) record.
    marked: Position = Position(0, 0)
    content_end: Position = Position(0, 0)  # end of the last record that is not a MARK


class SegmentWriter:
    """Writes the newest segment.

    ``base`` returns ``(index, term)`` of the log's last entry, for the header of a new segment. ``on_roll`` is called
    with the number of a new segment before any record is written to it.

    A record is buffered by ``add``, written by ``flush``, and durable after a sync. Call ``end_sync`` before the next
    ``begin_sync``. In the active segment the positions have this order:

        | on disk | written | buffered batch | free | spare |
        0      synced    _written          _end           _size

    After a roll, ``synced`` is in an earlier segment until the next sync ends.
    """

    # The following fields describe the segment that is being written. ``_activate`` sets them for each new segment.
    _file: File
    _number: int
    # The initial value of the segment's CRCs.
    _seed: int
    _written: int  # the offset at which the buffered batch will be written
    _end: int  # the offset at which the buffered batch will end, counting its leading MARK record
    _size: int  # the preallocated bytes

    def __init__(
        self,
        directory: LogDirectory,
        active: ActiveSegment,
        base: Callable[[], tuple[int, int]],
        on_roll: Callable[[int], None],
        *,
        floor: int,
        commit_index: int,
        segment_bytes: int,
    ) -> None:
        self._directory = directory
        self._base = base
        self._on_roll = on_roll
        self._segment_bytes = segment_bytes

        # The next three fields hold the batch of records that is buffered for the next write.
        self._in_batch = False
        # The headers and bodies of the batch's records, without the MARK record that starts the batch.
        self._parts: list[bytes] = []
        self._unwritten: bytes | None = None  # the encoded batch, kept until its write succeeds
        # The last write error. No record is accepted while it is set. A disk-full error is cleared when a write
        # succeeds; any other error is permanent.
        self._write_error: StorageError | None = None

        # After a rollover to a new segment, the next sync must also cover the full segments and the directory.
        self._full_segments: list[File] = []  # oldest first; each stays open until it is synced
        self._is_directory_dirty = False

        # How far the log is on disk. Each batch starts with a MARK record that stores this position.
        self.synced = active.end
        self._marked = active.marked  # the value of ``synced`` in the latest MARK
        self._content_end = active.content_end  # where the last written non-MARK record ends

        # The commit index that the next MARK record will store.
        self.commit_index = commit_index
        # The commit index that the latest MARK record has stored.
        self._marked_commit_index = commit_index

        # The floor is the number of the oldest segment that the log still needs. A new floor is requested, then
        # written, then synced, so durable_floor <= _written_floor <= floor.
        self.floor = floor  # the floor that ``raise_floor`` has requested
        self._written_floor = floor  # the floor in the last written MARK record
        self.durable_floor = floor  # the floor in the last synced MARK record

        # What ``synced`` and ``durable_floor`` become when the sync in progress has finished.
        self._syncing_end = self.synced
        self._syncing_floor = floor

        self._activate(active)

    def _activate(self, active: ActiveSegment) -> None:
        self._file = active.file
        self._number = active.end.segment
        self._seed = self._directory.seed(self._number)
        self._written = self._end = active.end.offset
        self._size = active.size

    @property
    def end(self) -> Position:
        """The position after the last record, including buffered records."""
        return Position(self._number, self._end)

    @property
    def dirty(self) -> bool:
        """Whether any record, or a change of the oldest needed segment (``floor``), is not synced yet."""
        has_unsynced_floor = self._written_floor != self.durable_floor
        has_unsynced_records = (
            self._end != self.synced.offset or self._number != self.synced.segment
        )
        return has_unsynced_records or has_unsynced_floor or self._can_write_floor()

    def _can_write_floor(self) -> bool:
        """Return whether ``floor`` has changed, and the MARK record that stores it fits into this segment.

        Unlike other records, that MARK may use the ``_SPARE_BYTES`` at the end of the segment.
        """
        return self.floor != self._written_floor and self._end + MARK_BYTES <= self._size

    def add(self, kind: int, index: int, term: int, body: bytes) -> None:
        """Buffer a record.

        Raises:
            StorageFullError: there is no space for it; nothing has changed.
            StorageFailedError: the disk has failed, now or before.
        """
        size = RECORD_HEADER_BYTES + len(body)
        self.reserve(size)
        self._begin_batch()
        place = self._seed ^ self._end  # ties the record's checksums to this segment and offset
        self._parts += (pack_record(kind, index, term, body, place), body)
        self._end += size

    def reserve(self, size: int) -> None:
        """Roll over to a new segment unless this one has room for ``size`` bytes and a MARK (bookkeeping) record.

        Raises the same errors as ``add``.
        """
        if self._write_error is not None:
            raise self._write_error
        if self._end + MARK_BYTES + size > self._size - _SPARE_BYTES:
            self.roll(size)

    def roll(self, record_bytes: int) -> None:
        """Continue in a new segment that has space for ``record_bytes`` of records."""
        self.flush()
        min_size = SEGMENT_HEADER_BYTES + MARK_BYTES + record_bytes + _SPARE_BYTES
        size = max(self._segment_bytes, min_size)
        header = SegmentHeader(self._number + 1, *self._base(), self._end)
        file = create_segment(self._directory, header, size)
        self._full_segments.append(self._file)
        self._is_directory_dirty = True
        self._activate(ActiveSegment(file, Position(header.number, SEGMENT_HEADER_BYTES), size))
        self._on_roll(header.number)

    def _begin_batch(self) -> None:
        if not self._in_batch:
            self._in_batch = True
            self._end += MARK_BYTES

    def mark(self) -> None:
        """Make the next ``flush`` write a MARK, a record of how far the log is synced and committed.

        Does nothing if the latest MARK is up to date, or if the segment has no space for another.

        The MARK tells recovery that damage in the synced records is corruption, rather than a write cut off by a crash.
        """
        has_unmarked_records = self._marked < self._content_end <= self.synced
        # Wait until all entries are committed before writing a MARK just for a new commit index. The MARK costs an
        # extra sync, which would delay the entries that are still uncommitted.
        last_index, _ = self._base()
        has_unmarked_commit = self._marked_commit_index < last_index == self.commit_index
        needs_mark = has_unmarked_records or has_unmarked_commit
        if needs_mark and self._end + MARK_BYTES <= self._size - _SPARE_BYTES:
            self._begin_batch()

    def raise_floor(self, floor: int) -> None:
        """Declare the segments with numbers below ``floor`` obsolete. The next batch writes that number to disk."""
        self.floor = floor

    def flush(self) -> None:
        """Write what is buffered, with one ``pwrite``.

        Raises:
            StorageFullError: the disk is full. The records stay buffered, and ``add`` raises until a later ``flush``
                succeeds.
            StorageFailedError: the disk has failed, now or before.
        """
        if isinstance(self._write_error, StorageFailedError):
            raise self._write_error
        if self._can_write_floor():
            self._begin_batch()
        if self._in_batch:
            self._write_batch()

    def _write_batch(self) -> None:
        if self._unwritten is None:
            self._unwritten = self._encode_batch()
        try:
            self._file.write(self._unwritten, self._written)
        except (StorageFullError, StorageFailedError) as error:
            # Keep ``_unwritten``, so that the retry writes the same bytes at the same offset. A sector that mixed two
            # different attempts would look corrupt.
            self._write_error = error
            raise
        if self._parts:
            self._content_end = self.end
        self._write_error = self._unwritten = None
        self._in_batch = False
        self._parts.clear()
        self._written = self._end

    def _encode_batch(self) -> bytes:
        self._marked = self.synced
        self._written_floor = self.floor
        self._marked_commit_index = self.commit_index
        mark = pack_mark(self.synced, self.floor, self.commit_index, self._seed ^ self._written)
        return mark + b"".join(self._parts)

    def begin_sync(self) -> tuple[tuple[File, ...], tuple[Path, ...]]:
        """Flush, and return the files and directories to sync. Raises as ``flush`` does."""
        self.flush()
        self._syncing_end = self.end
        self._syncing_floor = self._written_floor
        is_directory_dirty, self._is_directory_dirty = self._is_directory_dirty, False
        directories = (self._directory.directory,) if is_directory_dirty else ()
        return (*self._full_segments, self._file), directories

    def end_sync(self) -> None:
        """Record that the files returned by ``begin_sync`` are synced, and close the full segments among them."""
        self.synced = self._syncing_end
        self.durable_floor = self._syncing_floor
        # Close only the segments that were full when this sync began. Later ones need another sync.
        while len(self._full_segments) > self._number - self.synced.segment:
            self._full_segments.pop(0).close()

    def fail(self, error: StorageFailedError) -> None:
        """Record that a sync has failed. Every later write raises ``error``."""
        self._write_error = error

    def close(self) -> None:
        """Close the files without syncing them."""
        for file in (*self._full_segments, self._file):
            file.close()
