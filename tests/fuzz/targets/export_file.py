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
from tests.fuzz.source import Source, corrupt

HEADER: Final = ExportHeader(
    format=2, records=3, id="0" * 32, made_at=5, version="1", backend="raft"
)


def file_bytes(parts: list[bytes]) -> bytes:
    """Return an export file that contains ``parts``."""
    writer = Writer()
    chunks = [
        writer.header(HEADER),
        *map(writer.part, parts),
        writer.footer(RecordCounts(tasks=2), "1" * 32),
    ]
    return b"".join(chunks)


def read(chunks: list[bytes]) -> list[Frame] | None:
    """Return the frames of a file, or None if the reader refuses it."""
    reader = Reader()
    frames = list[Frame]()
    try:
        for chunk in chunks:
            frames += reader.feed(chunk)
        assert reader.end() == frames[-1]
    except ExportFileError as error:
        reason = str(error)
    else:
        return frames
    assert reason
    return None


def fuzz(data: bytes) -> None:
    """Read a corrupted file, arbitrary frames with valid checksums, or raw bytes."""
    source = Source(data)
    mode = source.below(4)
    if mode == 3:
        stream = source.rest()
        assert read(source.chunks(stream)) == read([stream])
        return
    if mode == 2:
        frames = [_encode_frame(source.below(5), _payload(source)) for _ in range(source.below(5))]
        stream = MAGIC + b"".join(frames)
        assert read(source.chunks(stream)) == read([stream])
        return
    parts = [source.blob(60) for _ in range(source.below(4))]
    original = file_bytes(parts)
    whole = read(source.chunks(original))
    assert whole is not None
    assert [frame.payload for frame in whole if isinstance(frame, Part)] == parts
    assert whole[0] == HEADER
    changed = corrupt(source, original)
    assert changed == original or read(source.chunks(changed)) is None


def _payload(source: Source) -> bytes:
    choice = source.below(4)
    if choice == 0:
        return _encode(HEADER)
    if choice == 1:
        return _encode(
            Footer(
                parts=source.below(3), counts=RecordCounts(), digest="", checksum=source.blob(16)
            )
        )
    return source.blob(30)


def seeds() -> Iterator[bytes]:
    """Yield a file with each kind of corruption, crafted frames, and an intact file."""
    for choice in range(6):
        yield bytes((0, 2, 3, 65, 66, 67, 2, 70, 71, 0, 1, 90, 0, 60, choice, 5, 1, 1, 2))
    yield bytes((2, 3, 1, 0, 2, 2, 4, 1, 2, 3, 4, 3, 1, 1, 0))
    yield b"\3" + file_bytes([b"\x90", b"\x91\xc0"])
    yield b"\3" + MAGIC + _encode_frame(1, b"\x81\xa1a" * 1_300)
