"""Make Python on Linux lack what it lacks on macOS. Python loads this at startup if its folder is in PYTHONPATH.

This finds calls that macOS does not have. It cannot show how the kernel of macOS behaves.
"""

import ctypes
import fcntl
import os
import select
import signal
import socket
import sys
import time

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise eventfd eventfd_read eventfd_write pidfd_open pipe2 waitid RWF_NOWAIT"
    " sched_getaffinity sched_setaffinity memfd_create O_DIRECT O_TMPFILE",
    select: "epoll",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal SIGPWR",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_QUICKACK TCP_CORK SOCK_NONBLOCK SOCK_CLOEXEC",
    time: "CLOCK_BOOTTIME",
}
# The modules that bind a socket without listening on it.
RESERVERS = {"raftq_cluster.platforms", "raftq_cluster.commands.dev.addresses"}
real_fcntl, real_symbol = fcntl.fcntl, ctypes.CDLL.__getitem__
real_bind = socket.socket.bind


def with_full_fsync(fd, command, *arguments):
    return os.fsync(fd) if command == fcntl.F_FULLFSYNC else real_fcntl(fd, command, *arguments)


def symbol(library, name):
    if name in {"prctl", "syscall", "mallopt", "malloc_trim"}:
        raise AttributeError(name)
    return real_symbol(library, name)


def bind(sock, address):
    """On macOS, SO_REUSEADDR does not let two sockets bind the same address."""
    real_bind(sock, address)
    if sys._getframe(1).f_globals["__name__"] in RESERVERS:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)


def hide_proc(event, arguments):
    """Only psutil may read /proc, because it has other means on macOS."""
    if event in {"open", "os.listdir", "os.scandir"} and str(arguments[0]).startswith("/proc"):
        caller = sys._getframe(1).f_globals["__name__"]
        if not caller.startswith("psutil"):
            raise FileNotFoundError(arguments[0])


if sys.platform == "linux":
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    for module, names in LINUX_ONLY.items():
        for name in names.split():
            vars(module).pop(name, None)
    if sys.version_info >= (3, 13):
        os.process_cpu_count = os.cpu_count  # on Linux, it calls sched_getaffinity
    fcntl.F_FULLFSYNC, fcntl.fcntl = 51, with_full_fsync
    ctypes.CDLL.__getitem__ = symbol
    socket.socket.bind = bind
    sys.addaudithook(hide_proc)
