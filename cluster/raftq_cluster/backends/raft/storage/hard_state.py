"""Store Raft's hard state: the current term and the vote. A node that forgot them could vote twice in one term.

The file has two slots, which are written alternately, so that a write never touches the last durable state. Each slot
has two copies in separate blocks, so that one damaged block does no harm. Knows nothing of elections. Source: Raft,
figure 2 ("persistent state").
"""

import zlib
from collections.abc import Callable
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from raftq_cluster.backends.raft.storage.errors import CorruptError
from raftq_cluster.backends.raft.storage.files import File, Files, write_atomically

HARD_STATE_NAME: Final = "votes"
MAX_NAME_BYTES: Final = 64
"""Size limit of a node name in bytes. It is small enough that a whole state fits into one disk sector."""

_BLOCK_BYTES: Final = 4096
_COPIES: Final = 2
_SLOTS: Final = 2
_SLOT_BYTES: Final = _COPIES * _BLOCK_BYTES
# Fields: magic, sequence, term, length of ``voted_for`` plus 1 (0 means no vote), ``voted_for``.
_STATE: Final = Struct(f"<8sQQB{MAX_NAME_BYTES}s")
_CRC: Final = Struct("<I")
_MAGIC: Final = b"RAFTQVT1"


class _State(NamedTuple):
    sequence: int  # counts the writes; the state is stored in slot ``sequence % _SLOTS``
    term: int
    voted_for: str | None


class HardStateFile:
    """The current term and this node's vote in it. Made by ``create`` or ``open``. Use it from one thread only.

    ``set`` changes the state only in memory, and ``begin_sync`` writes it to the file later. This way, no part of the
    file is overwritten while it is being synced.

    ``identity`` seeds the checksums, so that another node's file is not accepted.
    """

    def __init__(
        self, file: File, identity: bytes, state: _State, take_write_number: Callable[[], int]
    ) -> None:
        self._file = file
        self._identity = identity
        self._durable = self._syncing = state
        self._take_write_number = take_write_number
        self.number = 0
        """The sequence number of the last change to the term or vote; 0 if there was none.

        Changes to the log take their numbers from the same counter.
        """
        self.term = state.term
        """The current term, durable or not."""
        self.voted_for = state.voted_for
        """The candidate that this node voted for in the current term; None if it has not voted."""

    @classmethod
    def create(
        cls, files: Files, directory: Path, identity: bytes, take_write_number: Callable[[], int]
    ) -> "HardStateFile":
        """Create the file with term 0 and no vote. Both slots are written, because ``open`` checks both."""
        write_atomically(
            files, directory / HARD_STATE_NAME, _encode_slot(_State(1, 0, None), identity) * _SLOTS
        )
        return cls.open(files, directory, identity, take_write_number)

    @classmethod
    def open(
        cls, files: Files, directory: Path, identity: bytes, take_write_number: Callable[[], int]
    ) -> "HardStateFile":
        """Open the file and read the newest state. That state is durable on return.

        The state is written again, because its last sync may have failed. See ``DESIGN.md``, "How a write becomes
        durable".

        Raises:
            CorruptError: one of the file's two slots is unreadable, because both copies of the state in it are damaged.
                Writes alternate between the slots, so the unreadable slot may have held the latest vote.
        """
        file = files.open(directory / HARD_STATE_NAME)
        slots = [_read_slot(file, slot, identity) for slot in range(_SLOTS)]
        state = _newest(slots)
        _write_slot(file, state, identity)
        file.sync_data()
        return cls(file, identity, state, take_write_number)

    def set(self, term: int, voted_for: str | None) -> int:
        """Change the term and vote in memory, and return the sequence number of this write.

        The node must not act on the change until ``Store.durable_number`` has reached that number.

        Raises:
            ValueError: ``term`` is below the current term, or ``voted_for`` is longer than ``MAX_NAME_BYTES``.
        """
        if term < self.term or len((voted_for or "").encode()) > MAX_NAME_BYTES:
            raise ValueError(f"no vote for {voted_for!r} in term {term} after term {self.term}")
        if (term, voted_for) != (self.term, self.voted_for):
            self.term, self.voted_for = term, voted_for
            self.number = self._take_write_number()
        return self.number

    def begin_sync(self) -> File | None:
        """Write the state and return the file to sync; None if the state is already durable. One sync at a time.

        Raises:
            StorageFullError: the state was not written; the next call tries again.
            StorageFailedError: the disk has failed.
        """
        durable = self._durable
        self._syncing = durable
        if (self.term, self.voted_for) == (durable.term, durable.voted_for):
            return None
        state = _State(durable.sequence + 1, self.term, self.voted_for)
        _write_slot(self._file, state, self._identity)
        self._syncing = state
        return self._file

    def end_sync(self) -> None:
        """Record that the state written by the last ``begin_sync`` is durable."""
        self._durable = self._syncing

    def close(self) -> None:
        """Close the file without syncing it."""
        self._file.close()


def _write_slot(file: File, state: _State, identity: bytes) -> None:
    file.write(_encode_slot(state, identity), state.sequence % _SLOTS * _SLOT_BYTES)


def _encode_slot(state: _State, identity: bytes) -> bytes:
    name = (state.voted_for or "").encode()
    size = 0 if state.voted_for is None else len(name) + 1
    fields = _STATE.pack(_MAGIC, state.sequence, state.term, size, name)
    block = fields + _CRC.pack(zlib.crc32(fields, zlib.crc32(identity)))
    return block.ljust(_BLOCK_BYTES, b"\0") * _COPIES


def _parse_block(block: bytes, identity: bytes) -> _State | None:
    fields = block[: _STATE.size]
    crc = block[_STATE.size : _STATE.size + _CRC.size]
    if crc != _CRC.pack(zlib.crc32(fields, zlib.crc32(identity))):
        return None
    _, sequence, term, size, name = _STATE.unpack(fields)
    try:
        return _State(sequence, term, name[: size - 1].decode() if size else None)
    except UnicodeDecodeError:  # this module never writes such a name, so the block is damaged
        return None


def _read_slot(file: File, slot: int, identity: bytes) -> _State:
    """Read the redundant copies of the state in one slot of the file, and return the newest intact copy."""
    states = []
    for copy in range(_COPIES):
        offset = slot * _SLOT_BYTES + copy * _BLOCK_BYTES
        if state := _parse_block(file.read(_BLOCK_BYTES, offset), identity):
            states.append(state)
    if not states:
        raise CorruptError(file.path, slot * _SLOT_BYTES, "the term and vote written here are lost")
    return _newest(states)


def _newest(states: list[_State]) -> _State:
    return max(states, key=lambda state: state.sequence)
