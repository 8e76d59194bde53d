"""Cut a stream of bytes into frames: four bytes of length, big-endian, then the content. No I/O.

A length above the limit is refused as soon as it arrives, without waiting for the frame.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

from raftq_cluster.backends.raft.transport.api import MAX_FRAME_BYTES, PeerError

# Size limit of a frame during the handshake, so that an unauthenticated peer cannot make this node buffer much.
MAX_HELLO_BYTES: Final = 4 << 10
_LENGTH: Final = Struct(">I")
LENGTH_BYTES: Final = _LENGTH.size
TLS_HANDSHAKE: Final = 0x1603  # the first two bytes of a TLS connection


def frame_header(frame: bytes) -> bytes:
    """Return the length prefix of a frame."""
    return _LENGTH.pack(len(frame))


class FrameReader:
    """Collects received bytes and returns whole frames.

    ``limit`` is the largest accepted frame in bytes. It can be increased at any time and applies from the next frame
    on.
    """

    def __init__(self, limit: int = MAX_HELLO_BYTES) -> None:
        self.limit = limit
        self._buffer = bytearray()
        # The buffer needs this many bytes before parsing can continue.
        self._needed_bytes = LENGTH_BYTES

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Buffer received bytes and yield the frames that are complete. The caller must exhaust the iterator.

        Raises:
            PeerError: a frame is too large or empty. The reader cannot be used after that.
        """
        buffer = self._buffer
        buffer += data
        if len(buffer) < self._needed_bytes:
            return
        start = 0
        while len(buffer) - start >= LENGTH_BYTES:
            (size,) = _LENGTH.unpack_from(buffer, start)
            if not 0 < size <= min(self.limit, MAX_FRAME_BYTES):
                if size >> 16 == TLS_HANDSHAKE:  # a TLS header, misread as a length
                    raise PeerError(
                        "the other node uses TLS, and this one does not:"
                        " give --peer-cert, --peer-key and --peer-ca to all nodes"
                    )
                limit = min(self.limit, MAX_FRAME_BYTES)
                raise PeerError(f"a frame of {size} bytes; the limit is {limit}, and the minimum 1")
            end = start + LENGTH_BYTES + size
            if end > len(buffer):
                break
            frame = bytes(memoryview(buffer)[start + LENGTH_BYTES : end])
            start = end
            yield frame
        del buffer[:start]
        self._needed_bytes = LENGTH_BYTES
        if len(buffer) >= LENGTH_BYTES:
            self._needed_bytes += _LENGTH.unpack_from(buffer)[0]
