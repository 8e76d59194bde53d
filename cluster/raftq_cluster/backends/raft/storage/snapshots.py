"""Snapshot files: the state as of one log index, in chunks with checksums.

A snapshot gets its final name only when it is completely on disk. The reader checks every chunk, the number of chunks,
and a digest over all of them. This module does not interpret chunks, and does not decide when to take a snapshot.

    header | config | CRC | frame | chunk | frame | chunk | ... | frame of zeros | trailer | CRC

A frame has the size and the CRC of the chunk after it. The config is the caller's metadata: the member list and the
log format. ``DESIGN.md`` has the details.
"""

import hashlib
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from struct import Struct
from typing import Final

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageError,
    StorageFullError,
    UnsupportedFormatError,
)
from raftq_cluster.backends.raft.storage.files import File, Files, publish

VERSION: Final = 1
MAX_CHUNK_BYTES: Final = 64 << 20
"""Size limit of a chunk. It is large enough for a whole batch of records with the largest values."""
MAX_CONFIG_BYTES: Final = 1 << 20
"""Size limit of the config in a snapshot's header."""
LOG_RESERVE_BYTES: Final = 64 << 20
"""Disk space that a received snapshot must leave free, so that the log can still grow by a few segments."""

_SUFFIX: Final = ".snap"
_TEMPORARY: Final = ".new"
_HEADER: Final = Struct("<8sIIQQ")  # magic, version, config bytes, index, term
_CRC: Final = Struct("<I")
_FRAME: Final = Struct("<II")  # chunk bytes, CRC of the chunk
_TRAILER: Final = Struct("<8sQQ16s")  # magic, chunks, offset of the frame of zeros, digest
_MAGIC: Final = b"RAFTQSNP"
_END_MAGIC: Final = b"RAFTQEND"


@dataclass(frozen=True, slots=True, order=True)
class SnapshotInfo:
    """The last log entry that a snapshot covers. Infos can be compared."""

    index: int
    term: int


def _file_name(info: SnapshotInfo) -> str:
    return f"{info.index:020d}-{info.term:020d}{_SUFFIX}"


def _parse_file_name(name: str) -> SnapshotInfo | None:
    index, _, term = name.removesuffix(_SUFFIX).partition("-")
    info = SnapshotInfo(int(index), int(term)) if index.isdecimal() and term.isdecimal() else None
    return info if info and _file_name(info) == name else None


class SnapshotWriter:
    """A snapshot that is being written. Call ``write`` on the event loop; the other methods may run in another thread.

    Every method can raise ``StorageFullError`` or ``StorageFailedError``. Call ``abort`` after such an error.
    """

    def __init__(self, files: Files, directory: Path, info: SnapshotInfo, config: bytes) -> None:
        self.info = info
        self._files = files
        self._directory = directory
        self._file = files.create(directory / (_file_name(info) + _TEMPORARY))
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
        """Write ``data``, and add ``digested`` to the digest. Of a chunk, only the frame with its CRC is digested."""
        self._file.write(data, self._offset)
        self._digest.update(digested)
        self._offset += len(data)

    def sync(self) -> None:
        """Sync the data written so far. Blocks. Call this periodically, so that ``finish`` has little to sync."""
        self._file.sync_data()

    def finish(self) -> None:
        """Write the trailer, sync the file and rename it to its final name. Blocks. Write nothing afterwards."""
        trailer = _TRAILER.pack(_END_MAGIC, self._chunk_count, self._offset, self._digest.digest())
        end_frame = _FRAME.pack(0, 0)
        self._file.write(end_frame + trailer + _CRC.pack(zlib.crc32(trailer)), self._offset)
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
        self._first_frame = len(header) + _CRC.size  # an offset, like ``_frames_end``
        self._chunk_count, self._frames_end, self._expected_digest = self._read_trailer()

    def _read_header(self) -> bytes:
        """Check the header, and return it with the config and without the CRC."""
        header = self._file.read(_HEADER.size, 0)
        if len(header) < _HEADER.size:
            raise self._corrupt_error(0, "the header is cut off")
        _, version, config_bytes, index, term = _HEADER.unpack(header)  # the CRC covers the magic
        header += self._file.read(min(config_bytes, MAX_CONFIG_BYTES), _HEADER.size)
        crc = self._file.read(_CRC.size, len(header))
        if crc != _CRC.pack(zlib.crc32(header)) or SnapshotInfo(index, term) != self.info:
            raise self._corrupt_error(0, "the header is damaged")
        if version != VERSION:
            reason = f"has format {version}, this node reads format {VERSION}"
            raise UnsupportedFormatError(self._file.path, reason)
        return header

    def _read_trailer(self) -> tuple[int, int, bytes]:
        """Check the trailer, and return the chunk count, the offset after the last chunk, and the digest."""
        data = self._file.read(_TRAILER.size + _CRC.size, max(self._trailer_offset, 0))
        trailer = data[: _TRAILER.size]
        if data[_TRAILER.size :] != _CRC.pack(zlib.crc32(trailer)):
            raise self._corrupt_error(self._trailer_offset, "the trailer is damaged")
        _, chunk_count, frames_end, digest = _TRAILER.unpack(trailer)
        if frames_end + _FRAME.size != self._trailer_offset:
            raise self._corrupt_error(self._trailer_offset, "the trailer is not where it belongs")
        return chunk_count, frames_end, digest

    def chunks(self) -> Iterator[bytes]:
        """Yield the chunks in order. Each chunk's CRC is checked at once, and the digest after the last chunk.

        Raises:
            CorruptError: bytes are damaged or missing. Discard the chunks that were already yielded.
        """
        offset, digest = self._first_frame, self._header_digest.copy()
        for _ in range(self._chunk_count):
            frame = self._file.read(_FRAME.size, offset)
            chunk = self._read_chunk(frame, offset)
            digest.update(frame)
            offset += _FRAME.size + len(chunk)
            yield chunk
        end_frame = self._file.read(_FRAME.size, offset)
        if offset != self._frames_end or any(end_frame) or digest.digest() != self._expected_digest:
            raise self._corrupt_error(offset, "the chunks are not those that were written")

    def _read_chunk(self, frame: bytes, offset: int) -> bytes:
        """Return the chunk after the frame at ``offset``. A short frame or an impossible size counts as damage."""
        reason = "a chunk is damaged"
        if len(frame) != _FRAME.size:
            raise self._corrupt_error(offset, reason)
        size, crc = _FRAME.unpack(frame)
        start = offset + _FRAME.size
        if start + size > self._frames_end:
            raise self._corrupt_error(offset, reason)
        chunk = self._file.read(size, start)
        if not chunk or zlib.crc32(chunk) != crc:  # no empty chunk is ever written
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


