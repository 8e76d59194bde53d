"""The real file layer: permissions, short writes, and the translation of OS errors."""

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest

from raftq_cluster.backends.raft.storage.errors import (
    StorageError,
    StorageFailedError,
    StorageFullError,
)
from raftq_cluster.backends.raft.storage.files import MIN_FREE_FILES, DiskFiles


def failing(error: int) -> Callable[..., NoReturn]:
    def fail(*_: object, **__: object) -> NoReturn:
        raise OSError(error, os.strerror(error))

    return fail


def test_disk_files_are_owner_only(tmp_path: Path) -> None:
    files = DiskFiles()
    directory = tmp_path / "data"
    files.make_directory(directory)
    files.create(directory / "a").close()
    files.lock(directory / "lock").release()
    modes = [
        path.stat().st_mode & 0o777 for path in (directory, directory / "a", directory / "lock")
    ]
    assert modes == [0o700, 0o600, 0o600]


def test_make_directory_keeps_mode_of_other_users_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tmp_path.chmod(0o2775)
    monkeypatch.setattr(Path, "chmod", failing(errno.EPERM))
    DiskFiles().make_directory(tmp_path)
    assert tmp_path.stat().st_mode & 0o7777 == 0o2775


def test_make_directory_handles_path_through_new_directory(tmp_path: Path) -> None:
    DiskFiles().make_directory(tmp_path / "new" / ".." / "data")
    assert (tmp_path / "data").is_dir()


def test_make_directory_tightens_mode_of_existing_directory(tmp_path: Path) -> None:
    directory = tmp_path / "data"
    directory.mkdir()
    directory.chmod(0o755)
    DiskFiles().make_directory(directory)
    assert directory.stat().st_mode & 0o777 == 0o700
    assert tmp_path.stat().st_mode & 0o777 == 0o700


def test_sync_directory_needs_no_new_descriptor_after_first_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = DiskFiles()
    files.sync_directory(tmp_path)
    monkeypatch.setattr(os, "open", failing(errno.EMFILE))
    files.sync_directory(tmp_path)


def test_sync_directory_descriptors_are_freed_with_disk_files(tmp_path: Path) -> None:
    opened = Path("/proc/self/fd")
    before = len(list(opened.iterdir()))
    DiskFiles().sync_directory(tmp_path)
    assert len(list(opened.iterdir())) == before


def test_write_continues_after_short_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    whole = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: whole(fd, data[:3], offset))
    file = DiskFiles().create(tmp_path / "a")
    file.write(b"0123456789", 5)
    assert file.read(100, 5) == b"0123456789"
    file.close()


def test_read_continues_after_short_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = DiskFiles().create(tmp_path / "a")
    file.write(b"0123456789", 0)
    whole = os.pread
    monkeypatch.setattr(os, "pread", lambda fd, size, offset: whole(fd, min(size, 3), offset))
    assert file.read(8, 1) == b"12345678"
    file.close()


FILE_CALLS = {
    "pwrite": lambda file: file.write(b"x", 0),
    "pread": lambda file: file.read(1, 0),
    "fstat": lambda file: file.size(),
    "posix_fallocate": lambda file: file.allocate(10),
    "ftruncate": lambda file: file.truncate(0),
    "fdatasync": lambda file: file.sync_data(),
    "fsync": lambda file: file.sync(),
}


@pytest.mark.parametrize("call", FILE_CALLS)
def test_file_error_names_file(call: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = DiskFiles().create(tmp_path / "a")
    monkeypatch.setattr(os, call, failing(errno.EIO))
    with pytest.raises(StorageFailedError, match=f"{tmp_path}/a: .* failed: Input/output error"):
        FILE_CALLS[call](file)
    monkeypatch.undo()
    file.close()


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT])
def test_allocate_raises_storage_full_on_enospc(
    error: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = DiskFiles().create(tmp_path / "a")
    monkeypatch.setattr(os, "posix_fallocate", failing(error))
    with pytest.raises(StorageFullError) as full:
        file.allocate(10)
    assert full.value.path == tmp_path / "a"
    file.close()


def test_sync_data_treats_enospc_as_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = DiskFiles().create(tmp_path / "a")
    monkeypatch.setattr(os, "fdatasync", failing(errno.ENOSPC))
    with pytest.raises(StorageFailedError):
        file.sync_data()
    file.close()


def test_directory_error_names_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = DiskFiles()
    file = tmp_path / "file"
    file.touch()
    monkeypatch.setattr(fcntl, "flock", failing(errno.ENOLCK))
    for call in (
        lambda: files.make_directory(file / "below"),
        lambda: files.names(file),
        lambda: files.sync_directory(file),
        lambda: files.rename(tmp_path / "none", tmp_path / "b"),
        lambda: files.lock(tmp_path / "none" / "lock"),
        lambda: files.lock(tmp_path / "lock"),
    ):
        with pytest.raises(StorageError, match=str(tmp_path)):
            call()


@pytest.mark.parametrize(
    ("files", "free_files", "free_bytes"),
    # CephFS tells how many files it has, and that -1 are free.
    [
        (1_000, MIN_FREE_FILES - 1, 0),
        (1_000, MIN_FREE_FILES, 4_096),
        (0, 0, 4_096),
        (1_000, -1, 4_096),
    ],
)
def test_free_bytes_is_zero_without_free_inodes(
    monkeypatch: pytest.MonkeyPatch, files: int, free_files: int, free_bytes: int
) -> None:
    room = os.statvfs_result((4_096, 4_096, 9, 1, 1, files, free_files, free_files, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _path: room)
    assert DiskFiles().free_bytes(Path()) == free_bytes


def test_free_bytes_raises_for_missing_directory(
    tmp_path: Path,
) -> None:
    assert DiskFiles().free_bytes(tmp_path) > 0
    with pytest.raises(StorageError, match="free space"):
        DiskFiles().free_bytes(tmp_path / "none")
