"""The export file: what was written comes back, whatever the pieces it comes in; anything else is noticed."""

from collections.abc import Sequence
from itertools import pairwise

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftq.wire import export_file
from raftq.wire.documents import ProblemDetails
from raftq.wire.export_file import (
    ExportFileError,
    ExportHeader,
    Footer,
    Frame,
    Part,
    Reader,
    RecordCounts,
    Writer,
)

HEADER = ExportHeader(
    format=2, records=3, id="ab" * 16, made_at=1_700_000_000_000, version="1.2", seq=7
)
COUNTS = RecordCounts(tasks=3, queues=1)
DIGEST = "0123456789abcdef" * 2


def written(parts: Sequence[bytes], header: ExportHeader = HEADER) -> bytes:
    writer = Writer()
    pieces = [writer.header(header), *map(writer.part, parts), writer.footer(COUNTS, DIGEST)]
    return b"".join(pieces)


def frames(data: bytes, cuts: Sequence[int] = ()) -> list[Frame]:
    reader, found = Reader(), []
    edges = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]
    for start, end in pairwise(edges):
        found += reader.feed(data[start:end])
    reader.end()
    return found


WHOLE = written([b"one", b"", b"three" * 20])


@given(parts=st.lists(st.binary(max_size=50), max_size=5), cuts=st.lists(st.integers(0, 400)))
def test_reader_round_trips_at_any_chunking(parts: list[bytes], cuts: list[int]) -> None:
    found = frames(written(parts), cuts)
    assert found[0] == HEADER
    assert found[1:-1] == [Part(number, payload) for number, payload in enumerate(parts)]
    footer = found[-1]
    assert isinstance(footer, Footer)
    assert (footer.parts, footer.counts, footer.digest) == (len(parts), COUNTS, DIGEST)


def test_reader_detects_truncation_at_any_byte() -> None:
    for end in range(len(WHOLE)):
        with pytest.raises(ExportFileError):
            frames(WHOLE[:end])


def test_reader_detects_corruption_of_any_byte() -> None:
    for place in range(len(WHOLE)):
        for flip in (1, 0x80):
            damaged = bytearray(WHOLE)
            damaged[place] ^= flip
            with pytest.raises(ExportFileError):
                frames(bytes(damaged))


def test_reader_rejects_data_after_footer() -> None:
    with pytest.raises(ExportFileError, match="after the footer"):
        frames(WHOLE + b"x")
    with pytest.raises(ExportFileError, match="after the footer"):
        frames(WHOLE + WHOLE)


def test_reader_expects_one_section_for_each_shard() -> None:
    headers = [msgspec.structs.replace(HEADER, shard=name, shards=["a", "b"]) for name in "ab"]
    first, second = (written([header.shard.encode()], header) for header in headers)
    found = [frame for frame in frames(first + second) if not isinstance(frame, Footer)]
    assert found == [headers[0], Part(0, b"a"), headers[1], Part(0, b"b")]
    with pytest.raises(ExportFileError, match="truncated"):
        frames(first)


def test_reader_detects_missing_or_foreign_part() -> None:
    framed = [Writer().part(payload) for payload in (b"one", b"", b"three" * 20)]
    for piece in framed:
        with pytest.raises(ExportFileError, match="a part of the file is missing"):
            frames(WHOLE.replace(piece, b"", 1))
    with pytest.raises(ExportFileError, match="belongs to another file"):
        frames(WHOLE.replace(framed[0], Writer().part(b"two"), 1))


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"", "the file is empty"),
        (b"hello", "not a raftq export file"),
        (b"PK\x03\x04" * 10, "not a raftq export file"),
        (export_file.MAGIC[:3], "not a raftq export file"),
        (export_file.MAGIC, "is truncated"),
        (written([], ExportHeader(format=9, version="9.9")), "format 9 .written by raftq 9.9."),
        (written([], ExportHeader(format=9)), "written by raftq unknown"),
        (written([], ExportHeader(format=1)), "has format 1"),
    ],
)
def test_reader_explains_unreadable_file(data: bytes, says: str) -> None:
    with pytest.raises(ExportFileError, match=says):
        frames(data)


def test_reader_rejects_misplaced_frame() -> None:
    writer = Writer()
    part = writer.part(b"")
    with pytest.raises(ExportFileError, match="damaged, at byte 8"):
        frames(export_file.MAGIC + part)
    header = Writer().header(HEADER)
    with pytest.raises(ExportFileError, match="damaged"):
        frames(header + header.removeprefix(export_file.MAGIC))


def test_reader_rejects_frame_with_wrong_payload() -> None:
    begun = Writer().header(HEADER)
    for kind in (3, 9):
        with pytest.raises(ExportFileError, match="damaged"):
            frames(begun + export_file._encode_frame(kind, msgspec.msgpack.encode([1])))


def test_reader_rejects_oversized_length_before_payload() -> None:
    reader = Reader()
    head = export_file._KIND_AND_LENGTH.pack(2, export_file.MAX_PAYLOAD_BYTES + 1) + b"\0\0\0\0"
    with pytest.raises(ExportFileError, match="damaged"):
        list(reader.feed(Writer().header(HEADER) + head))


def test_reader_ignores_unknown_header_fields() -> None:
    fields = {"format": 2, "id": "x", "color": "blue"}
    framed = export_file._encode_frame(1, msgspec.msgpack.encode(fields))
    (header,) = Reader().feed(export_file.MAGIC + framed)
    assert isinstance(header, ExportHeader)
    assert header.id == "x"


@pytest.mark.parametrize("is_between_sections", [False, True])
def test_reader_raises_the_error_that_ends_a_file(is_between_sections: bool) -> None:
    writer = Writer()
    data = writer.header(ExportHeader(format=export_file.FORMAT, shard="a", shards=["a", "b"]))
    if is_between_sections:
        data += writer.footer(RecordCounts(), "")
    problem = ProblemDetails(
        type="", title="", status=503, detail="no leader", code="unavailable", retryable=True
    )
    reader = Reader()
    *head, last = data + export_file.error_frame(problem)
    for byte in head:
        list(reader.feed(bytes([byte])))
    with pytest.raises(export_file.ExportFailedError, match="failed: no leader") as raised:
        list(reader.feed(bytes([last])))
    assert raised.value.problem == problem
