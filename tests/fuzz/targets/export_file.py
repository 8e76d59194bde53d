"""Fuzz the export file reader. An intact file round-trips and a corrupted file is refused, in any chunking."""

from collections.abc import Iterator
from typing import Final

from raftq.wire.export_file import (
    MAGIC,
    ExportFileError,
    ExportHeader,
    Footer,
    Frame,
    Part,
    Reader,
    RecordCounts,
    Writer,
    _encode,
    _encode_frame,
)
from tests.fuzz.source import Source, damaged

HEADER: Final = ExportHeader(
    format=2, records=3, id="0" * 32, made_at=5, version="1", backend="raft"
)


def written(parts: list[bytes]) -> bytes:
    """Return an export file that contains ``parts``."""
    writer = Writer()
    pieces = [
        writer.header(HEADER),
        *map(writer.part, parts),
        writer.footer(RecordCounts(tasks=2), "1" * 32),
    ]
    return b"".join(pieces)


def read(pieces: list[bytes]) -> list[Frame] | None:
    """Return the frames of a file, or None if the reader refuses it."""
    reader, frames = Reader(), list[Frame]()
    try:
        for piece in pieces:
            frames += reader.feed(piece)
        assert reader.end() == frames[-1]
    except ExportFileError as error:
        why = str(error)
    else:
        return frames
    assert why
    return None


def fuzz(data: bytes) -> None:
    """Read a corrupted file, arbitrary frames with valid checksums, or raw bytes."""
    source = Source(data)
    mode = source.below(4)
    if mode == 3:
        stream = source.rest()
        assert read(source.pieces(stream)) == read([stream])
        return
    if mode == 2:
        frames = [_encode_frame(source.below(5), _payload(source)) for _ in range(source.below(5))]
        stream = MAGIC + b"".join(frames)
        assert read(source.pieces(stream)) == read([stream])
        return
    parts = [source.blob(60) for _ in range(source.below(4))]
    genuine = written(parts)
    whole = read(source.pieces(genuine))
    assert whole is not None
    assert [frame.payload for frame in whole if isinstance(frame, Part)] == parts
    assert whole[0] == HEADER
    changed = damaged(source, genuine)
    assert changed == genuine or read(source.pieces(changed)) is None


def _payload(source: Source) -> bytes:
    what = source.below(4)
    if what == 0:
        return _encode(HEADER)
    if what == 1:
        return _encode(
            Footer(
                parts=source.below(3), counts=RecordCounts(), digest="", checksum=source.blob(16)
            )
        )
    return source.blob(30)


def seeds() -> Iterator[bytes]:
    """Yield a file with each kind of corruption, crafted frames, and an intact file."""
    for what in range(6):
        yield bytes((0, 2, 3, 65, 66, 67, 2, 70, 71, 0, 1, 90, 0, 60, what, 5, 1, 1, 2))
    yield bytes((2, 3, 1, 0, 2, 2, 4, 1, 2, 3, 4, 3, 1, 1, 0))
    yield b"\3" + written([b"\x90", b"\x91\xc0"])
    yield b"\3" + MAGIC + _encode_frame(1, b"\x81\xa1a" * 1_300)
