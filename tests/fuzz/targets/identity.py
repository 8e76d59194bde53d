"""Fuzz the identity file of a data directory. It is either read as it was written, or refused."""

import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftq_cluster.backends.raft.storage.data_dir import IDENTITY_NAME, DataDir, NodeIdentity
from raftq_cluster.backends.raft.storage.errors import CorruptError, UnsupportedFormatError
from tests.fuzz.source import Source, corrupt
from tests.support.virtual.disk import VirtualDisk

DIRECTORY: Final = Path("/node")
PATH: Final = DIRECTORY / IDENTITY_NAME
DATA_DIR_ID: Final = "0123456789abcdef"
IDENTITIES: Final = (
    NodeIdentity(cluster_id="", node_id="n1", data_dir_id=DATA_DIR_ID),
    NodeIdentity(
        cluster_id="c1",
        node_id="n1",
        data_dir_id=DATA_DIR_ID,
        first_members=b"\x92\1\2",
        first_index=7,
    ),
)


def file_bytes(identity: NodeIdentity) -> bytes:
    """The bytes of an identity's file."""
    disk = VirtualDisk()
    directory = DataDir.open(disk, DIRECTORY)
    directory.save_identity(identity)
    return disk.content(PATH)


def fuzz(data: bytes) -> None:
    """Open a corrupted identity file, or raw bytes with or without a valid checksum."""
    source = Source(data)
    mode = source.below(4)
    if mode < 2:
        original = IDENTITIES[mode]
        content = corrupt(source, file_bytes(original))
    else:
        content = source.rest()
        if mode == 3:
            content += b"crc32 = %d\n" % zlib.crc32(content)
    disk = VirtualDisk()
    disk.make_directory(DIRECTORY)
    disk.replace(PATH, content)
    try:
        found = DataDir.open(disk, DIRECTORY).identity
    except (CorruptError, UnsupportedFormatError):
        assert mode > 1 or content != file_bytes(original), "an intact file was refused"
        return
    assert found is not None
    if mode < 2:
        assert found == original
        assert content == file_bytes(original)
    assert found.first_index is not True
    assert DataDir.open(_disk_with(content), DIRECTORY).identity == found


def _disk_with(content: bytes) -> VirtualDisk:
    disk = VirtualDisk()
    disk.make_directory(DIRECTORY)
    disk.replace(PATH, content)
    return disk


def seeds() -> Iterator[bytes]:
    """Yield corrupted and intact files for each of ``IDENTITIES``."""
    for number, identity in enumerate(IDENTITIES):
        yield bytes((number, 0, 0, 70, 0, 3))
        yield bytes((2,)) + file_bytes(identity)
        head, _, _ = file_bytes(identity).partition(b"crc32")
        yield bytes((3,)) + head
    yield b"\3format = 3\ncluster_id = 'c'\nnode_id = 'n'\n"
    yield b"\2format = 9\n"
