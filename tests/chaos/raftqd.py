"""``raftqd`` as chaos runs it: the product's own, on a wall clock that the test sets, and perhaps with a bug.

``CHAOS_CLOCK`` names a file of eight bytes: nanoseconds by which this process's wall clock is off, read at every look.
``CHAOS_HANGS`` names a file: while it is there, no sync ends; if it holds a number, each sync takes that many seconds.
``CHAOS_OBJECTS`` names a directory, in which the process reports its number of Python objects.
``CHAOS_EVENT_WINDOW`` replaces the size of the window of recent events, in bytes.
``CHAOS_MUTANT`` names a bug of ``tests.chaos.mutants``, ``CHAOS_NAMESPACE`` the network namespace to be in. Nothing else
differs: monotonic clocks are the machine's.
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
from tests.chaos.networks.namespaces import enter

CLOCK: Final = "CHAOS_CLOCK"
STALL_FILE: Final = "CHAOS_HANGS"
MUTANT: Final = "CHAOS_MUTANT"
NAMESPACE: Final = "CHAOS_NAMESPACE"
OBJECTS: Final = "CHAOS_OBJECTS"
EVENT_WINDOW: Final = "CHAOS_EVENT_WINDOW"
_POLL_S: Final = 1.0
_PAUSE_S: Final = 0.05
_OFFSET: Final = struct.Struct("=q")


class WallClock:
    """A wall clock that another process sets. Missing file: it is right."""

    def __init__(self, path: Path) -> None:
        path.touch()
        if path.stat().st_size != _OFFSET.size:
            path.write_bytes(_OFFSET.pack(0))
        with path.open("r+b") as file:
            self._shared = mmap.mmap(file.fileno(), _OFFSET.size)

    def set(self, offset_ns: int) -> None:
        """Be off by so much from now on."""
        _OFFSET.pack_into(self._shared, 0, offset_ns)

    def offset_ns(self) -> int:
        """By how much it is off."""
        offset_ns: int = _OFFSET.unpack_from(self._shared)[0]
        return offset_ns

    def shifted(self, time_ns: Callable[[], int]) -> Callable[[], int]:
        """The clock as a process sees it."""
        return lambda: time_ns() + self.offset_ns()


def exit_with_parent() -> None:
    """End at once when the run has ended without ending us: no node outlives it."""
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True, name="parent").start()


def report_objects() -> None:
    """Keep the number of allocated Python objects in a file named after the pid: any table that leaks raises it."""

    def report(path: Path) -> None:
        with path.open("wb", buffering=0) as file:
            while True:
                os.pwrite(file.fileno(), b"%12d" % sys.getallocatedblocks(), 0)
                time.sleep(_POLL_S)

    if folder := os.environ.get(OBJECTS):
        path = Path(folder, str(os.getpid()))
        threading.Thread(target=report, args=(path,), daemon=True, name="objects").start()


def install_sync_stalls(stall_file: Path) -> None:
    """Let no sync of this process's disk begin while a file is there, or delay each by the seconds in that file."""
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

        runner.submit = delayed  # type: ignore[method-assign,assignment] # it takes the same


def main() -> None:
    """Run a node."""
    if namespace := os.environ.get(NAMESPACE):
        enter(namespace)  # before there are other threads, which would stay where they are
    tune_memory()  # or these two threads would add malloc arenas, which a real node lacks
    exit_with_parent()
    report_objects()
    if path := os.environ.get(CLOCK):
        time_ns = WallClock(Path(path)).shifted(time.time_ns)
        time.time_ns = time_ns
        time.time = lambda: time_ns() / 1e9
    if path := os.environ.get(STALL_FILE):
        install_sync_stalls(Path(path))
    if size := os.environ.get(EVENT_WINDOW):
        from raftq_cluster.service.events import window

        window.WINDOW_BYTES = int(size)  # type: ignore[misc] # no setting changes it
    from raftq_cluster.process import cli

    mutation: object = nullcontext()
    if bug := os.environ.get(MUTANT):
        from tests.chaos.mutants import mutated

        mutation = mutated(bug)
    with mutation:  # type: ignore[attr-defined]
        cli.raftqd()


if __name__ == "__main__":
    main()
