"""The format of the file that ``raftq export`` writes and ``raftq import`` reads.

This module turns bytes into frames and back. It uses no file or socket, and does not know what the records mean. If
:class:`Reader` has read a file to its end, nothing in it is missing, changed or added. ``docs/backup.md`` is the page
for users.

    file     section…
    section  MAGIC  frame(HEADER)  frame(PART)…  frame(FOOTER)
    frame    kind (1 byte)  length of the payload (4 bytes)  CRC-32 of these and the payload (4 bytes)  payload

Numbers are little-endian. Payloads are MessagePack: a :class:`ExportHeader`, arrays of records, and
a :class:`Footer`, which contains a BLAKE2b hash of everything in the section before its frame. A
file has one section for each shard.

An export that fails midway can end with ``frame(ERROR)``, a problem document, in place of any frame or section.
"""

from collections.abc import Iterator
from hashlib import blake2b
from struct import Struct as Packing
from typing import Final, NamedTuple, TypeAlias
from zlib import crc32

import msgspec

from raftq.wire.documents import ProblemDetails, TopLevelReply

MAGIC: Final = b"\x89raftq\r\n"  # as in PNG, these bytes reveal a transfer in text mode
FORMAT: Final = 2
MEDIA_TYPE: Final = "application/octet-stream"
# The largest payload of one frame; several times the size of the largest operation.
MAX_PAYLOAD_BYTES: Final = 72 * 2**20
_CHECKSUM_BYTES: Final = 16
_HEADER, _PART, _FOOTER, _ERROR = 1, 2, 3, 4
_KIND_AND_LENGTH: Final = Packing("<BI")
_CRC: Final = Packing("<I")
_HEAD_BYTES: Final = _KIND_AND_LENGTH.size + _CRC.size  # everything before a frame's payload
_encode = msgspec.msgpack.Encoder().encode


class ExportFileError(ValueError):
    """This is not an export file, it is incomplete or damaged, or this version cannot read it."""


class ExportFailedError(ExportFileError):
    """The file ends with the error that has ended the export."""

    def __init__(self, problem: ProblemDetails) -> None:
        super().__init__(f"the file is incomplete, because its export failed: {problem.detail}")
        self.problem = problem


class ExportHeader(msgspec.Struct, kw_only=True):
    """Where and when the file was written. Readers ignore fields that they do not know."""

    format: int
    records: int = 0  # the format version of the records, as in the state machine's snapshots
    log_format: int = 1  # that of the cluster, which says which fields the records can have
    id: str = ""  # identifies this export; 32 hexadecimal digits
    made_at: int = 0  # the log time of the export, in ms since the epoch
    version: str = ""  # the version of raftq that wrote the file
    backend: str = ""
    cluster_id: str = ""
    index: int = 0  # the log index of the exported state
    seq: int = 0  # the highest insertion number that was assigned
    shard: str = ""  # the shard of this section; "" without shards
    shards: list[str] = []  # those of all sections of the file


class RecordCounts(msgspec.Struct, kw_only=True):
    """The number of records of each kind."""

    settings: int = 0
    queues: int = 0
    tasks: int = 0
    doc_sets: int = 0
    docs: int = 0
    keys: int = 0  # idempotency keys with their responses


class Footer(msgspec.Struct, kw_only=True):
    """The counts and the hash of everything before this frame."""

    parts: int
    counts: RecordCounts
    digest: str  # the digest that the state must have after the import; 32 hexadecimal digits
    checksum: bytes  # BLAKE2b, 16 bytes, of the file up to this frame


class ImportReply(TopLevelReply, kw_only=True):
    """What was imported. ``digest`` is the digest of the state, which is equal in the file and in the store.

    With shards, only the node's ``shard`` was imported, and ``skipped_shards`` are the others in the file.
    """

    id: str
    digest: str
    counts: RecordCounts
    shard: str = ""
    skipped_shards: list[str] = msgspec.field(default_factory=list)


class AbandonReply(TopLevelReply, kw_only=True):
    """The data of the unfinished import is deleted."""


class Part(NamedTuple):
    """A batch of records, still encoded as MessagePack. ``number`` counts from 0."""

    number: int
    payload: bytes


Frame: TypeAlias = ExportHeader | Part | Footer


class Writer:
    """Produces the bytes of a file incrementally."""

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=_CHECKSUM_BYTES)
        self.parts = 0

    def header(self, header: ExportHeader) -> bytes:
        """Return the first bytes of the file: the magic number and the header frame."""
        return self._add_to_hash(MAGIC + _encode_frame(_HEADER, _encode(header)))

    def part(self, payload: bytes) -> bytes:
        """Return the frame for a batch of encoded records."""
        self.parts += 1
        return self._add_to_hash(_encode_frame(_PART, payload))

    def footer(self, counts: RecordCounts, digest: str) -> bytes:
        """Return the last frame of the file."""
        footer = Footer(
            parts=self.parts, counts=counts, digest=digest, checksum=self._hash.digest()
        )
        return _encode_frame(_FOOTER, _encode(footer))

    def _add_to_hash(self, data: bytes) -> bytes:
        self._hash.update(data)
        return data


