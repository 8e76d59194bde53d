"""Read the log at startup: find its end, and decide whether unreadable or missing data is corruption.

MARK records say how far the log was synced, and which segment is its lowest one (the *floor*). A torn tail that was
never synced can be truncated. Any other unreadable data raises ``CorruptError``. ``DESIGN.md`` has the rules. This
module only reads; ``wal`` repairs the files.
"""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, Literal, NamedTuple, TypeAlias

from raftq_cluster.backends.raft.storage.errors import CorruptError, UnsupportedFormatError
from raftq_cluster.backends.raft.storage.memory_log import Paged, SegmentedLog
from raftq_cluster.backends.raft.storage.records import (
    END,
    ENTRY,
    MARK,
    MARK_BODY_BYTES,
    RESET,
    SEGMENT_HEADER_BYTES,
    VERSION,
    DamagedRange,
    Position,
    Record,
    SegmentHeader,
    commit_index_of,
    floor_of,
    is_torn,
    marks_after,
    parse_header,
    parse_record,
)
from raftq_cluster.backends.raft.storage.segments import LogDirectory, segment_numbers

FIRST_SEGMENT: Final = 1

Damage: TypeAlias = Literal["", "torn", "corrupt"]
"""What follows the last intact record of a segment: only zeros (""), a torn write, or corruption."""


class SegmentScan(NamedTuple):
    """The result of parsing one segment, before it is compared with the other segments."""

    number: int
    path: Path
    header: SegmentHeader | None
    records: list[Record]
    end: int  # offset after the last intact record
    damage: Damage
    # The intact MARK (sync position) records that lie beyond the damage at ``end``.
    stray: list[Record]
    # Large entries have an empty body in ``records``, to use less memory. This maps the ``Record.end`` of each such
    # entry to the entry's location on disk.
    paged: dict[int, Paged]


class ByteRange(NamedTuple):
    """Bytes of a segment, ``start <= offset < stop``."""

    number: int
    start: int
    stop: int


class RecoveredLog(NamedTuple):
    """The log as it was read, and what has to be repaired."""

    contents: SegmentedLog
    end: Position | None  # end of the last record; None if there is no log
    # The end of the last record, ignoring MARK records, which are only bookkeeping about syncs.
    content_end: Position
    synced: Position  # how far the log is known to be on disk
    # The bytes after the ``synced`` position, one range per segment. These bytes may not be on disk, so the caller
    # rewrites and syncs them.
    unconfirmed: list[ByteRange]
    floor: int
    # The commit index found on disk. It is stored lazily, so the real commit index may be higher.
    commit_index: int
    garbage: list[int]  # numbers of segments that are not part of the log


def recover(directory: LogDirectory, min_paged_bytes: int) -> RecoveredLog:
    """Read the log from disk, one segment at a time.

    To save memory, only the disk location is kept for entries of at least ``min_paged_bytes``.

    Raises:
        CorruptError: bytes that were on disk are damaged or gone.
        UnsupportedFormatError: the log was written by a newer version.
    """
    names = directory.files.names(directory.directory)
    scans = [_scan(directory, number, min_paged_bytes) for number in segment_numbers(names)]
    marks = [mark for scan in scans for mark in (*_marks_of(scan), *scan.stray)]
    # In a MARK, the fields ``index`` and ``term`` hold a segment number and a byte offset.
    synced = max((Position(mark.index, mark.term) for mark in marks), default=Position(0, 0))
    # ``floor`` is the number of the log's oldest segment. ``kept`` has the segments from there up to the first gap or
    # damage.
    floor, kept = _newest_log(scans, {floor_of(mark) for mark in marks})
    _check_nothing_lost(directory, scans, kept, floor, synced)
    contents = SegmentedLog()
    for scan in kept:
        _replay(scan, contents)
    kept_numbers = {scan.number for scan in kept}
    return RecoveredLog(
        contents=contents,
        end=_end_of(kept),
        content_end=_content_end(kept),
        synced=synced,
        unconfirmed=list(_ranges_after(synced, kept)),
        floor=floor,
        commit_index=max(map(commit_index_of, marks), default=0),
        garbage=[scan.number for scan in scans if scan.number not in kept_numbers],
    )


