"""Detect whether a large request is still being uploaded, so that a slow network is not mistaken for a dead node.

A node can answer a ping only after it has received the requests before it. Over a slow network, that can take many
seconds. As long as the peer's TCP stack acknowledges more of these bytes, the connection counts as alive.

There are two measures of progress, and either is enough:

1. The bytes before the ping that the peer has received: those written, minus those still in the buffers of asyncio and
   of the kernel.
2. The kernel's count of all acknowledged bytes. TLS needs it, because asyncio's buffer size leaves out bytes that are
   already encrypted. It is used only while a large request is unacknowledged, because small requests after the ping
   raise it too.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.platforms import sent_bytes

_LARGE_REQUEST_BYTES: Final = 8_192  # this many unacknowledged bytes indicate a large request


class UploadProgress:
    """Writes to a transport, and tracks how many of the bytes before the last ping the peer has received."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._written_bytes = 0
        self._before_ping_bytes = 0
        self._delivered_bytes = 0  # measure 1, as of the last check
        self._acknowledged_bytes = 0  # measure 2; 0 unless a large request is in flight

    def write(self, data: bytes) -> None:
        """Write to the transport, and count the bytes."""
        self._written_bytes += len(data)
        self._transport.write(data)

    def ping(self, data: bytes) -> None:
        """Write a ping. Measure 1 ignores later bytes, because the kernel of a hung node accepts them too."""
        self._before_ping_bytes = self._written_bytes
        self._measure()
        self.write(data)

    def has_moved(self) -> bool:
        """Return whether the upload has made progress since the last check."""
        # Measure 2 jumps up from 0 when it begins to count. That can keep a dead connection for one more check.
        delivered_bytes, acknowledged_bytes = self._delivered_bytes, self._acknowledged_bytes
        self._measure()
        return (
            self._delivered_bytes > delivered_bytes or self._acknowledged_bytes > acknowledged_bytes
        )

    def _measure(self) -> None:
        unacknowledged_bytes, self._acknowledged_bytes = self._read_socket_counters()
        undelivered_bytes = self._transport.get_write_buffer_size() + unacknowledged_bytes
        self._delivered_bytes = min(
            self._before_ping_bytes, self._written_bytes - undelivered_bytes
        )

    def _read_socket_counters(self) -> tuple[int, int]:
        """Return the socket's unacknowledged bytes and, if there are many, its acknowledged bytes (otherwise 0)."""
        with suppress(OSError, ValueError, AttributeError):  # the connection has ended
            unacknowledged, acknowledged = sent_bytes(self._transport.get_extra_info("socket"))
            return unacknowledged, acknowledged if unacknowledged >= _LARGE_REQUEST_BYTES else 0
        return 0, 0
