"""Snapshot files: the state as of one log index, in chunks with checksums.

A snapshot gets its final name only when it is completely on disk. The reader checks every chunk, the number of chunks,
and a digest over all of them. This module does not interpret chunks, and does not decide when to take a snapshot.

    header | config | CRC | frame | chunk | frame | chunk | ... | frame of zeros | trailer | CRC

A frame has the size and the CRC of the chunk after it. The config is the caller's metadata: the member list and the
log format. ``DESIGN.md`` has the details.
"""

import hashlib
import zlib
from collections import deque
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Final, Protocol

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageError,
    StorageFullError,
    UnsupportedFormatError,
)
from raftq_cluster.backends.raft.storage.files import File, Files, publish
from raftq_cluster.backends.raft.storage.segments import SEGMENT_BYTES

VERSION: Final = 1
MAX_CHUNK_BYTES: Final = 72 << 20
"""Size limit of a chunk. It is large enough for a whole batch of records with the largest values."""
MAX_CONFIG_BYTES: Final = 1 << 20
"""Size limit of the config (the member list and the log format) at the start of a snapshot."""
LOG_RESERVE_BYTES: Final = SEGMENT_BYTES
"""Disk space that a received snapshot must leave free, so that the log can continue in a new segment."""

_SUFFIX: Final = ".snap"
_TEMPORARY: Final = ".new"
_HEADER: Final = Struct("<8sIIQQ")  # magic, version, config bytes, index, term
_CRC: Final = Struct("<I")
_FRAME: Final = Struct("<II")  # chunk bytes, CRC of the chunk
# The trailer's fields: magic, chunk count, offset after the last chunk, total size of the referenced values, digest.
_TRAILER: Final = Struct("<8sQQQ16s")
_MAGIC: Final = b"RAFTQSNP"
_END_MAGIC: Final = b"RAFTQEND"


@dataclass(frozen=True, slots=True, order=True)
class SnapshotInfo:
    """Identifies a snapshot by the last log entry that it covers. Instances sort from oldest to newest."""

    index: int
    term: int


def _file_name(info: SnapshotInfo) -> str:
    return f"{info.index:020d}-{info.term:020d}{_SUFFIX}"


def _parse_file_name(name: str) -> SnapshotInfo | None:
    index, _, term = name.removesuffix(_SUFFIX).partition("-")
    info = SnapshotInfo(int(index), int(term)) if index.isdecimal() and term.isdecimal() else None
    return info if info and _file_name(info) == name else None


def _pack_trailer(chunk_count: int, frames_end: int, value_bytes: int, digest: bytes) -> bytes:
    trailer = _TRAILER.pack(_END_MAGIC, chunk_count, frames_end, value_bytes, digest)
    return trailer + _CRC.pack(zlib.crc32(trailer))


def _check_header(header: bytes, crc: bytes, info: SnapshotInfo, path: Path) -> None:
    """Check a snapshot's header, which includes its metadata. The CRC also detects a wrong magic number."""
    _, version, _, index, term = _HEADER.unpack_from(header)
    if crc != _CRC.pack(zlib.crc32(header)) or SnapshotInfo(index, term) != info:
        raise CorruptError(path, 0, "the header is damaged")
    if version != VERSION:
        raise UnsupportedFormatError(
            path, f"has format {version}, this node reads format {VERSION}"
        )


