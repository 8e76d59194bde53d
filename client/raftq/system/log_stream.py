"""Write log lines without blocking on a stalled reader.

A terminal that was stopped with Ctrl-S, or a log collector that stalls, accepts no more bytes. If a node waited for it,
it would stop serving; a worker would lose its leases. So a line is dropped if the reader accepts nothing for 20 ms.
When the reader resumes, a warning says how many lines are missing.
"""

import logging
import os
import select
from typing import Final, TextIO

# If poll() reports a pipe as writable, a write of this size does not block.
CHUNK_BYTES: Final = getattr(select, "PIPE_BUF", 512)
SLOW_MS: Final = 20  # how long to wait for a slow reader before dropping a line

_log: Final = logging.getLogger(__name__)


def non_blocking(out: TextIO) -> "LogStream | TextIO":
    """Wrap ``out`` in a LogStream. Return ``out`` itself if it has no file descriptor or the system has no ``poll``."""
    try:
        return LogStream(out)
    except (OSError, AttributeError):
        return out


class LogStream:
    """A stream for ``logging.StreamHandler``. ``out`` must have a file descriptor."""

    def __init__(self, out: TextIO) -> None:
        self._fd = out.fileno()
        self._poller = select.poll()
        self._poller.register(self._fd, select.POLLOUT)
        self._dropped_lines = 0  # lines dropped since the last warning about them
        self._is_torn = False  # the last line was cut off before its newline

    def write(self, text: str) -> None:
        """Write a line, or count it as dropped. Raises ``OSError`` if its reader is gone."""
        if self._dropped_lines and self._is_writable():
            # The warning may be written to this stream too. Resetting the count first ends that recursion.
            dropped, self._dropped_lines = self._dropped_lines, 0
            _log.warning("%d lines of this log are missing: its reader was too slow", dropped)
        data = (b"\n" if self._is_torn else b"") + text.encode(errors="replace")
        for start in range(0, len(data), CHUNK_BYTES):
            if not self._is_writable():
                self._dropped_lines += 1
                self._is_torn |= start > 0
                return
            os.write(self._fd, data[start : start + CHUNK_BYTES])
        self._is_torn = False

    def _is_writable(self) -> bool:
        """Wait up to ``SLOW_MS`` for the reader, but not at all while it is known to be stalled."""
        return bool(self._poller.poll(0 if self._dropped_lines else SLOW_MS))

    def flush(self) -> None:
        """Do nothing, because the stream has no buffer."""