def error_frame(problem: ProblemDetails) -> bytes:
    """Return the frame that ends the file of a failed export."""
    return _encode_frame(_ERROR, _encode(problem))


class Reader:
    """An incremental parser that verifies a file. It buffers at most one frame and the last chunk."""

    def __init__(self) -> None:
        self.sections: list[tuple[ExportHeader, Footer]] = []  # those that are complete
        self._buffer = bytearray()
        self._offset = 0  # the file position of the start of the buffer
        self._begin_section()

    def _begin_section(self) -> None:
        self.header: ExportHeader | None = None
        self.footer: Footer | None = None
        self._hash = blake2b(digest_size=_CHECKSUM_BYTES)
        self._has_magic = False
        self._parts = 0

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Add bytes, and yield the frames that they complete. Exhaust the iterator before you call this again.

        Raises:
            ExportFileError: the file is damaged, is not an export file, or has another format version.
        """
        self._buffer += data
        while (self._has_magic or self._read_magic()) and (frame := self._read_frame()) is not None:
            if self.header is not None and isinstance(frame, Footer):
                self.sections.append((self.header, frame))
                if len(self.sections) < len(self.sections[0][0].shards):
                    self._begin_section()
            yield frame

    def end(self) -> Footer:
        """Check that the file is complete, and return its last footer. Call it after the last :meth:`feed`.

        Raises:
            ExportFileError: the file is truncated or empty.
        """
        if self.footer is None or self._buffer:
            size = self._offset + len(self._buffer)
            if not (self._has_magic or self.sections):
                raise ExportFileError(_wrong_file_message(size))
            raise ExportFileError(f"the file is truncated after {size} bytes")
        return self.footer

    def _read_magic(self) -> bool:
        prefix = bytes(self._buffer[: len(MAGIC)])
        if self.sections and prefix.startswith(bytes([_ERROR])):
            return True  # the export has failed between two sections
        if not MAGIC.startswith(prefix):
            raise ExportFileError(_wrong_file_message(len(prefix)))
        if len(prefix) == len(MAGIC):
            self._has_magic = True
            self._consume(len(MAGIC))
        return self._has_magic

    def _read_frame(self) -> Frame | None:
        """Remove the next frame from the buffer and return it, or return None if it is incomplete."""
        buffer = self._buffer
        if buffer and self.footer is not None:
            raise ExportFileError(f"unexpected data after the footer, at byte {self._offset}")
        if len(buffer) < _HEAD_BYTES:
            return None
        kind, length = _KIND_AND_LENGTH.unpack_from(buffer)
        (stored_crc,) = _CRC.unpack_from(buffer, _KIND_AND_LENGTH.size)
        if length > MAX_PAYLOAD_BYTES:
            raise self._damage_error()
        end = _HEAD_BYTES + length
        if len(buffer) < end:
            return None
        payload = bytes(buffer[_HEAD_BYTES:end])
        if _frame_crc(kind, payload) != stored_crc:
            raise self._damage_error()
        frame = self._decode_frame(kind, payload)
        self._consume(end)
        return frame

    def _decode_frame(self, kind: int, payload: bytes) -> Frame:
        """Decode a frame's payload, and check that the frame may appear at this position."""
        allowed_kinds = (_HEADER,) if self.header is None else (_PART, _FOOTER)
        if kind not in (*allowed_kinds, _ERROR):
            raise self._damage_error()
        if kind == _PART:
            self._parts += 1
            return Part(self._parts - 1, payload)
        try:
            if kind == _ERROR:
                raise ExportFailedError(msgspec.msgpack.decode(payload, type=ProblemDetails))
            if kind == _HEADER:
                self.header = _decode_header(payload)
                return self.header
            footer = msgspec.msgpack.decode(payload, type=Footer)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise self._damage_error() from error
        if footer.parts != self._parts or footer.checksum != self._hash.digest():
            raise ExportFileError("a part of the file is missing, or belongs to another file")
        self.footer = footer
        return footer

    def _consume(self, size: int) -> None:
        self._hash.update(self._buffer[:size])
        del self._buffer[:size]
        self._offset += size

    def _damage_error(self) -> ExportFileError:
        return ExportFileError(f"the file is damaged, at byte {self._offset} or shortly after it")


def _decode_header(payload: bytes) -> ExportHeader:
    header = msgspec.msgpack.decode(payload, type=ExportHeader)
    if header.format != FORMAT:
        raise ExportFileError(
            f"the file has format {header.format} (written by raftq {header.version or 'unknown'}),"
            f" and this version of raftq reads format {FORMAT}"
        )
    return header


def _encode_frame(kind: int, payload: bytes) -> bytes:
    head = _KIND_AND_LENGTH.pack(kind, len(payload)) + _CRC.pack(_frame_crc(kind, payload))
    return head + payload


def _frame_crc(kind: int, payload: bytes) -> int:
    return crc32(payload, crc32(_KIND_AND_LENGTH.pack(kind, len(payload))))


def _wrong_file_message(size: int) -> str:
    return "this is not a raftq export file" if size else "the file is empty"
