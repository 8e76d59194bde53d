"""Encode and parse the bytes of a log segment: its header and its records, each protected by a CRC.

A segment is one file of the log. Besides the log entries it holds MARK records, which say how far the log has been
synced. A MARK also holds the commit index, and the *floor*: the number of the lowest segment that belongs to the log.

The initial value of a record's CRC is its *place*, which is derived from the log's identity, the segment's number and
the record's offset. So a record from another log or another position is never accepted.

This module does no I/O and does not interpret entries. ``DESIGN.md`` has the layout.
"""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from struct import Struct
from typing import Final, NamedTuple

import msgspec

VERSION: Final = 1

# The kinds of records; see ``Record``.
MARK: Final = 1
ENTRY: Final = 2
END: Final = 3
RESET: Final = 4

MAGIC: Final = b"rqL"
_SEGMENT_MAGIC: Final = b"RAFTQLOG"
_CRC: Final = Struct("<I")
_FIELDS: Final = Struct("<3sBIQQI")  # magic, kind, body bytes, index, term, CRC of the body
_SEGMENT: Final = Struct("<8sIQQQQ")  # magic, version, and the fields of ``SegmentHeader``
_MARK_BODY: Final = Struct("<QQ")  # the number of the log's lowest segment, and the commit index

SEGMENT_HEADER_BYTES: Final = _SEGMENT.size + _CRC.size
RECORD_HEADER_BYTES: Final = _CRC.size + _FIELDS.size
MARK_BODY_BYTES: Final = _MARK_BODY.size
MARK_BYTES: Final = RECORD_HEADER_BYTES + MARK_BODY_BYTES
SECTOR_BYTES: Final = 512
"""The smallest unit that a disk is assumed to write atomically."""
MAX_ENTRY_BYTES: Final = 64 << 20
"""Size limit of an entry: far above what the service accepts, and far below the limit of a record's length field."""

# Every MARK record has the same magic, kind and body size, so searching for these bytes finds MARKs.
_MARK_START: Final = Struct("<3sBI").pack(MAGIC, MARK, MARK_BODY_BYTES)


class Position(msgspec.Struct, frozen=True, order=True, gc=False):
    """A position in the log: the byte ``offset`` of segment ``segment``. Positions can be compared."""

    segment: int
    offset: int


class SegmentHeader(NamedTuple):
    """The header of a segment file. It records where the log ended when this segment was started."""

    number: int
    base_index: int  # last entry before this segment's first record
    base_term: int
    previous_end: int  # offset at which the previous segment's records end; 0 for the first


# Not frozen, because that triples the cost of creating a Record, and recovery creates one for each log entry.
@dataclass(slots=True)
class Record:
    """One record of a segment file. ``end`` is the offset of the first byte after the record.

    The meaning of the other fields depends on ``kind``:

    - ENTRY: ``body`` is the log entry at (``index``, ``term``).
    - END: the log now ends with the entry (``index``, ``term``).
    - RESET: the log is now empty, and continues after (``index``, ``term``).
    - MARK: the log is synced up to a position. ``index`` holds that position's segment number, and ``term`` its offset.
      ``body`` holds the number of the log's lowest segment, and the commit index.
    """

    kind: int
    index: int
    term: int
    body: bytes
    end: int


class DamagedRange(NamedTuple):
    """Bytes ``start <= offset < stop`` without a readable record. ``stop`` can be after the end of the file."""

    start: int
    stop: int


def segment_seed(identity: bytes, number: int) -> int:
    """Return the initial CRC value for segment ``number`` of the log with this identity."""
    return zlib.crc32(b"%s/%d" % (identity, number))


def pack_header(header: SegmentHeader, seed: int) -> bytes:
    """Return the encoded header of a segment."""
    fields = _SEGMENT.pack(_SEGMENT_MAGIC, VERSION, *header)
    return fields + _CRC.pack(zlib.crc32(fields, seed))


