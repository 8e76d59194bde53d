"""Run the real ``raftqd`` with hooks for fault injection, which environment variables control.

``CHAOS_CLOCK`` names an 8-byte file with the wall clock's offset in nanoseconds. The monotonic clock is unaffected.
``CHAOS_HANGS`` names a file that blocks disk syncs while it exists, or delays them by the seconds that it contains.
``CHAOS_OBJECTS`` names a directory, in which the process reports its number of Python objects.
``CHAOS_SMALL_CACHES``, if it is set, shrinks the bounded caches; see ``tests.chaos.small_caches``.
``CHAOS_POSTGRES_LOG_BYTES`` replaces the size of the log that makes a snapshot due on PostgreSQL.
``CHAOS_MUTANT`` names a bug from ``tests.chaos.mutants`` to inject.
``CHAOS_NAMESPACE`` names the network namespace to enter.
"""

import asyncio
import mmap
import os
import struct
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftq_cluster.process_memory import tune_memory
from tests.chaos.networks.setns import enter

CLOCK: Final = "CHAOS_CLOCK"
STALL_FILE: Final = "CHAOS_HANGS"
MUTANT: Final = "CHAOS_MUTANT"
NAMESPACE: Final = "CHAOS_NAMESPACE"
OBJECTS: Final = "CHAOS_OBJECTS"
SMALL_CACHES: Final = "CHAOS_SMALL_CACHES"
POSTGRES_LOG_BYTES: Final = "CHAOS_POSTGRES_LOG_BYTES"
_POLL_S: Final = 1.0
_PAUSE_S: Final = 0.05
_OFFSET: Final = struct.Struct("=q")


class WallClock:
    """A wall clock offset that the test and a node share through a memory-mapped file. It is initially zero."""

    def __init__(self, path: Path) -> None:
        path.touch()
        if path.stat().st_size != _OFFSET.size:
            path.write_bytes(_OFFSET.pack(0))
        with path.open("r+b") as file:
            self._shared = mmap.mmap(file.fileno(), _OFFSET.size)

    def set(self, offset_ns: int) -> None:
        """Set the clock's offset from the real time."""
        _OFFSET.pack_into(self._shared, 0, offset_ns)

    def offset_ns(self) -> int:
        """Return the clock's offset from the real time."""
        offset_ns: int = _OFFSET.unpack_from(self._shared)[0]
        return offset_ns

    def shifted(self, time_ns: Callable[[], int]) -> Callable[[], int]:
        """Return a clock function that adds the current offset to ``time_ns``."""
        return lambda: time_ns() + self.offset_ns()


def exit_with_parent() -> None:
    """Start a thread that exits this process when its parent dies, so that a killed run leaves no orphans."""
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True, name="parent").start()


def count_objects() -> int:
    """Return the number of allocated Python objects, plus a constant.

    CPython keeps up to 2,000 freed tuples of each length up to 20, and counts them as allocated. These free lists grow
    with each new peak of the load, and so feign a leak. Therefore they are filled first.
    """
    for length in range(1, 21):
        list(map(tuple, [[None] * length] * 2_000))
    return sys.getallocatedblocks()


def report_objects() -> None:
    """Write the number of allocated Python objects to a file every second, so that the soak test can detect leaks."""

    def report(path: Path) -> None:
        with path.open("wb", buffering=0) as file:
            while True:
                os.pwrite(file.fileno(), b"%12d" % count_objects(), 0)
                time.sleep(_POLL_S)

    if folder := os.environ.get(OBJECTS):
        path = Path(folder, str(os.getpid()))
        threading.Thread(target=report, args=(path,), daemon=True, name="objects").start()


def install_sync_stalls(stall_file: Path) -> None:
    """Make disk syncs block while ``stall_file`` exists. If it contains a number, delay them by that many seconds."""
    from raftq_cluster.backends.raft.storage import runners

    for runner in (runners.AioRunner, runners.ThreadRunner):
        submit = runner.submit

        def delayed(*job: Any, submit: Callable[..., None] = submit) -> None:
            try:
                delay_s = stall_file.read_text()
            except OSError:  # no such file, or no descriptor is left
                delay_s = ""
            if delay_s:
                asyncio.get_running_loop().call_later(float(delay_s), submit, *job)
            elif stall_file.exists():
                asyncio.get_running_loop().call_later(
                    _PAUSE_S, partial(delayed, *job, submit=submit)
                )
            else:
                submit(*job)

        runner.submit = delayed  # type: ignore[method-assign,assignment] # the wrapper takes the same arguments


def main() -> None:
    """Run a node."""
    if namespace := os.environ.get(NAMESPACE):
        # Entering a namespace affects only the calling thread, so do it before starting other threads.
        enter(namespace)
    # Limit malloc arenas before the next two calls start threads, so that memory use matches a real node's.
    tune_memory()
    exit_with_parent()
    report_objects()
    if path := os.environ.get(CLOCK):
        time_ns = WallClock(Path(path)).shifted(time.time_ns)
        time.time_ns = time_ns
        time.time = lambda: time_ns() / 1e9
    if path := os.environ.get(STALL_FILE):
        install_sync_stalls(Path(path))
    if os.environ.get(SMALL_CACHES):
        from tests.chaos.small_caches import shrink_caches

        shrink_caches()
    if size := os.environ.get(POSTGRES_LOG_BYTES):
        from raftq_cluster.backends.postgres import snapshots

        snapshots.LOG_BYTES = int(size)  # type: ignore[misc] # this constant has no setting
    from raftq_cluster.process import cli

    mutation: object = nullcontext()
    if bug := os.environ.get(MUTANT):
        from tests.chaos.mutants import mutated

        mutation = mutated(bug)
    with mutation:  # type: ignore[attr-defined]
        cli.raftqd()


if __name__ == "__main__":
    main()
