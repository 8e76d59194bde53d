"""Term and vote are stored atomically and durably."""

import errno
import json
import struct
import zlib
from itertools import count
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, Loss, VirtualDisk

from raftq_cluster.backends.raft.storage.errors import (
    CorruptError,
    StorageFailedError,
    StorageFullError,
)
from raftq_cluster.backends.raft.storage.hard_state import (
    HARD_STATE_NAME,
    MAX_NAME_BYTES,
    HardStateFile,
)

VECTORS = json.loads(
    (Path(__file__).parents[4] / "vectors" / "raft_storage.json").read_text("utf-8")
)
DATA = Path("/data")
PATH = DATA / HARD_STATE_NAME
BLOCK_BYTES = 4096
STATE_BYTES = 93


def created() -> tuple[VirtualDisk, HardStateFile]:
    disk = VirtualDisk()
    disk.make_directory(DATA)
    return disk, HardStateFile.create(disk, DATA, b"c1/n1", count(1).__next__)


def reopened(disk: VirtualDisk, identity: bytes = b"c1/n1") -> HardStateFile:
    return HardStateFile.open(disk, DATA, identity, count(1).__next__)


def sync(hard_state: HardStateFile) -> None:
    file = hard_state.begin_sync()
    if file:
        file.sync_data()
    hard_state.end_sync()


def state(hard_state: HardStateFile) -> tuple[int, str | None]:
    return hard_state.term, hard_state.voted_for


def test_hard_state_starts_at_term_0_without_vote() -> None:
    disk, hard_state = created()
    assert state(hard_state) == (0, None)
    disk.cut_power(Loss.EVERYTHING)
    assert state(reopened(disk)) == (0, None)


@pytest.mark.parametrize("voted_for", [None, "", "n1", "n" * MAX_NAME_BYTES, "knöten"])
def test_hard_state_survives_power_cut_after_sync(voted_for: str | None) -> None:
    disk, hard_state = created()
    hard_state.set(3, voted_for)
    assert state(hard_state) == (3, voted_for)
    sync(hard_state)
    disk.cut_power(Loss.EVERYTHING)
    assert state(reopened(disk)) == (3, voted_for)


def test_hard_state_is_written_only_when_sync_begins() -> None:
    disk, hard_state = created()
    hard_state.set(3, "n1")
    before = disk.calls
    hard_state.set(4, "n2")
    assert disk.calls == before
    disk.cut_power(Loss.NOTHING)
    assert state(reopened(disk)) == (0, None)


def test_set_numbers_changes_but_not_repeats() -> None:
    disk, _ = created()
    numbers = count(1)
    hard_state = HardStateFile.open(disk, DATA, b"c1/n1", numbers.__next__)
    assert (
        hard_state.set(1, "n1"),
        hard_state.set(2, None),
        hard_state.set(2, None),
        hard_state.set(2, "n1"),
    ) == (
        1,
        2,
        2,
        3,
    )
    assert next(numbers) == 4


def test_begin_sync_skips_unchanged_vote() -> None:
    _, hard_state = created()
    hard_state.set(1, "n1")
    sync(hard_state)
    assert hard_state.begin_sync() is None
    hard_state.set(2, "n1")
    hard_state.end_sync()
    assert hard_state.begin_sync() is not None


@pytest.mark.parametrize(("term", "name"), [(2, "n1"), (3, "n" * (MAX_NAME_BYTES + 1))])
def test_set_rejects_lower_term_and_overlong_name(term: int, name: str) -> None:
    _, hard_state = created()
    hard_state.set(3, "n2")
    with pytest.raises(ValueError, match="no vote for"):
        hard_state.set(term, name)
    assert state(hard_state) == (3, "n2")


@pytest.mark.parametrize("loss", list(Loss))
def test_torn_vote_write_keeps_durable_vote(loss: Loss) -> None:
    for seed in range(10):
        disk, hard_state = created()
        disk.rng.seed(seed)
        for term in (1, 2, 3):
            hard_state.set(term, "n1")
            sync(hard_state)
        hard_state.set(4, "n2")
        hard_state.begin_sync()
        disk.cut_power(loss)
        assert state(reopened(disk)) in {(3, "n1"), (4, "n2")}


def test_open_makes_vote_durable_after_kill() -> None:
    disk, hard_state = created()
    hard_state.set(1, "n2")
    hard_state.begin_sync()
    disk.kill()
    assert state(reopened(disk)) == (1, "n2")
    disk.cut_power(Loss.EVERYTHING)
    assert state(reopened(disk)) == (1, "n2")


