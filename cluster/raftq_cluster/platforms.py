"""What differs between Linux and macOS, for the node. Each function uses the best call that the system has."""

import ctypes
import errno
import os
import socket
import time
from contextlib import suppress
from functools import cache
from importlib import import_module
from typing import Any, Final

IS_POSIX: Final = hasattr(os, "fork")
"""Whether a node can run here. On Windows, only the in-memory node of ``raftq.testing`` does."""

# Without types, because the type checker knows the names of only one system at a time.
_os: Final[Any] = os
_fcntl: Final[Any] = import_module("fcntl") if IS_POSIX else None
_MACOS_TCP_OPTIONS: Final = {"TCP_KEEPIDLE": "TCP_KEEPALIVE"}
_UPTIME_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC) if IS_POSIX else 0
_ZEROS_BYTES: Final = 1 << 20  # written at a time


def uptime_ns() -> int:
    """Return the nanoseconds since boot, including time spent suspended. On macOS, CLOCK_MONOTONIC includes it."""
    return time.clock_gettime_ns(_UPTIME_CLOCK)


def sync(fd: int, *, metadata: bool = True) -> None:
    """Make a file or directory survive a power cut. Without ``metadata``, its timestamps may be lost.

    On macOS, ``fsync`` leaves the data in the drive's cache (Apple's fsync(2)). A file system without F_FULLFSYNC, such
    as a network share, offers nothing better. Any other error is raised, because a second sync could hide lost data.
    """
    if hasattr(_fcntl, "F_FULLFSYNC"):
        try:
            _fcntl.fcntl(fd, _fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {errno.ENOTSUP, errno.ENOTTY}:
                raise
            os.fsync(fd)
    elif metadata:
        os.fsync(fd)
    else:
        _os.fdatasync(fd)


def allocate(fd: int, size: int) -> None:
    """Extend a file with zeros to at least ``size`` bytes, which take disk space at once."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(fd, 0, size)
        return
    end = os.fstat(fd).st_size
    while end < size:
        end += os.pwrite(fd, bytes(min(size - end, _ZEROS_BYTES)), end)


def read_cached(fd: int, size: int, offset: int) -> bytes | None:
    """Return bytes of a file if all are in the page cache, and the system can tell."""
    if hasattr(os, "RWF_NOWAIT"):
        buffer = bytearray(size)
        with suppress(OSError):  # the read would block, or the file system lacks the flag
            if os.preadv(fd, [buffer], offset, os.RWF_NOWAIT) == size:
                return bytes(buffer)
    return None


def open_eventfd() -> int | None:
    """Return a new non-blocking eventfd, or None if the system has none."""
    return _os.eventfd(0, _os.EFD_NONBLOCK | _os.EFD_CLOEXEC) if hasattr(os, "eventfd") else None


def call_libc(name: str, *arguments: int) -> None:
    """Call a function of the C library, if it has that function."""
    if function := getattr(_libc(), name, None):
        function(*arguments)


class _MallocInfo(ctypes.Structure):
    """``struct mallinfo2``, from glibc's malloc.h."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd",
                     "usmblks", "fsmblks", "uordblks", "fordblks", "keepcost")
    )  # fmt: skip


def malloc_bytes() -> int:
    """Return the bytes in use by the C library's allocator. Only glibc 2.33 and later tell; otherwise return 0."""
    mallinfo2 = getattr(_libc(), "mallinfo2", None)
    if mallinfo2 is None:
        return 0
    mallinfo2.restype = _MallocInfo
    info = mallinfo2()
    return int(info.uordblks + info.hblkhd)


@cache
def _libc() -> ctypes.CDLL:
    """Return the C library. Each new ``CDLL`` would define a class, which is in reference cycles."""
    return ctypes.CDLL(None)


def set_tcp_options(sock: socket.socket, **options: int) -> None:
    """Set those TCP options that the system has, by their names on Linux. TCP_KEEPIDLE also enables keep-alive."""
    for name, value in options.items():
        option = getattr(socket, name, None) or vars(socket).get(_MACOS_TCP_OPTIONS.get(name, ""))
        with suppress(OSError):  # macOS refuses options once the peer has reset the connection
            if name == "TCP_KEEPIDLE":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            if option is not None:
                sock.setsockopt(socket.IPPROTO_TCP, option, value)


def can_share_port() -> bool:
    """Return whether a server can listen on a port that another socket has bound with SO_REUSEADDR. Not on macOS."""
    with socket.socket() as first, suppress(OSError):
        first.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        first.bind(("127.0.0.1", 0))
        socket.create_server(first.getsockname()).close()
        return True
    return False
