"""Delay IP packets in user space, for kernels without ``netem``."""

import asyncio
import fcntl
import os
import socket
import struct
from contextlib import suppress
from typing import Final

# From linux/if_tun.h.
_TUNSETIFF: Final = 0x400454CA
_TUN_WITHOUT_HEADER: Final = 0x1001
# The position of the destination address in an IPv4 header.
_DESTINATION: Final = slice(16, 20)


class DelayLine:
    """A virtual (TUN) network interface that holds each packet for ``delay_s``, and then sends it on.

    Packets are sent from the network namespace in which this object was created.
    """

    def __init__(self, name: str, delay_s: float) -> None:
        self._delay_s = delay_s
        self._loop = asyncio.get_running_loop()
        self._tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(
            self._tun, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _TUN_WITHOUT_HEADER)
        )
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
        self._loop.add_reader(self._tun, self._read)

    def close(self) -> None:
        """Remove the interface with its routes. Packets in flight are lost."""
        self._loop.remove_reader(self._tun)
        os.close(self._tun)
        self._socket.close()

    def _read(self) -> None:
        with suppress(BlockingIOError):
            while packet := os.read(self._tun, 1 << 16):
                self._loop.call_later(self._delay_s, self._send, packet)

    def _send(self, packet: bytes) -> None:
        with suppress(OSError):
            self._socket.sendto(packet, (socket.inet_ntoa(packet[_DESTINATION]), 0))
