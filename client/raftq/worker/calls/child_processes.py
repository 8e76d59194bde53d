"""End the child processes that handlers have started.

Otherwise such a process could still be working on a released task when another worker runs that task again.
"""

import asyncio
import os
import signal
import time
from contextlib import suppress
from typing import Final

from raftq.platforms import parents

TERM_S: Final = 3.0  # the time between SIGTERM and SIGKILL
# How long to wait after SIGKILL, which a process in a system call may not obey at once.
_KILL_S: Final = 0.5
_POLL_S: Final = 0.02


class ChildProcesses:
    """The descendants of this process.

    Child processes that already existed when this object was created are left out, and so are their descendants.
    """

    def __init__(self) -> None:
        self._spared = {pid for pid, parent in parents().items() if parent == os.getpid()}
        # The descendants found so far. They are remembered, because an orphan can no longer be traced to this process.
        self._found: set[int] = set()

    async def end(self) -> None:
        """Send SIGTERM to the processes, and SIGKILL to those left after ``TERM_S``. Wait until they are gone."""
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
