"""End the processes that handlers have started, so that none keeps working beside the next run of a released task."""

import asyncio
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

TERM_S: Final = 3.0  # between SIGTERM and SIGKILL
_KILL_S: Final = (
    0.5  # how long to wait after SIGKILL, which a process in a system call may not obey at once
)
_POLL_S: Final = 0.02


def parents() -> dict[int, int]:
    """Return the parent of each running process. Zombies are left out. Empty if the system does not tell."""
    with suppress(OSError, ValueError):
        rows = _from_proc() if Path("/proc/self/stat").exists() else _from_ps()
        return {int(pid): int(parent) for pid, state, parent in rows if not state.startswith("Z")}
    return {}


def _from_proc() -> Iterator[list[str]]:
    for path in Path("/proc").iterdir():
        if path.name.isdecimal():
            with suppress(OSError):  # it has just ended
                # The fields follow the command's name, which is in parentheses and can contain any byte.
                fields = (path / "stat").read_bytes().rpartition(b")")[2].decode().split()
                if fields:
                    yield [path.name, *fields[:2]]


def _from_ps() -> Iterator[list[str]]:
    command = ["ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as ps:  # noqa: S603 - a fixed command
        rows = [line.split() for line in ps.communicate()[0].splitlines()]
    return (row for row in rows if row[0] != str(ps.pid))


class ChildProcesses:
    """The descendants of this process, except the children that it has when this object is created, and theirs."""

    def __init__(self) -> None:
        self._spared = {pid for pid, parent in parents().items() if parent == os.getpid()}
        self._found: set[int] = set()  # remembered, because their parents can end first

    async def end(self) -> None:
        """Send SIGTERM to all of them, and SIGKILL to those that are left after ``TERM_S``. Wait until they are gone."""
        for number, limit_s in ((signal.SIGTERM, TERM_S), (signal.SIGKILL, _KILL_S)):
            deadline_s = time.monotonic() + limit_s
            signalled: set[int] = set()
            while (running := self._running()) and (not signalled or time.monotonic() < deadline_s):
                for pid in running - signalled:
                    with suppress(ProcessLookupError, PermissionError):
                        os.kill(pid, number)
                signalled |= running
                await asyncio.sleep(_POLL_S)

    def _running(self) -> set[int]:
        parent_of = parents()
        self._found &= parent_of.keys()
        while True:
            roots = {os.getpid(), *self._found}
            new = (
                {pid for pid, parent in parent_of.items() if parent in roots} - roots - self._spared
            )
            if not new:
                return set(self._found)
            self._found |= new