def _check_nothing_lost(
    directory: LogDirectory,
    scans: list[SegmentScan],
    kept: list[SegmentScan],
    floor: int,
    synced: Position,
) -> None:
    """Raise ``CorruptError`` if synced data is missing, or a segment numbered ``floor`` or higher is corrupt."""
    current = [scan for scan in scans if scan.number >= floor]
    for scan in current:
        if scan.damage == "corrupt":
            raise CorruptError(scan.path, scan.end, "damaged, and no torn write explains it")
    readable_end = _end_of(kept) or Position(floor, 0)
    if readable_end < synced:
        raise _missing_data_error(directory, current, kept, floor)


def _end_of(kept: list[SegmentScan]) -> Position | None:
    """Return the end of the last record; None if there is no segment."""
    return Position(kept[-1].number, kept[-1].end) if kept else None


def _scan(directory: LogDirectory, number: int, min_paged_bytes: int) -> SegmentScan:
    """Parse one segment, and classify whatever follows its last intact record."""
    path = directory.path(number)
    seed = directory.seed(number)  # the initial value of the segment's CRCs
    file = directory.files.open(path)
    try:
        data = file.read(file.size(), 0)
    finally:
        file.close()
    header = _read_header(data, seed, path)
    records: list[Record] = []
    paged: dict[int, Paged] = {}
    if header is None:
        end = 0
        unreadable = DamagedRange(0, SEGMENT_HEADER_BYTES)
    else:
        end = SEGMENT_HEADER_BYTES
        while isinstance(record := parse_record(data, end, seed), Record):
            if record.kind == ENTRY and len(record.body) >= min_paged_bytes:
                paged[record.end] = Paged(record.index, number, end, record.body)
                record.body = b""
            records.append(record)
            end = record.end
        unreadable = record
    damage: Damage = ""
    # Unused space is all zeros; anything else after the last record is damage.
    if header is None or not data.endswith(bytes(len(data) - end)):
        damage = "torn" if is_torn(data, unreadable) else "corrupt"
    stray = list(marks_after(data, end, seed))
    return SegmentScan(number, path, header, records, end, damage, stray, paged)


def _marks_of(scan: SegmentScan) -> Iterator[Record]:
    """Return a segment's MARK (sync position) records, except those that lie beyond damage in the segment."""
    return (record for record in scan.records if record.kind == MARK and _has_body(record))


def _has_body(record: Record) -> bool:
    """Return whether a MARK's body has the right size, so that ``floor_of`` can read it."""
    return len(record.body) == MARK_BODY_BYTES


def _read_header(data: bytes, seed: int, path: Path) -> SegmentHeader | None:
    parsed = parse_header(data, seed)
    if parsed is None:
        return None
    version, header = parsed
    if version != VERSION:
        raise UnsupportedFormatError(
            path, f"has format {version}, this node reads format {VERSION}"
        )
    return header


def _newest_log(scans: list[SegmentScan], floors: set[int]) -> tuple[int, list[SegmentScan]]:
    """Return the number of the log's oldest segment (its floor), and the segments from there on.

    Each MARK record stores a floor, so there can be several candidates (``floors``). Try each one, highest first:

    1. Read the segments from the candidate up to the first gap or damage.
    2. Accept the candidate if these segments contain a MARK with that same floor.

    A MARK beyond the gap or damage is ignored. It was never synced, so no segment was deleted because of it.

    If no candidate is accepted, take the highest. ``_check_nothing_lost`` then decides whether data is missing.
    """
    for floor in sorted(floors, reverse=True):
        kept = _consecutive_segments(scans, floor)
        if any(floor_of(mark) == floor for scan in kept for mark in _marks_of(scan)):
            return floor, kept
    floor = max(floors, default=FIRST_SEGMENT)
    return floor, _consecutive_segments(scans, floor)