class SnapshotWriter:
    """A snapshot that is being written to the temporary file ``path``.

    Call ``write`` on the event loop; the other methods may run in another thread.
    Every method can raise ``StorageFullError`` or ``StorageFailedError``. Call ``abort`` after such an error.
    """

    def __init__(self, files: Files, path: Path, info: SnapshotInfo, config: bytes) -> None:
        self.info = info
        self.value_bytes = 0
        """The total size of the values that the chunks reference in value files. Set it before ``finish``."""
        self._files = files
        self._directory = path.parent
        self._file = files.create(path)
        self._offset = 0
        self._chunk_count = 0
        self._digest = hashlib.blake2b(digest_size=16)
        header = _HEADER.pack(_MAGIC, VERSION, len(config), info.index, info.term) + config
        try:
            self._append(header + _CRC.pack(zlib.crc32(header)), header)
        except StorageError:
            self.abort()
            raise

    @property
    def size(self) -> int:
        """Bytes written so far."""
        return self._offset

    def write(self, chunk: bytes) -> None:
        """Add a chunk (1 to ``MAX_CHUNK_BYTES`` bytes). Cheap; syncs nothing."""
        if not 0 < len(chunk) <= MAX_CHUNK_BYTES:
            raise ValueError(f"a chunk of {len(chunk)} bytes is not within 1..{MAX_CHUNK_BYTES}")
        frame = _FRAME.pack(len(chunk), zlib.crc32(chunk))
        self._append(frame + chunk, frame)
        self._chunk_count += 1

    def _append(self, data: bytes, digested: bytes) -> None:
        """Write ``data`` to the file, and add ``digested`` to the file's digest.

        For a chunk, ``digested`` is only the chunk's size and CRC.
        """
        self._file.write(data, self._offset)
        self._digest.update(digested)
        self._offset += len(data)

    def sync(self) -> None:
        """Sync the data written so far. Blocks. Call this periodically, so that ``finish`` has little to sync."""
        self._file.sync_data()

    def finish(self) -> None:
        """Write the trailer, sync the file and rename it to its final name. Blocks. Write nothing afterwards."""
        self.seal()
        self.publish()

    def seal(self) -> None:
        """Write the trailer. Calling this and then ``publish`` is the same as calling ``finish``."""
        trailer = _pack_trailer(
            self._chunk_count, self._offset, self.value_bytes, self._digest.digest()
        )
        self._file.write(_FRAME.pack(0, 0) + trailer, self._offset)

    def publish(self) -> None:
        """Sync the file and rename it to its final name. Call ``seal`` first."""
        publish(self._files, self._file, self._directory / _file_name(self.info))

    def abort(self) -> None:
        """Delete the unfinished file. Does nothing once the snapshot has its final name."""
        self._file.close()
        if self._file.path.name in self._files.names(self._directory):
            self._files.unlink(self._file.path)


class SnapshotReader:
    """A complete snapshot, open for reading. Its header and its trailer are already checked."""

    def __init__(self, file: File, info: SnapshotInfo) -> None:
        self.info = info
        self.size = file.size()
        """Size of the file in bytes."""
        self._file = file
        self._trailer_offset = self.size - _TRAILER.size - _CRC.size
        header = self._read_header()
        self.config = header[_HEADER.size :]
        """The metadata that was passed to ``SnapshotStore.begin``."""
        self._header_digest = hashlib.blake2b(header, digest_size=16)
        # The file offset at which the first chunk's size and CRC are stored.
        self._first_frame = len(header) + _CRC.size
        self._chunk_count, self._frames_end, value_bytes, self._expected_digest = (
            self._read_trailer()
        )
        self.value_bytes = value_bytes
        """The total size of the values that the chunks reference in value files."""

    def _read_header(self) -> bytes:
        """Check the header, and return it with the config and without the CRC."""
        header = self._file.read(_HEADER.size, 0)
        if len(header) < _HEADER.size:
            raise self._corrupt_error(0, "the header is cut off")
        config_bytes = _HEADER.unpack(header)[2]
        header += self._file.read(min(config_bytes, MAX_CONFIG_BYTES), _HEADER.size)
        _check_header(header, self._file.read(_CRC.size, len(header)), self.info, self._file.path)
        return header

    def _read_trailer(self) -> tuple[int, int, int, bytes]:
        """Check the trailer, and return its fields.

        They are the chunk count, the offset after the last chunk, the size of the referenced values, and the digest.
        """
        data = self._file.read(_TRAILER.size + _CRC.size, max(self._trailer_offset, 0))
        trailer = data[: _TRAILER.size]
        if data[_TRAILER.size :] != _CRC.pack(zlib.crc32(trailer)):
            raise self._corrupt_error(self._trailer_offset, "the trailer is damaged")
        _, chunk_count, frames_end, value_bytes, digest = _TRAILER.unpack(trailer)
        if frames_end + _FRAME.size != self._trailer_offset:
            raise self._corrupt_error(self._trailer_offset, "the trailer is not where it belongs")
        return chunk_count, frames_end, value_bytes, digest

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks in order. Each chunk's CRC is checked at once, and the digest after the last chunk.

        Raises:
            CorruptError: bytes are damaged or missing. Discard the chunks that were already yielded.
        """
        offset = self._first_frame
        digest = self._header_digest.copy()
        for _ in range(self._chunk_count):
            frame = self._file.read(_FRAME.size, offset)
            chunk = self._read_chunk(frame, offset)
            digest.update(frame)
            offset += _FRAME.size + len(chunk)
            yield chunk
        end_frame = self._file.read(_FRAME.size, offset)
        if offset != self._frames_end or any(end_frame) or digest.digest() != self._expected_digest:
            raise self._corrupt_error(offset, "the chunks are not those that were written")

    def sections(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the whole file as ``(raw bytes, chunk)`` pairs. Raises as ``chunks`` does.

        For the header and the trailer, the chunk is b"".
        """
        yield self._file.read(self._first_frame, 0), b""
        for chunk in self.chunks():
            yield _FRAME.pack(len(chunk), zlib.crc32(chunk)) + chunk, chunk
        yield self._file.read(self.size - self._frames_end, self._frames_end), b""

    def _read_chunk(self, frame: bytes, offset: int) -> bytes:
        """Read and check a chunk. ``frame`` is the chunk's header (size and CRC), which was read at ``offset``."""
        reason = "a chunk is damaged"
        if len(frame) != _FRAME.size:
            raise self._corrupt_error(offset, reason)
        size, crc = _FRAME.unpack(frame)
        start = offset + _FRAME.size
        if start + size > self._frames_end:
            raise self._corrupt_error(offset, reason)
        chunk = self._file.read(size, start)
        # An empty chunk means damage too, because the writer never writes one.
        if not chunk or zlib.crc32(chunk) != crc:
            raise self._corrupt_error(offset, reason)
        return chunk

    def _corrupt_error(self, offset: int, reason: str) -> CorruptError:
        return CorruptError(self._file.path, max(offset, 0), reason)

    def read_at(self, offset: int, size: int) -> bytes:
        """Return raw bytes of the file for sending to another node. They are unchecked; the receiver checks them."""
        return self._file.read(size, offset)

    def close(self) -> None:
        """Close the file. If the snapshot was pruned while it was open, this frees its disk space."""
        self._file.close()


class Attachments(Protocol):
    """Stores the task values that are sent after each chunk of a snapshot. All methods may block."""

    def rewrite(self, config: bytes, chunk: bytes) -> Generator[int, bytes, bytes]:
        """Receive the values that follow a chunk, and return the chunk to store.

        The generator yields the length of each value, and the caller sends it that many bytes.
        """
        ...

    def flush(self) -> None:
        """Make the values durable."""
        ...

    def discard(self) -> None:
        """Delete the values."""
        ...


