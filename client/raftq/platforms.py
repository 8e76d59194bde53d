"""What differs between Linux, macOS and Windows, for the client. Windows runs producers, but no workers.

psutil is imported late, because producers do not need it.
"""

import errno
import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

IS_POSIX: Final = hasattr(os, "fork")
"""Whether the system has POSIX's signals, process groups, terminals and file modes."""
NOT_ON_WINDOWS: Final = "does not run on Windows: use WSL or a container"

# Without types, because the type checker knows the names of only one system at a time.
_os: Final[Any] = os
_fcntl: Final[Any] = import_module("fcntl") if IS_POSIX else None
_termios: Final[Any] = import_module("termios") if IS_POSIX else None
_C_INT: Final = struct.Struct("i")  # the result of TIOCOUTQ: the size of the kernel's send queue
# The start of Linux's struct tcp_info: 120 bytes of other fields, and then tcpi_bytes_acked.
_TCP_INFO: Final = struct.Struct("120xQ")


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork``, if processes can fork."""
    if IS_POSIX:
        _os.register_at_fork(**hooks)


def memory_file(size_bytes: int) -> int:
    """Return the descriptor of a new file of zeros without a name. On Linux, it needs no writable directory."""
    if hasattr(os, "memfd_create"):
        descriptor: int = _os.memfd_create("raftq")
    else:
        descriptor, path = import_module("tempfile").mkstemp()
        _os.unlink(path)
    os.ftruncate(descriptor, size_bytes)
    return descriptor


def user_name() -> str:
    """Return the name of the user who runs this process."""
    if not IS_POSIX:
        return os.getlogin()
    try:
        return str(import_module("pwd").getpwuid(_os.getuid()).pw_name)
    except KeyError:  # a container may have a user without a name
        return f"uid{_os.getuid()}"


def sync(fd: int) -> None:
    """Make a file or directory survive a power cut. On macOS, ``fsync`` leaves the data in the drive's cache."""
    os.fsync(fd)
    if hasattr(_fcntl, "F_FULLFSYNC"):
        try:
            _fcntl.fcntl(fd, _fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in {errno.ENOTSUP, errno.ENOTTY}:  # as on a network share
                raise


def sent_bytes(connection: socket.socket) -> tuple[int, int]:
    """Return a TCP socket's unacknowledged and acknowledged bytes. Both are 0 if the system does not tell."""
    if not (IS_POSIX and hasattr(socket, "TCP_INFO")):
        return 0, 0
    queued = _fcntl.ioctl(connection.fileno(), _termios.TIOCOUTQ, bytes(_C_INT.size))
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    # Old kernels and sandboxes have a shorter struct.
    return _C_INT.unpack(queued)[0], _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))[0]


def parents() -> dict[int, int]:
    """Return the parent of each running process. Zombies are left out. Empty if the system does not tell."""
    import psutil

    with suppress(OSError):
        return {
            process.pid: process.info["ppid"]
            for process in psutil.process_iter(["ppid", "status"])
            if process.info["status"] != psutil.STATUS_ZOMBIE
        }
    return {}


def has_exited(pid: int) -> bool:
    """Return whether a child's main thread has exited, without reaping the child."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:  # macOS can say so of a zombie
        return True


def is_stopped(pid: int) -> bool:
    """Return whether a signal such as SIGSTOP, or a debugger, has stopped a process."""
    import psutil

    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() in {psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP}
    return False


def exited_child() -> int | None:
    """Return a child that has exited, without reaping it. Always None on macOS before Python 3.13."""
    with suppress(ChildProcessError, AttributeError):
        if exited := _os.waitid(_os.P_ALL, 0, _os.WEXITED | _os.WNOHANG | _os.WNOWAIT):
            return int(exited.si_pid)
    return None


def resident_bytes() -> int:
    """Return the resident memory of this process."""
    import psutil

    return int(psutil.Process().memory_info().rss)


def initial_environ() -> dict[str, str]:
    """Return the environment with which this process was started, or the current one if the system does not tell."""
    import psutil

    with suppress(psutil.Error, OSError):
        if environ := psutil.Process().environ():
            return dict(environ)
    return dict(os.environ)