def parse_header(data: bytes, seed: int) -> tuple[int, SegmentHeader] | None:
    """Return ``(version, header)`` of a segment, or None if ``data`` does not start with a valid header."""
    if len(data) < SEGMENT_HEADER_BYTES:
        return None
    (crc,) = _CRC.unpack_from(data, _SEGMENT.size)
    if crc != zlib.crc32(data[: _SEGMENT.size], seed):
        return None
    _, version, *fields = _SEGMENT.unpack_from(data)
    return version, SegmentHeader(*fields)


def pack_record(kind: int, index: int, term: int, body: bytes, place: int) -> bytes:
    """Return the encoded header of a record. The caller writes ``body`` after it.

    ``place`` is the initial value of the checksums: the segment's seed XOR the record's offset. A record copied to any
    other position therefore fails its checksums. ``index`` and ``term`` are unsigned 64-bit integers.
    """
    fields = _FIELDS.pack(MAGIC, kind, len(body), index, term, zlib.crc32(body, place))
    return _CRC.pack(zlib.crc32(fields, place)) + fields


def pack_mark(synced: Position, floor: int, commit_index: int, place: int) -> bytes:
    """Return an encoded MARK: the log is on disk up to ``synced``, and segments below ``floor`` are obsolete."""
    body = _MARK_BODY.pack(floor, commit_index)
    return pack_record(MARK, synced.segment, synced.offset, body, place) + body


def floor_of(mark: Record) -> int:
    """Return the floor stored in a MARK: the number of the log's lowest segment."""
    floor: int = _MARK_BODY.unpack(mark.body)[0]
    return floor


def commit_index_of(mark: Record) -> int:
    """Return the commit index stored in a MARK."""
    commit_index: int = _MARK_BODY.unpack(mark.body)[1]
    return commit_index


def parse_record(data: bytes, offset: int, seed: int) -> Record | DamagedRange:
    """Return the record at ``offset``, or the byte range of its header or body if that part is unreadable."""
    start = offset + RECORD_HEADER_BYTES
    fields = data[offset + _CRC.size : start]
    place = seed ^ offset
    if start > len(data) or _CRC.unpack_from(data, offset)[0] != zlib.crc32(fields, place):
        return DamagedRange(offset, start)
    _, kind, size, index, term, crc = _FIELDS.unpack(fields)
    body = data[start : start + size]
    if len(body) < size or crc != zlib.crc32(body, place):
        return DamagedRange(start, start + size)
    return Record(kind, index, term, body, start + size)


def marks_after(data: bytes, offset: int, seed: int) -> Iterator[Record]:
    """Yield the intact MARKs that start at or after ``offset``, skipping any damaged bytes between them."""
    match_offset = data.find(_MARK_START, offset + _CRC.size)
    while match_offset >= 0:
        record = parse_record(data, match_offset - _CRC.size, seed)
        if isinstance(record, Record):
            yield record
        match_offset = data.find(_MARK_START, match_offset + 1)


def next_record_offset(data: bytes, offset: int) -> int:
    """Return the first offset after ``offset`` at which a record may start, or the length of ``data``."""
    found = data.find(MAGIC, offset + _CRC.size + 1)
    return len(data) if found < 0 else found - _CRC.size


def is_torn(data: bytes, damaged: DamagedRange) -> bool:
    """Return whether a torn write (a power cut while writing) explains the damage. If not, it is corruption.

    Records are written over zeros, and each sector is written atomically. So a torn write leaves one of two signs: the
    file is too short, or the damaged range contains only zeros in at least one sector. etcd's write-ahead log checks
    its tail the same way.

    A record's real contents may also be all zeros within some sector. Any damage to such a record looks torn.
    """
    if damaged.stop > len(data):
        return True
    start = damaged.start
    while start < damaged.stop:
        stop = min(start - start % SECTOR_BYTES + SECTOR_BYTES, damaged.stop)
        if not any(data[start:stop]):
            return True
        start = stop
    return False