@pytest.mark.parametrize("block", range(4))
def test_open_tolerates_one_corrupt_block(block: int) -> None:
    for states in range(1, 4):
        disk, hard_state = created()
        for term in range(1, states + 1):
            hard_state.set(term, f"n{term}")
            sync(hard_state)
        data = bytearray(disk.content(PATH))
        data[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] = bytes(BLOCK_BYTES)
        disk.kill()
        disk.replace(PATH, bytes(data))
        assert state(reopened(disk)) == (states, f"n{states}")


def test_open_repairs_corrupt_copy() -> None:
    disk, hard_state = created()
    hard_state.set(1, "n1")
    sync(hard_state)
    disk.kill()
    slot = 0  # the second write
    disk.flip(PATH, 8 * (slot * 2 * BLOCK_BYTES + 20))
    reopened(disk)
    disk.cut_power(Loss.EVERYTHING)
    disk.flip(PATH, 8 * (slot * 2 * BLOCK_BYTES + BLOCK_BYTES + 20))
    assert state(reopened(disk)) == (1, "n1")


@pytest.mark.parametrize("slot", [0, 1])
def test_open_rejects_slot_without_valid_copy(slot: int) -> None:
    disk, hard_state = created()
    hard_state.set(1, "n1")
    sync(hard_state)
    disk.kill()
    for copy in (0, 1):
        disk.flip(PATH, 8 * ((slot * 2 + copy) * BLOCK_BYTES + 20))
    with pytest.raises(CorruptError, match="the term and vote written here are lost") as corrupt:
        reopened(disk)
    assert (corrupt.value.path, corrupt.value.offset) == (PATH, slot * 2 * BLOCK_BYTES)


def test_open_detects_any_flipped_bit() -> None:
    disk, hard_state = created()
    hard_state.set(1, "n1")
    sync(hard_state)
    disk.kill()
    for bit in range(8 * STATE_BYTES):
        for copy in (0, 1):
            disk.flip(PATH, 8 * copy * BLOCK_BYTES + bit)
        with pytest.raises(CorruptError):
            reopened(disk)
        for copy in (0, 1):
            disk.flip(PATH, 8 * copy * BLOCK_BYTES + bit)
    assert state(reopened(disk)) == (1, "n1")


@pytest.mark.parametrize("size", [0, 50, BLOCK_BYTES])
def test_open_rejects_truncated_file(size: int) -> None:
    disk, _ = created()
    disk.kill()
    disk.replace(PATH, disk.content(PATH)[:size])
    with pytest.raises(CorruptError):
        reopened(disk)


def test_open_rejects_file_of_other_node() -> None:
    disk, _ = created()
    disk.kill()
    with pytest.raises(CorruptError):
        reopened(disk, b"c1/n2")


def test_vote_file_matches_golden_vector() -> None:
    disk, hard_state = created()
    hard_state.set(5, "n1")
    sync(hard_state)
    states = [disk.content(PATH)[block * BLOCK_BYTES :][:STATE_BYTES].hex() for block in (0, 2)]
    assert states == VECTORS["votes"]["hex"]


def test_open_repeats_interrupted_creation() -> None:
    disk = VirtualDisk()
    disk.make_directory(DATA)
    disk.replace(DATA / f"{HARD_STATE_NAME}.new", b"half")
    hard_state = HardStateFile.create(disk, DATA, b"c1/n1", count(1).__next__)
    assert state(hard_state) == (0, None)
    assert disk.names(DATA) == [HARD_STATE_NAME]


def test_vote_is_written_after_disk_full_clears() -> None:
    disk, hard_state = created()
    hard_state.set(1, "n1")
    disk.faults.append(Fault("write", errno.ENOSPC))
    with pytest.raises(StorageFullError):
        hard_state.begin_sync()
    sync(hard_state)
    disk.cut_power(Loss.EVERYTHING)
    assert state(reopened(disk)) == (1, "n1")


def test_begin_sync_raises_on_io_error() -> None:
    disk, hard_state = created()
    hard_state.set(1, "n1")
    disk.faults.append(Fault("write", errno.EIO))
    with pytest.raises(StorageFailedError):
        hard_state.begin_sync()


def test_close_releases_descriptor() -> None:
    disk, hard_state = created()
    hard_state.close()
    assert disk.opened == []


def test_open_rejects_invalid_name_despite_valid_checksum() -> None:
    disk, _ = created()
    fields = struct.pack("<8sQQB64s", b"RAFTQVT1", 1, 3, 3, b"\xff\xfe")
    crc = zlib.crc32(fields, zlib.crc32(b"c1/n1")).to_bytes(4, "little")
    disk.kill()
    disk.replace(PATH, (fields + crc).ljust(4096, b"\0") * 4)
    with pytest.raises(CorruptError):
        reopened(disk)
