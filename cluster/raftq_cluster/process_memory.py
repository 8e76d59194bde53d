"""Tune the memory management of a node's process: Python's cyclic garbage collector, and the C library's allocator.

A full collection scans every object. With a million tasks, that stops the event loop for a second, long enough to
lose the leadership (``scripts/bench large-state``). So a large state is frozen, and only a small process gets full
collections. In a large one, a reference cycle that has lived for some time leaks, until the leaks are so large that
``service.leak_collector`` accepts that pause. Therefore an object that comes and goes, such as a queue, a connection or
a long poll, must be in no cycle once it is gone. A brief cycle, such as that of an exception, leaks only if it is in
use when a snapshot begins or the second generation is collected.

The allocator keeps freed memory that lies between blocks in use: hundreds of MB after a long queue
has been emptied, and tens of MB after backups, snapshot transfers and connections. Trimming returns
it, and takes about 0.15 ms for each MB. It does not reach Python's small objects, such as tasks: Python frees
their arenas only when they are empty, and otherwise reuses them.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol

from raftq_cluster import platforms

LARGE_STATE_TASKS: Final = 10_000  # a state with at least this many is frozen
MAX_YOUNG_TASKS: Final = 10_000  # collecting after this many new tasks takes about 5 ms
# Trim when the stored values have shrunk by this many bytes from their peak. Trimming that much takes about 10 ms.
MIN_FREED_BYTES: Final = 64 << 20
CHECK_INTERVAL_S: Final = 0.1
# Collect fully and trim once a minute. Not more often: a trim visits every free block, which took 65 ms for 55,000.
CHECKS_PER_CLEANUP: Final = 600
# No full collection runs above this many allocated objects. About 350,000 of them are the program,
# which is not scanned. One takes about 20 ms at 550,000.
_MAX_COLLECTED_OBJECTS: Final = 700_000
# With these thresholds, the collector scans at most 40,000 young objects at a time, which takes 10 to 20 ms. With a
# million tasks, the defaults cause pauses of 200 ms, and a large second threshold causes pauses of 350 ms. The third
# threshold all but turns off Python's own full collections.
_GC_THRESHOLDS: Final = (10_000, 3, 100_000)
_BLOCK_BYTES: Final = 80  # a typical size of Python's small objects, which have 16 to 512 bytes
_M_ARENA_MAX: Final = -8  # from glibc's malloc.h


def tune_memory() -> None:
    """Set up the collector and the allocator. Call it after the imports, and before any thread starts.

    By default glibc gives each thread its own arena, which keeps the buffers of that thread's largest read or write:
    15 MB in all after a restart with a backlog. Python's threads take turns anyway, so they rarely contend for one.
    """
    gc.freeze()
    gc.set_threshold(*_GC_THRESHOLDS)
    platforms.call_libc("mallopt", _M_ARENA_MAX, 1)


def settle_memory() -> None:
    """Free the garbage, such as that of the node's start, and exempt all other objects from garbage collection."""
    gc.collect()
    gc.freeze()


def collect_whole_heap() -> None:
    """Free all garbage, also among the exempted objects. This scans the whole state."""
    gc.unfreeze()
    settle_memory()


def heap_bytes() -> int:
    """Estimate the memory of all objects, including garbage. Without glibc, only their number is known.

    The resident memory would not do, because it stays high after objects are freed.
    """
    return sys.getallocatedblocks() * _BLOCK_BYTES + platforms.malloc_bytes()


@contextmanager
def gc_paused() -> Iterator[None]:
    """Disable the garbage collector while modules or a state are loaded.

    Loading creates millions of objects and no garbage, and collections would triple the time that it takes.
    Young garbage is freed first, because :func:`freeze_large_state` would keep it.
    """
    if was_enabled := gc.isenabled():
        gc.collect(1)
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def freeze_large_state(tasks: int) -> None:
    """Exempt all present objects from garbage collection if the state is large.

    Without this, the collector repeatedly visits a million tasks, for 70 ms each time. Reference counting still
    frees the exempted objects. Call this at the end of a ``gc_paused`` block, before the collector can visit them once.
    """
    if tasks >= LARGE_STATE_TASKS:
        gc.freeze()


def trim_memory() -> None:
    """Ask the C library to return free memory to the system. Does nothing without ``malloc_trim``, as with musl."""
    platforms.call_libc("malloc_trim", 0)


def drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of an expected error, and of the errors that led to it.

    An error that is stored, such as in a future, is in a cycle if a frame of its traceback refers to that place.
    """
    while error is not None:
        error.__traceback__ = None
        error = error.__context__


async def wait_any(futures: Iterable[asyncio.Future[Any]], timeout_s: float | None = None) -> None:
    """Wait until one of the futures is done, or the timeout is over. Requests use this instead of ``asyncio.wait``.

    Since Python 3.14, the frame of ``asyncio.wait`` refers to the waiting task. A cancelled task
    keeps its traceback, so it would be in a cycle with that frame.
    """
    try:
        await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError as cancelled:
        drop_tracebacks(cancelled)
        raise


class Load(Protocol):
    """The size of the state, as a backend reports it."""

    @property
    def seq(self) -> int: ...
    @property
    def value_bytes(self) -> int: ...


class MemoryManager:
    """Collects garbage and trims memory while a node serves.

    Args:
        load: returns the present size of the state.
        trim: returns memory to the system; called in a thread.
    """

    def __init__(self, load: Callable[[], Load], trim: Callable[[], None] = trim_memory) -> None:
        self._load = load
        self._trim = trim
        self._seq = load().seq  # at the last young collection
        self._peak_bytes = 0  # of the values, since the last trim
        self._checks = 0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Call :meth:`check` every ``CHECK_INTERVAL_S`` from now on."""
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._on_timer)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def check(self) -> None:
        """Run the collections and the trim that are due."""
        load = self._load()
        self._checks += 1
        is_cleanup = self._checks % CHECKS_PER_CLEANUP == 0
        # Python counts allocations minus deallocations, so it does not collect while old tasks are deleted as fast as
        # new ones arrive. Its next collection would then scan all new objects at once: 400 ms for a million tasks.
        if not 0 <= load.seq - self._seq < MAX_YOUNG_TASKS:  # it can fall if the state is replaced
            self._seq = load.seq
            gc.collect(1)
        if is_cleanup and sys.getallocatedblocks() <= _MAX_COLLECTED_OBJECTS:
            gc.collect()  # for the cycles of libraries and tracebacks
        self._peak_bytes = max(self._peak_bytes, load.value_bytes)
        if is_cleanup or self._peak_bytes - load.value_bytes >= MIN_FREED_BYTES:
            self._peak_bytes = load.value_bytes
            asyncio.get_running_loop().run_in_executor(None, self._trim)

    def _on_timer(self) -> None:
        self.start()
        self.check()
