"""Enter a network namespace. Nodes of older releases import this too, so it imports nothing from raftq."""

import ctypes
from pathlib import Path
from typing import Final

_CLONE_NEWNET: Final = 0x40000000


def enter(namespace: str) -> None:
    """Move this thread into the network namespace at the given path.

    Raises:
        OSError: the namespace does not exist, or the process lacks the privilege.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    with Path(namespace).open("rb") as file:
        if libc.setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter namespace {namespace}")