def _consecutive_segments(scans: list[SegmentScan], floor: int) -> list[SegmentScan]:
    """Return the consecutive segments from ``floor`` on, up to the first gap or damage."""
    kept: list[SegmentScan] = []
    current = [scan for scan in scans if scan.number >= floor]
    for number, scan in enumerate(current, floor):
        if scan.number != number or scan.header is None:
            break
        # A header says where the records of the previous segment end. Records after that offset are corruption.
        # If the records stop before it, the rest was lost, and the log ends there.
        if kept and scan.header.previous_end < kept[-1].end:
            raise CorruptError(kept[-1].path, scan.header.previous_end, "records after the end")
        if kept and scan.header.previous_end > kept[-1].end:
            break
        kept.append(scan)
        if scan.damage:
            break
    return kept


def _ranges_after(synced: Position, kept: list[SegmentScan]) -> Iterator[ByteRange]:
    for scan in kept:
        start = synced.offset if scan.number == synced.segment else 0
        if scan.number >= synced.segment and start < scan.end:
            yield ByteRange(scan.number, start, scan.end)


def _content_end(kept: list[SegmentScan]) -> Position:
    for scan in reversed(kept):
        for record in reversed(scan.records):
            if record.kind != MARK:
                return Position(scan.number, record.end)
    return Position(0, 0)


def _missing_data_error(
    directory: LogDirectory, current: list[SegmentScan], kept: list[SegmentScan], floor: int
) -> CorruptError:
    """Return the error that names the missing data, when a MARK says that more was synced than was found."""
    # The data is missing either at the end of the last segment in ``kept``, or from the start of the following segment.
    number = floor + len(kept)
    following = [scan for scan in current if scan.number == number]
    if kept and (kept[-1].damage or any(scan.header for scan in following)):
        return CorruptError(kept[-1].path, kept[-1].end, "records that were on disk are gone")
    reason = "the segment's header is gone" if following else "the segment is missing"
    return CorruptError(directory.path(number), 0, reason)


def _replay(scan: SegmentScan, contents: SegmentedLog) -> None:
    """Apply a segment's records to ``contents``. Raises ``CorruptError`` if they do not continue the log."""
    assert scan.header is not None
    log = contents.log
    base = (scan.header.base_index, scan.header.base_term)
    if not contents.segments:
        log.reset(*base)
    elif base != (log.last_index, log.last_term):
        raise CorruptError(scan.path, 0, "the segment does not continue the one before")
    contents.begin_segment(scan.number)
    for record in scan.records:
        if record.kind == ENTRY:
            data = scan.paged.get(record.end, record.body)
            fits = contents.append(record.term, data) == record.index
        else:
            replay = _REPLAYERS.get(record.kind)
            fits = replay is not None and replay(contents, record)
        if not fits:
            reason = f"record {record.kind} of index {record.index} does not fit the log"
            raise CorruptError(scan.path, record.end, reason)


def _replay_end(contents: SegmentedLog, record: Record) -> bool:
    """Truncate the log after the entry that an END record names. Return whether the log now ends with that entry."""
    log = contents.log
    if record.index > log.last_index:
        return False
    contents.end_at(record.index, record.term)
    return log.last_term == record.term


def _replay_reset(contents: SegmentedLog, record: Record) -> bool:
    contents.reset(record.index, record.term)
    return True


# Record kind -> function that applies such a record, and returns whether the record fits the log.
_REPLAYERS: Final[dict[int, Callable[[SegmentedLog, Record], bool]]] = {
    MARK: lambda _contents, record: _has_body(record),
    END: _replay_end,
    RESET: _replay_reset,
}
