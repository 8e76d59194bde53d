"""Reserve loopback ports for servers that will be started, and perhaps restarted, later.

A port that was free a moment ago can be taken by an outgoing connection, or by another process that checked at the same
time. So these ports are below the ephemeral range (Linux: from 32768), and each process reserves its own block for its
lifetime with a UDP socket, which does not conflict with TCP servers. Uses only the standard library.
"""

import atexit
import os
import socket
from collections import deque
from functools import cache
from typing import Final

_HOST: Final = "127.0.0.1"
_FIRST: Final = 20_000
_BLOCKS: Final = 60
_BLOCK: Final = 200  # ports; a cluster of one test needs a dozen at once


def free_ports(count: int) -> list[int]:
    """Return distinct free ports of 127.0.0.1, least recently used first.

    Raises ``RuntimeError`` if there are not so many.
    """
    return _block_of(os.getpid()).take(count)


def free_address() -> str:
    """Return a free loopback address, as ``HOST:PORT``."""
    return f"{_HOST}:{free_ports(1)[0]}"


class _Block:
    """The ports of one process."""

    def __init__(self, ports: range) -> None:
        self._ports = deque(ports)  # the least recently used port comes first

    def take(self, count: int) -> list[int]:
        found: list[int] = []
        for _ in range(len(self._ports)):
            if len(found) == count:
                break
            port = self._ports[0]
            self._ports.rotate(-1)
            if _is_free(port):
                found.append(port)
        if len(found) < count:
            raise RuntimeError(f"{len(found)} of {len(self._ports)} ports are free, not {count}")
        return found


@cache
def _block_of(_process: int) -> _Block:
    """Reserve a block of ports. The cache is keyed by pid, so that a forked child gets a block of its own."""
    for first in range(_FIRST, _FIRST + _BLOCKS * _BLOCK, _BLOCK):
        hold = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        try:
            hold.bind((_HOST, first))
        except OSError:
            hold.close()
            continue
        atexit.register(hold.close)
        return _Block(range(first, first + _BLOCK))
    raise RuntimeError(f"{_BLOCKS} processes hold ports for their servers: end some of them")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore sockets in TIME_WAIT
        try:
            probe.bind((_HOST, port))
        except OSError:
            return False
    return True
