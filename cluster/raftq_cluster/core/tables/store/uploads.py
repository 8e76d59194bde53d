"""Collect the parts of a large operation until the whole operation can be applied.

A large operation is split over several log entries. Its parts form an *upload*; see ``handlers/store/uploads``.
"""

from typing import Final, NamedTuple

# An upload is dropped if nothing more arrives for this long. By then, the sending node has long given up.
UPLOAD_MS: Final = 60_000
# The maximum total size of all uploads, beyond which the oldest are dropped. Each node sends one upload at a time, so
# only abandoned uploads can reach this limit.
MAX_UPLOAD_BYTES: Final = 256 * 2**20


class Upload(NamedTuple):
    """The parts of an upload that have arrived so far. Immutable, so a snapshot copies only references."""

    expires_at: int = 0
    size_bytes: int = 0
    parts: tuple[bytes, ...] = ()


class UploadTable:
    """Uploads by id, in the order in which they expire.

    The upload that has gone longest without a new part comes first.
    """

    __slots__ = ("by_id", "size_bytes")

    def __init__(self) -> None:
        self.by_id: dict[str, Upload] = {}
        self.size_bytes = 0

    def add(self, id_: str, expires_at: int, offset: int, data: bytes) -> bool:
        """Append a part. If ``offset`` is not the upload's size so far, drop the upload and return False."""
        upload = self.take(id_)
        if upload.size_bytes != offset:
            return False
        self.by_id[id_] = Upload(expires_at, offset + len(data), (*upload.parts, data))
        self.size_bytes += offset + len(data)
        return True

    def take(self, id_: str) -> Upload:
        """Remove and return an upload. For an unknown id, return an empty upload."""
        upload = self.by_id.pop(id_, Upload())
        self.size_bytes -= upload.size_bytes
        return upload

    def is_due(self, now_ms: int) -> bool:
        """Return whether the oldest upload must be dropped."""
        for upload in self.by_id.values():
            return upload.expires_at <= now_ms or self.size_bytes > MAX_UPLOAD_BYTES
        return False

    def expire(self, now_ms: int) -> None:
        """Drop the expired uploads, and the oldest uploads while the total size exceeds the limit."""
        while self.is_due(now_ms):
            self.take(next(iter(self.by_id)))

    def clear(self) -> None:
        """Drop all uploads. The clients of those in progress are told to retry."""
        self.by_id = {}
        self.size_bytes = 0
