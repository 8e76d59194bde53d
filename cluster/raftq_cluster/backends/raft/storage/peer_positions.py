"""Store the last log position (term and index) that each other member has reported, in ``DIR/positions``.

``checks.peer_positions`` uses the positions to detect a member whose data directory was replaced by an older copy.

The file has two slots with a CRC each. They are written alternately, so that a torn write leaves the older slot intact.
If neither slot is readable, the node starts without positions.

Each slot has 8 KiB, and holds these fields:

    8 bytes    the magic string "RAFTQWT1"
    8 bytes    a sequence number, which shows which slot is newer
    4 bytes    the length of the body
    4 bytes    the CRC of all other fields
    the body   a MessagePack map from the id of a member's data directory to its (term, index)
"""

import logging
import zlib
from collections.abc import Mapping
from pathlib import Path
from struct import Struct
from typing import Final, TypeAlias

import msgpack

from raftq_cluster.backends.raft.storage.files import File, Files

_log: Final = logging.getLogger(__name__)

FILE_NAME: Final = "positions"
# Enough for the largest cluster: 64 members, at about 40 bytes each.
_SLOT_BYTES: Final = 8192
_SLOTS: Final = 2
_HEAD: Final = Struct("<8sQI")  # magic, sequence, bytes of the body
_CRC: Final = Struct("<I")
_BODY_START: Final = _HEAD.size + _CRC.size
_MAGIC: Final = b"RAFTQWT1"

Positions: TypeAlias = Mapping[str, tuple[int, int]]
"""The positions that members have reported: id of the member's data directory -> (term, index)."""


class PeerPositionsFile:
    """The ``positions`` file. Create instances with ``open``. All methods block, and calls must not overlap."""

    def __init__(self, files: Files, directory: Path) -> None:
        self._files = files
        self._directory = directory
        self._file: File | None = None
        self._sequence = 0
        self.positions: Positions = {}
        """The positions that the file contained when it was opened."""

    @classmethod
    def open(cls, files: Files, directory: Path) -> "PeerPositionsFile":
        """Read the file, if there is one.

        Raises:
            StorageFailedError: the disk has failed.
        """
        opened = cls(files, directory)
        if FILE_NAME in files.names(directory):
            opened._file = file = files.open(directory / FILE_NAME)
            slots = [_parse(file.read(_SLOT_BYTES, slot * _SLOT_BYTES)) for slot in range(_SLOTS)]
            opened._sequence, opened.positions = max(slots, key=_sequence_of)
            if not opened._sequence:
                _log.warning("%s holds nothing that can be read", file.path)
        return opened

    def write(self, positions: Positions) -> None:
        """Replace the stored positions. They are durable on return.

        Raises:
            StorageFullError: the new positions were not stored; the previous ones remain.
            StorageFailedError: the disk has failed.
        """
        body: bytes = msgpack.packb(dict(positions))
        assert len(body) <= _SLOT_BYTES - _BODY_START, "the positions do not fit into a slot"
        sequence = self._sequence + 1
        head = _HEAD.pack(_MAGIC, sequence, len(body))
        crc = _CRC.pack(zlib.crc32(body, zlib.crc32(head)))
        file = self._file or self._create()
        file.write(head + crc + body, sequence % _SLOTS * _SLOT_BYTES)
        file.sync_data()
        self._sequence = sequence

    def _create(self) -> File:
        path = self._directory / FILE_NAME
        file = self._files.create(path)
        try:
            file.allocate(_SLOTS * _SLOT_BYTES)
            file.sync()
            self._files.sync_directory(self._directory)
        except BaseException:
            file.close()
            self._files.unlink(path)
            raise
        self._file = file
        return file

    def close(self) -> None:
        """Close the file. Idempotent."""
        if self._file is not None:
            self._file.close()


def _sequence_of(slot: tuple[int, Positions]) -> int:
    return slot[0]


def _parse(slot: bytes) -> tuple[int, Positions]:
    """Return the sequence number and the positions in a slot, or ``(0, {})`` if the slot is empty or damaged."""
    if len(slot) < _BODY_START:
        return 0, {}
    magic, sequence, size = _HEAD.unpack_from(slot)
    body = slot[_BODY_START : _BODY_START + size]
    crc = _CRC.pack(zlib.crc32(body, zlib.crc32(slot[: _HEAD.size])))
    if magic != _MAGIC or slot[_HEAD.size : _BODY_START] != crc:
        return 0, {}
    return sequence, {
        data_dir_id: (term, index) for data_dir_id, (term, index) in msgpack.unpackb(body).items()
    }