class ReceivedSnapshot:
    """A snapshot that arrives from another node. Call ``write`` on the event loop.

    The other methods block and may run in another thread: ``sync`` while more is written, then ``open`` and
    ``publish``. ``number`` makes the file's temporary name unique.
    """

    def __init__(
        self, files: Files, directory: Path, info: SnapshotInfo, size: int, number: int
    ) -> None:
        self.info = info
        self.size = size
        self.received_bytes = 0
        """Number of bytes received so far."""
        self._files = files
        self._directory = directory
        self._path = directory / f"{_file_name(info)}.{number}{_TEMPORARY}"
        self._file = files.create(self._path)

    def write(self, data: bytes) -> None:
        """Append the next received bytes, without syncing.

        Raises:
            StorageFullError: there is no space; call ``abort``.
            StorageFailedError: the disk has failed.
        """
        if self.received_bytes + len(data) > self.size:
            raise ValueError(f"received more than the snapshot's {self.size} bytes")
        self._file.write(data, self.received_bytes)
        self.received_bytes += len(data)

    def sync(self) -> None:
        """Sync the data written so far. Call this periodically, so that ``publish`` has little to sync."""
        self._file.sync_data()

    def open(self) -> SnapshotReader:
        """Open the fully received file for reading. It is verified only after all its ``chunks`` have been read.

        Raises:
            CorruptError: the file is not a snapshot, or not the one that was announced.
            UnsupportedFormatError: a newer version has written it.
        """
        file = self._files.open(self._path)
        try:
            return SnapshotReader(file, self.info)
        except BaseException:
            file.close()
            raise

    def publish(self) -> None:
        """Sync the file and rename it to its final name. Verify all chunks first, and write nothing afterwards."""
        publish(self._files, self._file, self._directory / _file_name(self.info))

    def abort(self) -> None:
        """Delete the unfinished file. Does nothing once the snapshot has its final name. Idempotent."""
        self._file.close()
        if self._path.name in self._files.names(self._directory):
            self._files.unlink(self._path)


class SnapshotStore:
    """The snapshots in one directory, which must exist. Unfinished files of an earlier process are deleted at once."""

    def __init__(self, files: Files, directory: Path) -> None:
        self._files = files
        self._directory = directory
        self._received_count = 0
        for name in files.names(directory):
            if name.endswith(_TEMPORARY):
                files.unlink(directory / name)
        files.sync_directory(directory)

    def begin(self, index: int, term: int, config: bytes) -> SnapshotWriter:
        """Start the snapshot of the state as of ``index``; one at a time per index and term.

        Raises:
            StorageFullError: there is no space; nothing has changed.
            StorageFailedError: the disk has failed.
        """
        if len(config) > MAX_CONFIG_BYTES:
            raise ValueError(f"a config of {len(config)} bytes exceeds {MAX_CONFIG_BYTES}")
        return SnapshotWriter(self._files, self._directory, SnapshotInfo(index, term), config)

    def receive(self, info: SnapshotInfo, size: int) -> ReceivedSnapshot:
        """Start receiving a snapshot of ``size`` bytes from another node.

        Raises:
            StorageFullError: there is not enough space for both the snapshot and the log; nothing has changed.
            StorageFailedError: the disk has failed.
        """
        needed_bytes = self._files.free_bytes(self._directory) - LOG_RESERVE_BYTES
        if size > needed_bytes:
            raise StorageFullError(self._directory, f"there is no space for {size} bytes")
        self._received_count += 1
        return ReceivedSnapshot(self._files, self._directory, info, size, self._received_count)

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