class ReceivedSnapshot:
    """A snapshot that is arriving from another node. Each chunk is followed by its tasks' values.

    ``write`` only buffers bytes, on the event loop. The other methods check and store the bytes. They block, and may
    run in another thread. Call ``sync`` during the transfer, and ``open`` and ``publish`` at its end.

    Those three methods raise ``CorruptError`` if the bytes are not the announced snapshot. They can also raise
    ``UnsupportedFormatError``, ``StorageFullError``, ``StorageFailedError``, and the errors of ``attachments``. After
    any error, call ``abort``.
    """

    def __init__(
        self,
        files: Files,
        path: Path,
        info: SnapshotInfo,
        size: int,
        attachments: Attachments,
        *,
        log_reserve_bytes: int,
    ) -> None:
        self.info = info
        self.size = size
        self.received_bytes = 0
        """Number of bytes received so far."""
        self._files = files
        self._path = path
        self._attachments = attachments
        self._log_reserve_bytes = log_reserve_bytes
        # Bytes that ``write`` has queued for the parsing thread.
        self._pending: deque[bytes] = deque()
        self._buffer = bytearray()
        self._writer: SnapshotWriter | None = None  # set once the header is parsed
        self._is_complete = False
        # True once the file may have its final name. ``abort`` must then keep the value files.
        self._is_published = False
        self._parser = self._parse()
        self._needed_bytes = next(self._parser)

    def write(self, data: bytes) -> None:
        """Buffer the next received bytes."""
        if self.received_bytes + len(data) > self.size:
            raise ValueError(f"received more than the snapshot's {self.size} bytes")
        self._pending.append(data)
        self.received_bytes += len(data)

    def sync(self) -> None:
        """Store and sync the buffered bytes. Call this periodically, so that the buffer stays small."""
        self._parse_pending()
        if self._writer is not None:
            self._writer.sync()

    def _parse_pending(self) -> None:
        buffer = self._buffer
        for _ in range(len(self._pending)):
            buffer += self._pending.popleft()
            while len(buffer) >= self._needed_bytes:
                piece = bytes(buffer[: self._needed_bytes])
                del buffer[: self._needed_bytes]
                self._needed_bytes = self._parser.send(piece)

    def _parse(self) -> Generator[int, bytes, None]:
        """Parse the stream. The generator yields how many bytes it needs next, and the caller sends them."""
        header = yield _HEADER.size
        header += yield min(_HEADER.unpack(header)[2], MAX_CONFIG_BYTES)
        _check_header(header, (yield _CRC.size), self.info, self._path)
        config = header[_HEADER.size :]
        digest = hashlib.blake2b(header, digest_size=16)
        self._writer = writer = SnapshotWriter(self._files, self._path, self.info, config)
        chunk_count = 0
        frames_end = writer.size
        while any(frame := (yield _FRAME.size)):
            size, crc = _FRAME.unpack(frame)
            chunk = (yield size) if size <= MAX_CHUNK_BYTES else b""
            if not chunk or zlib.crc32(chunk) != crc:
                raise CorruptError(self._path, frames_end, "a chunk is damaged")
            writer.write((yield from self._attachments.rewrite(config, chunk)))
            digest.update(frame)
            chunk_count = chunk_count + 1
            frames_end = frames_end + _FRAME.size + size
        writer.value_bytes = self.size - (frames_end + _FRAME.size + _TRAILER.size + _CRC.size)
        trailer = yield _TRAILER.size + _CRC.size
        if writer.value_bytes < 0 or trailer != _pack_trailer(
            chunk_count, frames_end, writer.value_bytes, digest.digest()
        ):
            raise CorruptError(self._path, frames_end, "the trailer is damaged")
        self._attachments.flush()
        writer.seal()
        self._is_complete = True
        yield 1
        raise CorruptError(self._path, frames_end, "there are bytes after the trailer")

    def _complete(self) -> SnapshotWriter:
        self._parse_pending()
        if self._writer is None or not self._is_complete:
            raise CorruptError(self._path, self.received_bytes, "the snapshot is cut off")
        return self._writer

    def open(self) -> SnapshotReader:
        """Store the rest of the fully received snapshot, and open its file for reading."""
        self._complete()
        file = self._files.open(self._path)
        try:
            return SnapshotReader(file, self.info)
        except BaseException:
            file.close()
            raise

    def publish(self) -> None:
        """Sync the file and rename it to its final name. Write nothing afterwards."""
        writer = self._complete()
        # Values take more space than ``size`` says. If the log could not start a segment, the snapshot could not be
        # installed, and yet it would keep its space, because a restart needs a published snapshot.
        if self._files.free_bytes(self._path.parent) < self._log_reserve_bytes:
            raise StorageFullError(self._path, "it leaves no space for the log")
        # Set the flag before the rename, because the rename may take effect even if it reports a disk error. The flag
        # keeps ``abort`` from deleting the value files that the renamed snapshot needs.
        self._is_published = True
        try:
            writer.publish()
        except StorageFullError:  # the rename failed, so the file has its temporary name
            self._is_published = False
            raise

    def abort(self) -> None:
        """Delete the unfinished file and its values. Does nothing once the snapshot has its final name. Idempotent."""
        if self._writer is not None:
            self._writer.abort()
        if not self._is_published:
            self._attachments.discard()


