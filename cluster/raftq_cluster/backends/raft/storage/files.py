"""Access to the disk: storage reads and writes every byte through this module.

The interfaces are small, so that a test can replace them by a virtual disk that loses unsynced data. All methods block.
``sync`` and ``sync_data`` may run in another thread while the owner writes to the same file.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from raftq_cluster import platforms
from raftq_cluster.backends.raft.storage.errors import LockedError, storage_error, sync_error

DIRECTORY_MODE: Final = 0o700
FILE_MODE: Final = 0o600
# With fewer free inodes than this, the disk counts as full. The last inodes are reserved for Raft's log, snapshots and
# hard state, which the node must still write while workers finish the existing tasks.
MIN_FREE_FILES: Final = 16


class File(Protocol):
    """An open file. Reads, writes and syncs can raise ``StorageFullError`` or ``StorageFailedError``."""

    @property
    def path(self) -> Path:
        """Where the file was when it was opened."""
        ...

    def write(self, data: bytes, offset: int) -> None:
        """Write all of ``data`` at ``offset``. After an error, any part of it may have been written."""
        ...

    def read(self, size: int, offset: int) -> bytes:
        """Read ``size`` bytes from ``offset``; fewer only at the end of the file."""
        ...

    def read_cached(self, size: int, offset: int) -> bytes | None:
        """Read ``size`` bytes if the page cache has them all, otherwise return None. Never blocks or raises."""
        ...

    def size(self) -> int:
        """Return the length of the file in bytes."""
        ...

    def allocate(self, size: int) -> None:
        """Make the file at least ``size`` bytes long, with space reserved for all of them.

        New bytes read as zeros. On copy-on-write file systems a later ``write`` can still find the disk full.
        """
        ...

    def truncate(self, size: int) -> None:
        """Cut the file to ``size`` bytes."""
        ...

    def sync_data(self) -> None:
        """Make the bytes written so far survive a power cut (``fdatasync``)."""
        ...

    def sync(self) -> None:
        """Make bytes and metadata survive a power cut (``fsync``)."""
        ...

    def close(self) -> None:
        """Close the file without syncing it. Idempotent."""
        ...


class Lock(Protocol):
    """A held lock."""

    def release(self) -> None:
        """Release the lock. Idempotent. The lock is also released when the process ends."""
        ...


class Files(Protocol):
    """A file system. Creating, renaming and deleting a file is durable only after ``sync_directory``."""

    def make_directory(self, path: Path) -> None:
        """Create the directory and its parents if they are missing, and restrict access to its owner.

        The new directory is durable on return; no ``sync_directory`` is needed.
        """
        ...

    def names(self, directory: Path) -> list[str]:
        """Return the sorted names in the directory, or an empty list if it does not exist."""
        ...

    def create(self, path: Path) -> File:
        """Create and open a file that must not exist yet."""
        ...

    def open(self, path: Path) -> File:
        """Open a file that must exist, for reading and writing."""
        ...

    def rename(self, source: Path, target: Path) -> None:
        """Rename ``source`` to ``target`` atomically, replacing an existing ``target``."""
        ...

    def unlink(self, path: Path) -> None:
        """Delete a file that must exist. If the file is open, it stays usable until it is closed."""
        ...

    def sync_directory(self, path: Path) -> None:
        """Make the names in the directory survive a power cut."""
        ...

    def free_bytes(self, path: Path) -> int:
        """Return the free bytes that this process's user can use on the file system of ``path``.

        Return 0 if fewer than ``MIN_FREE_FILES`` more files can be created, however many bytes are free.
        """
        ...

    def lock(self, path: Path) -> Lock:
        """Take an exclusive lock on the file, creating the file if necessary.

        Raises:
            LockedError: the file is already locked.
        """
        ...


class DiskFile:
    """A file of the operating system."""

    __slots__ = ("_fd", "_path")

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd

    @property
    def path(self) -> Path:
        return self._path

    def fileno(self) -> int:
        """Return the file descriptor, for ``AioRunner``; -1 if the file is closed."""
        return self._fd

    def write(self, data: bytes, offset: int) -> None:
        try:
            written = os.pwrite(self._fd, data, offset)
            while written < len(data):
                written += os.pwrite(self._fd, memoryview(data)[written:], offset + written)
        except OSError as error:
            raise storage_error(error, self._path, "writing") from error

    def read(self, size: int, offset: int) -> bytes:
        pieces = []
        try:
            while size > 0 and (piece := os.pread(self._fd, size, offset)):
                pieces.append(piece)
                size -= len(piece)
                offset += len(piece)
        except OSError as error:
            raise storage_error(error, self._path, "reading") from error
        return b"".join(pieces)

    def read_cached(self, size: int, offset: int) -> bytes | None:
        return platforms.read_cached(self._fd, size, offset)

    def size(self) -> int:
        try:
            return os.fstat(self._fd).st_size
        except OSError as error:
            raise storage_error(error, self._path, "reading its size") from error

    def allocate(self, size: int) -> None:
        try:
            platforms.allocate(self._fd, size)
        except OSError as error:
            raise storage_error(error, self._path, f"reserving {size} bytes") from error

    def truncate(self, size: int) -> None:
        try:
            os.ftruncate(self._fd, size)
        except OSError as error:
            raise storage_error(error, self._path, "truncating") from error

    def sync_data(self) -> None:
        self._sync(metadata=False)

    def sync(self) -> None:
        self._sync(metadata=True)

    def _sync(self, *, metadata: bool) -> None:
        try:
            platforms.sync(self._fd, metadata=metadata)
        except OSError as error:  # fatal even on a full disk: the file's content is now unknown
            raise sync_error(error, self._path) from error

    def close(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class DiskLock:
    """A lock made with ``flock``. The system releases it when the process ends."""

    __slots__ = ("_fd",)

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def release(self) -> None:
        if self._fd >= 0:
            fd, self._fd = self._fd, -1
            os.close(fd)


class _Directory:
    """An open directory. Its descriptor is closed when the object is freed.

    There is no ``close``, because ``DiskFiles`` keeps its directories open for as long as any code can ask for a sync.
    """

    def __init__(self, path: Path) -> None:
        self.fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def __del__(self) -> None:
        if hasattr(self, "fd"):  # missing if ``os.open`` has raised
            os.close(self.fd)


class DiskFiles:
    """The operating system's file system.

    A directory is kept open after its first sync. Opening it for each sync could fail for lack of file descriptors, and
    a failed sync stops the node.

    Do not remove a directory and create it again: later syncs would still go to the old directory.
    """

    def __init__(self) -> None:
        self._directories: dict[Path, _Directory] = {}

    def make_directory(self, path: Path) -> None:
        try:
            if not path.exists():
                self._make_with_parents(path)
            # Ignore a refused chmod. A Kubernetes volume belongs to root, so only root can set its permissions.
            with suppress(PermissionError):
                path.chmod(DIRECTORY_MODE)
        except OSError as error:
            raise storage_error(error, path, "making the directory") from error

    def _make_with_parents(self, path: Path) -> None:
        if not path.parent.exists():
            self._make_with_parents(path.parent)
        # ``exist_ok`` is needed for a path like "new/..", which exists as soon as its parent has been created.
        path.mkdir(exist_ok=True)
        self.sync_directory(path.parent)

    def names(self, directory: Path) -> list[str]:
        try:
            return sorted(path.name for path in directory.iterdir())
        except FileNotFoundError:
            return []
        except OSError as error:
            raise storage_error(error, directory, "listing") from error

    def create(self, path: Path) -> DiskFile:
        return self._open(path, os.O_CREAT | os.O_EXCL)

    def open(self, path: Path) -> DiskFile:
        return self._open(path, 0)

    def _open(self, path: Path, flags: int) -> DiskFile:
        try:
            return DiskFile(path, os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, FILE_MODE))
        except OSError as error:
            raise storage_error(error, path, "opening") from error

    def rename(self, source: Path, target: Path) -> None:
        try:
            source.rename(target)
        except OSError as error:
            raise storage_error(error, source, f"renaming to {target.name}") from error

    def unlink(self, path: Path) -> None:
        try:
            path.unlink()
        except OSError as error:
            raise storage_error(error, path, "removing") from error

    def sync_directory(self, path: Path) -> None:
        try:
            directory = self._directories.get(path)
            if directory is None:
                directory = self._directories[path] = _Directory(path)
            platforms.sync(directory.fd)
        except OSError as error:
            raise sync_error(error, path) from error

    def free_bytes(self, path: Path) -> int:
        try:
            stats = os.statvfs(path)
        except OSError as error:
            raise storage_error(error, path, "asking for free space") from error
        # Report a full disk if inodes are running out. Skip the test on file systems without an inode limit. They
        # report 0 total inodes or, in the case of CephFS, -1 free inodes.
        if stats.f_files and 0 <= stats.f_favail < MIN_FREE_FILES:
            return 0
        return stats.f_bavail * stats.f_frsize

    def lock(self, path: Path) -> DiskLock:
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE)
        except OSError as error:
            raise storage_error(error, path, "opening") from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            os.close(fd)
            raise LockedError(path, "the data directory is in use by another node") from error
        except OSError as error:
            os.close(fd)
            raise storage_error(error, path, "locking") from error
        return DiskLock(fd)


def publish(files: Files, file: File, path: Path) -> None:
    """Sync and close a temporary file, then durably rename it to ``path`` in the same directory."""
    file.sync()
    file.close()
    files.rename(file.path, path)
    files.sync_directory(path.parent)


def write_atomically(files: Files, path: Path, data: bytes) -> None:
    """Write a small file atomically and durably. After an error or a power cut it has the old or the new content."""
    temporary = path.with_name(f"{path.name}.new")
    # Delete the temporary file if an interrupted write has left one behind.
    if temporary.name in files.names(path.parent):
        files.unlink(temporary)
    file = files.create(temporary)
    try:
        file.write(data, 0)
        publish(files, file, path)
    finally:
        file.close()
