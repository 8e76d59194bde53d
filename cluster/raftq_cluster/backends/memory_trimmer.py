"""Limit the free memory that the C library keeps, and return it to the system.

The C library's allocator keeps freed memory that lies between blocks in use. After a long queue has been emptied, that
can be hundreds of MB. Backups, snapshot transfers and connections leave tens of MB.
``malloc_trim`` returns this memory, and takes about 0.15 ms for each MB.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from raftq_cluster import platforms

CHECK_INTERVAL_S: Final = 1.0
# Trim when the stored values have shrunk by this many bytes from their peak. Trimming that much takes about 10 ms.
MIN_FREED_BYTES: Final = 64 << 20
# Otherwise trim once a minute. Not more often: each trim visits every free block, which took 65 ms for 55,000 blocks.
_CHECKS_PER_TRIM: Final = 60
_M_ARENA_MAX: Final = -8  # from glibc's malloc.h


def use_one_arena() -> None:
    """Make all threads allocate from one heap. Call it before any thread starts. Does nothing without ``mallopt``.

    By default glibc gives each thread its own arena, which keeps the buffers of that thread's largest read or write:
    15 MB in all after a restart with a backlog. Python's threads take turns anyway, so they rarely contend for one.
    """
    platforms.call_libc("mallopt", _M_ARENA_MAX, 1)


def trim_memory() -> None:
    """Ask the C library to return free memory to the system. Does nothing without ``malloc_trim``, as with musl."""
    platforms.call_libc("malloc_trim", 0)


class MemoryTrimmer:
    """Trims memory each minute, and whenever the total size of the stored values has dropped by ``MIN_FREED_BYTES``.

    Args:
        value_bytes: returns the total size of the stored values.
        trim: returns memory to the system; called in a thread.
    """

    def __init__(
        self, value_bytes: Callable[[], int], trim: Callable[[], None] = trim_memory
    ) -> None:
        self._value_bytes = value_bytes
        self._trim = trim
        self._peak_bytes = 0  # the peak since the last trim
        self._checks = 0  # since the last trim
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Call :meth:`check` once a second from now on."""
        self._schedule_check()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def check(self) -> None:
        """Trim memory if enough values have been deleted, or a minute has passed, since the last trim."""
        stored_bytes = self._value_bytes()
        self._peak_bytes = max(self._peak_bytes, stored_bytes)
        self._checks += 1
        has_shrunk = self._peak_bytes - stored_bytes >= MIN_FREED_BYTES
        if has_shrunk or self._checks >= _CHECKS_PER_TRIM:
            self._peak_bytes, self._checks = stored_bytes, 0
            asyncio.get_running_loop().run_in_executor(None, self._trim)

    def _schedule_check(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._on_timer)

    def _on_timer(self) -> None:
        self._schedule_check()
        self.check()
