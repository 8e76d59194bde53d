"""The file of peer positions, under disk faults."""

import errno
from pathlib import Path

import pytest
from tests.support.virtual.disk import Fault, Loss, PowerCut, VirtualDisk

from raftq_cluster.backends.raft.storage.errors import StorageFailedError, StorageFullError
from raftq_cluster.backends.raft.storage.peer_positions import FILE_NAME, PeerPositionsFile

DIRECTORY = Path("/node")
FIRST = {"a" * 16: (1, 10)}
SECOND = {"a" * 16: (1, 10), "b" * 16: (2, 2**63)}
THIRD = {"a" * 16: (7, 3)}


@pytest.fixture
def disk():
    disk = VirtualDisk()
    disk.make_directory(DIRECTORY)
    return disk


def told(disk):
    checker = PeerPositionsFile.open(disk, DIRECTORY)
    checker.close()
    return dict(checker.positions)


def write(disk, *states):
    checker = PeerPositionsFile.open(disk, DIRECTORY)
    for state in states:
        checker.write(state)
    checker.close()


def test_peer_positions_file_starts_empty_and_uncreated(disk):
    assert told(disk) == {}
    assert disk.names(DIRECTORY) == []


def test_peer_positions_file_reads_last_write(disk):
    write(disk, FIRST, SECOND)
    assert told(disk) == SECOND
    write(disk, THIRD)
    assert told(disk) == THIRD


@pytest.mark.parametrize("loss", list(Loss))
@pytest.mark.parametrize("seed", range(5))
def test_write_is_atomic_under_power_cut_at_any_call(loss, seed):
    for cut_at in range(1, 1_000):
        disk = VirtualDisk(seed=seed)
        disk.make_directory(DIRECTORY)
        write(disk, FIRST, SECOND)
        disk.cut_at = disk.calls + cut_at
        try:
            write(disk, THIRD)
        except PowerCut:
            disk.cut_power(loss)
            assert told(disk) in (SECOND, THIRD)
        else:
            break
    assert cut_at > 2


@pytest.mark.parametrize("loss", list(Loss))
def test_first_write_is_atomic_under_power_cut_at_any_call(loss):
    for cut_at in range(1, 1_000):
        disk = VirtualDisk(seed=cut_at)
        disk.make_directory(DIRECTORY)
        disk.cut_at = disk.calls + cut_at
        try:
            write(disk, FIRST)
        except PowerCut:
            disk.cut_power(loss)
            assert told(disk) in ({}, FIRST)
            write(disk, SECOND)
            assert told(disk) == SECOND
        else:
            break
    assert cut_at > 4


def test_corrupt_state_falls_back_to_previous(disk):
    write(disk, FIRST, SECOND)
    disk.flip(DIRECTORY / FILE_NAME, 8 * 30)
    assert told(disk) == FIRST


@pytest.mark.parametrize("content", [b"", b"x", b"\xff" * 16_384, b"\0" * 16_384])
def test_unreadable_file_is_treated_as_empty(disk, content):
    write(disk, FIRST)
    disk.replace(DIRECTORY / FILE_NAME, content)
    assert told(disk) == {}
    write(disk, SECOND)
    assert told(disk) == SECOND


def test_write_on_full_disk_keeps_state_and_can_be_retried(disk):
    disk.faults.append(Fault("allocate", errno.ENOSPC))
    checker = PeerPositionsFile.open(disk, DIRECTORY)
    with pytest.raises(StorageFullError):
        checker.write(FIRST)
    assert disk.names(DIRECTORY) == []
    checker.write(SECOND)
    checker.close()
    assert told(disk) == SECOND


def test_write_raises_on_io_error(disk):
    disk.faults.append(Fault("sync_data", errno.EIO))
    with pytest.raises(StorageFailedError):
        write(disk, FIRST)
