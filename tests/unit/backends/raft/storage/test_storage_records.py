"""The encoding of log segments: stable, and valid only at its own position."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq_cluster.backends.raft.storage.records import (
    END,
    ENTRY,
    MARK,
    RECORD_HEADER_BYTES,
    RESET,
    SECTOR_BYTES,
    DamagedRange,
    Position,
    Record,
    SegmentHeader,
    commit_index_of,
    floor_of,
    is_torn,
    marks_after,
    pack_header,
    pack_mark,
    pack_record,
    parse_header,
    parse_record,
    segment_seed,
)

VECTORS = json.loads(
    (Path(__file__).parents[4] / "vectors" / "raft_storage.json").read_text("utf-8")
)
SEED = segment_seed(b"c1/n1", 3)
HEADER = SegmentHeader(3, 41, 6, 8_000)
RECORDS = [(ENTRY, 42, 7, b"hello"), (ENTRY, 43, 7, b""), (END, 42, 7, b""), (RESET, 90, 8, b"")]


def segment() -> bytes:
    data = pack_header(HEADER, SEED)
    data += pack_mark(Position(2, 4_096), 2, 7, SEED ^ len(data))
    for kind, index, term, body in RECORDS:
        data += pack_record(kind, index, term, body, SEED ^ len(data)) + body
    return data


def records(data: bytes, seed: int = SEED) -> Iterator[Record]:
    offset = len(pack_header(HEADER, SEED))
    while isinstance(record := parse_record(data, offset, seed), Record):
        yield record
        offset = record.end


def test_segment_encoding_matches_golden_vector() -> None:
    assert segment().hex() == VECTORS["segment"]["hex"]


def test_segment_parsing_reads_golden_vector() -> None:
    data = bytes.fromhex(VECTORS["segment"]["hex"])
    assert parse_header(data, SEED) == (1, HEADER)
    mark, *others = records(data)
    assert (mark.kind, mark.index, mark.term, floor_of(mark)) == (MARK, 2, 4_096, 2)
    assert commit_index_of(mark) == 7
    assert [(r.kind, r.index, r.term, r.body) for r in others] == RECORDS
    assert others[-1].end == len(data)


def test_segment_parsing_detects_any_flipped_bit() -> None:
    good, data = list(records(segment())), segment()
    for bit in range(8 * len(data)):
        damaged = bytearray(data)
        damaged[bit // 8] ^= 1 << bit % 8
        is_noticed = parse_header(bytes(damaged), SEED) is None or len(
            list(records(bytes(damaged)))
        ) < len(good)
        assert is_noticed


@pytest.mark.parametrize(("identity", "number"), [(b"c1/n2", 3), (b"c1/n1", 4)])
def test_segment_parsing_rejects_other_identity_or_number(identity: bytes, number: int) -> None:
    data, seed = segment(), segment_seed(identity, number)
    assert parse_header(data, seed) is None
    assert list(records(data, seed)) == []


def test_parse_record_rejects_record_at_other_offset() -> None:
    data = segment()
    start = len(pack_header(HEADER, SEED))
    first = parse_record(data, start, SEED)
    assert isinstance(first, Record)
    moved = data[:start] + b"-" + data[start:]
    assert parse_record(moved, start + 1, SEED) == DamagedRange(
        start + 1, start + 1 + RECORD_HEADER_BYTES
    )


@pytest.mark.parametrize("missing", [1, 5, 6, 20])
def test_parse_record_reports_truncated_record_as_damaged(missing: int) -> None:
    data = pack_record(ENTRY, 1, 1, b"hello", SEED) + b"hello"
    assert isinstance(parse_record(data[:-missing], 0, SEED), DamagedRange)


def test_parse_header_rejects_truncated_header() -> None:
    assert parse_header(pack_header(HEADER, SEED)[:-1], SEED) is None


def test_marks_after_finds_marks_beyond_damage() -> None:
    data = segment()
    damaged = bytes(60) + data[60:]
    second = pack_mark(Position(3, 100), 2, 7, SEED ^ (len(damaged) + 7))
    marks = list(marks_after(damaged + b"garbage" + second, 20, SEED))
    assert [(mark.index, mark.term) for mark in marks] == [(3, 100)]


def test_marks_after_skips_mark_with_bad_checksum() -> None:
    data = bytearray(pack_mark(Position(3, 100), 2, 7, SEED))
    data[-1] ^= 1
    assert list(marks_after(bytes(data), 0, SEED)) == []


# --- torn, or damaged? -----------------------------------------------------------------------------


def test_is_torn_accepts_zeroed_sector() -> None:
    data = b"x" * SECTOR_BYTES + bytes(SECTOR_BYTES) + b"x" * SECTOR_BYTES
    assert is_torn(data, DamagedRange(10, len(data)))


def test_is_torn_accepts_file_ending_early() -> None:
    assert is_torn(b"x" * 100, DamagedRange(10, 101))


def test_is_torn_rejects_fully_written_sectors() -> None:
    data = (b"x" + bytes(SECTOR_BYTES - 1)) * 3
    assert not is_torn(data, DamagedRange(0, len(data)))


def test_is_torn_considers_only_records_part_of_sector() -> None:
    data = b"x" * 500 + bytes(12) + b"x" * SECTOR_BYTES
    assert is_torn(data, DamagedRange(500, 700))
    assert not is_torn(data, DamagedRange(499, 700))