class SnapshotStore:
    """The snapshots in one directory, which must exist. Unfinished files of an earlier process are deleted at once."""

    def __init__(
        self, files: Files, directory: Path, log_reserve_bytes: int = LOG_RESERVE_BYTES
    ) -> None:
        self._files = files
        self._directory = directory
        self._log_reserve_bytes = log_reserve_bytes
        self._received_count = 0
        for name in files.names(directory):
            if name.endswith(_TEMPORARY):
                files.unlink(directory / name)
        files.sync_directory(directory)

    def begin(self, index: int, term: int, config: bytes) -> SnapshotWriter:
        """Start writing a snapshot of the state as of log index ``index``.

        Do not write two snapshots with the same index and term at once, because they would use the same file.

        Raises:
            StorageFullError: there is no space; nothing has changed.
            StorageFailedError: the disk has failed.
        """
        if len(config) > MAX_CONFIG_BYTES:
            raise ValueError(f"a config of {len(config)} bytes exceeds {MAX_CONFIG_BYTES}")
        info = SnapshotInfo(index, term)
        path = self._directory / (_file_name(info) + _TEMPORARY)
        return SnapshotWriter(self._files, path, info, config)

    def receivable_bytes(self) -> int:
        """Return the size of the largest snapshot that ``receive`` accepts now; may be negative."""
        return self._files.free_bytes(self._directory) - self._log_reserve_bytes

    def receive(self, info: SnapshotInfo, size: int, attachments: Attachments) -> ReceivedSnapshot:
        """Start receiving a snapshot of ``size`` bytes, with its values, from another node.

        Raises:
            StorageFullError: there is not enough space for both the snapshot and the log; nothing has changed.
            StorageFailedError: the disk has failed.
        """
        if size > self.receivable_bytes():
            raise StorageFullError(self._directory, f"there is no space for {size} bytes")
        self._received_count += 1
        path = self._directory / f"{_file_name(info)}.{self._received_count}{_TEMPORARY}"
        return ReceivedSnapshot(
            self._files, path, info, size, attachments, log_reserve_bytes=self._log_reserve_bytes
        )

    def latest(self) -> SnapshotReader | None:
        """Open the newest snapshot, or return None if there is none. The caller must close the reader.

        Raises:
            CorruptError: the snapshot is damaged. An older snapshot is never used instead.
            UnsupportedFormatError: it was written by a newer version.
        """
        infos = self._list_snapshots()
        if not infos:
            return None
        file = self._files.open(self._directory / _file_name(infos[-1]))
        try:
            return SnapshotReader(file, infos[-1])
        except BaseException:
            file.close()
            raise

    def prune(self) -> None:
        """Delete all snapshots except the newest. Blocks, and can be slow for large files."""
        for info in self._list_snapshots()[:-1]:
            self._files.unlink(self._directory / _file_name(info))

    def _list_snapshots(self) -> list[SnapshotInfo]:
        infos = (_parse_file_name(name) for name in self._files.names(self._directory))
        return sorted(info for info in infos if info)
