"""Measure the memory, CPU time and disk space that server processes use. Linux only."""

import os
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

SAMPLE_S: Final = 0.02


def anonymous_bytes(pid: int) -> int:
    """Return a process's resident memory without the page cache of mapped files; 0 if it has ended."""
    with suppress(OSError):
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) << 10
    return 0


def cpu_s(pid: int) -> float:
    """Return the user and system time of a process: fields 14 and 15, counted after the name's parenthesis."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has caused to be written to disks, in whole pages."""
    return _io_counter(pid, "write_bytes:")


def output_bytes(pid: int) -> int:
    """Return the bytes that a process has passed to ``write``, for files and sockets."""
    return _io_counter(pid, "wchar:")


def _io_counter(pid: int, name: str) -> int:
    lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(name))


def directory_bytes(directory: Path) -> int:
    """Return the disk space of all files below a directory."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


class PeakMemory:
    """Samples the anonymous memory of the processes that ``pids`` returns by name, until the ``with`` block ends."""

    def __init__(self, pids: Callable[[], Mapping[str, int]]) -> None:
        self._pids = pids
        self._is_done = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)
        self.peak_bytes: dict[str, int] = {}

    def _sample(self) -> None:
        while not self._is_done.wait(SAMPLE_S):
            for name, pid in self._pids().items():
                self.peak_bytes[name] = max(self.peak_bytes.get(name, 0), anonymous_bytes(pid))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_done.set()
        self._thread.join()
