"""Fuzz the files that store the term and vote, and the log positions of peers.

A corrupted vote file yields the latest state, or is refused. A corrupted positions file may yield an earlier state.
"""

import zlib
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.storage import hard_state
from raftq_cluster.backends.raft.storage.errors import CorruptError
from raftq_cluster.backends.raft.storage.hard_state import HardStateFile
from raftq_cluster.backends.raft.storage.peer_positions import PeerPositionsFile
from tests.fuzz.source import Source, corrupt
from tests.support.virtual.disk import VirtualDisk

DIRECTORY: Final = Path("/node")
IDENTITY: Final = b"c1/n1"
NAMES: Final = (None, "n1", "n2", "n" * 64, "\u00e9" * 32)
POSITIONS: Final = DIRECTORY / "positions"
VOTES: Final = DIRECTORY / hard_state.HARD_STATE_NAME


def fuzz(data: bytes) -> None:
    """Open a corrupted vote or positions file, or a crafted vote file with valid checksums."""
    source = Source(data)
    disk = VirtualDisk()
    disk.make_directory(DIRECTORY)
    (_votes, _votes, _crafted, _positions)[source.below(4)](source, disk)


def _opened(disk: VirtualDisk) -> HardStateFile:
    return HardStateFile.open(disk, DIRECTORY, IDENTITY, count(1).__next__)


def _votes(source: Source, disk: VirtualDisk) -> None:
    stored = HardStateFile.create(disk, DIRECTORY, IDENTITY, count(1).__next__)
    for _ in range(source.below(5)):
        stored.set(stored.term + source.below(3), source.pick(NAMES))
        if (file := stored.begin_sync()) is not None:
            file.sync_data()
        stored.end_sync()
    last = (stored.term, stored.voted_for)
    written = disk.content(VOTES)
    disk.replace(VOTES, corrupt(source, written))
    try:
        found = _opened(disk)
    except CorruptError:
        assert disk.content(VOTES) != written, "an intact file was refused"
        return
    assert (found.term, found.voted_for) == last
    again = _opened(disk)  # the first open may have repaired the file
    assert (again.term, again.voted_for) == last


def _crafted(source: Source, disk: VirtualDisk) -> None:
    content = b""
    for slot in range(4):
        if source.below(3):
            fields = hard_state._STATE.pack(
                source.pick((b"RAFTQVT1", b"RAFTQVT2")),
                source.pick((slot, 1, 2**64 - 1)),
                source.pick((0, 5, 2**64 - 1)),
                source.pick((0, 1, 3, 65, 66, 255)),
                source.blob(64),
            )
            crc = zlib.crc32(fields, zlib.crc32(IDENTITY))
            content += (fields + hard_state._CRC.pack(crc)).ljust(4096, b"\0")
        else:
            content += source.blob(100).ljust(4096, b"\0")
    disk.replace(VOTES, content)
    try:
        found = _opened(disk)
    except CorruptError:
        return
    assert 0 <= found.term < 2**64
    assert len((found.voted_for or "").encode()) <= hard_state.MAX_NAME_BYTES


def _positions(source: Source, disk: VirtualDisk) -> None:
    stored = PeerPositionsFile.open(disk, DIRECTORY)
    states: list[dict[str, tuple[int, int]]] = [{}]
    states += [{f"b{source.below(3)}": (source.below(99), number)} for number in range(4)]
    count = 1 + source.below(4)
    for state in states[1 : 1 + count]:
        stored.write(state)
    disk.replace(POSITIONS, corrupt(source, disk.content(POSITIONS)))
    found = PeerPositionsFile.open(disk, DIRECTORY)
    assert found.positions in states[: 1 + count]


def seeds() -> Iterator[bytes]:
    """Yield both files with each kind of corruption, and a crafted vote file."""
    for mode in (0, 3):
        for choice in range(6):
            yield bytes((mode, 3, 1, 1, 2, 2, 1, 3, 0, 0, 40, choice, 2, 1, 9, 9))
    yield bytes((2, *((1, 0, 0, 1, 2, 3, 2, 0x6E, 0x31) * 4)))
