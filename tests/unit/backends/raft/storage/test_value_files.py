"""Clearing leaves each value file whole or empty, on any file system."""

from pathlib import Path
from typing import NoReturn

import pytest

from raftq_cluster.backends.raft.storage.errors import StorageFullError
from raftq_cluster.backends.raft.storage.files import DiskFile, DiskFiles
from raftq_cluster.backends.raft.storage.value_files import ValueFiles


@pytest.fixture
def values(tmp_path: Path) -> ValueFiles:
    values = ValueFiles(DiskFiles(), tmp_path)
    for _ in range(2):
        batch = values.begin()
        batch.add("id", b"value")
        values.write(batch)
    return values


def sizes(folder: Path) -> list[int]:
    return [path.stat().st_size for path in folder.iterdir()]


def test_clear_needs_no_atomic_truncation(
    values: ValueFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def free_blocks_but_keep_size(file: DiskFile, _size: int) -> None:  # as ZFS does at first
        file.write(bytes(file.size()), 0)

    monkeypatch.setattr(DiskFile, "truncate", free_blocks_but_keep_size)
    values.clear([1, 2])
    assert sizes(tmp_path) == [0, 0]


def test_clear_continues_after_an_interruption(
    values: ValueFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop(*_: object) -> NoReturn:
        raise InterruptedError

    with monkeypatch.context() as patch:
        patch.setattr(DiskFiles, "rename", stop)
        with pytest.raises(InterruptedError):
            values.clear([1, 2])
    values.clear([1, 2])
    assert sizes(tmp_path) == [0, 0]


def test_clear_makes_space_on_a_disk_that_takes_no_new_file(
    values: ValueFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_files: DiskFiles, path: Path) -> NoReturn:
        raise StorageFullError(path, "the disk is full")

    monkeypatch.setattr(DiskFiles, "create", refuse)
    values.clear([1, 2])
    assert sizes(tmp_path) == [0, 0]
