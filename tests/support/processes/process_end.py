"""Wait for the end of a process that is not a child of the test."""

import ctypes
import os
from typing import Final

_SYS_PIDFD_OPEN: Final = 434


def pidfd_open(pid: int) -> int:
    """Return a descriptor that is readable once the process has ended. Portable builds lack ``os.pidfd_open``.

    Raises:
        ProcessLookupError: there is no such process.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor
