"""Start one worker process in its own session, with a pipe for its heartbeats, and clean up after it exits.

If the supervisor itself is killed, :mod:`raftq.supervisor.orphan_guard` kills the worker.
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Container, Mapping
from contextlib import suppress
from subprocess import DEVNULL
from typing import Final

from raftq.platforms import exited_child, has_exited, is_stopped, memory_file, parents
from raftq.supervisor import orphan_guard
from raftq.supervisor.busy_leases import BusyLeases
from raftq.supervisor.command_line import PIPE_VARIABLE
from raftq.transport.event_loop import try_to_start
from raftq.worker.shared_state import SIZE_BYTES, SharedState

# A stand-in heartbeat for a worker that has exited, while the processes that it left behind are being terminated.
# Without it, the supervisor would consider the worker frozen.
CLEANING_UP: Final = b"e"
_READ_BYTES: Final = 4096


class WorkerProcess:
    """A child process. When it has ended, everything that it has left running is terminated too.

    Raises:
        OSError: the system cannot start another process.
    """

    def __init__(self, command: list[str], environ: Mapping[str, str] = os.environ) -> None:
        orphan_guard.open_guard(os.getpid())  # start the guard before the worker
        memory = memory_file(SIZE_BYTES)
        os.set_inheritable(memory, True)
        self.shared = SharedState(memory)
        self._read_end, write_end = os.pipe()
        os.set_blocking(self._read_end, False)
        os.set_inheritable(write_end, True)
        try:
            # In its own session, the worker does not get the terminal's Ctrl-C, and its descendants can be found.
            self.pid = orphan_guard.start_session(
                command,
                env={**environ, PIPE_VARIABLE: f"{write_end} {memory}"},
                stdin=DEVNULL,
                # The worker would inherit the supervisor's blocked signals.
                preexec_fn=lambda: signal.pthread_sigmask(signal.SIG_SETMASK, ()),
            )
        except OSError:
            os.close(self._read_end)
            raise
        finally:
            os.close(write_end)
            os.close(memory)
        # The guard sends only its SIGKILL, because a worker begins to stop by itself when the pipe breaks.
        orphan_guard.guard(self.pid, send_sigterm=False)
        self._exit_code: int | None = None
        self._leases = BusyLeases(self.shared)
        self._renewal = threading.Thread()
        # Set once the worker has exited: when the processes that it has left behind get SIGKILL.
        self._kill_at: float | None = None

    def read_heartbeats(self) -> bytes:
        """Return the heartbeats that have arrived since the last call."""
        if self._kill_at is not None:
            return CLEANING_UP
        try:
            return os.read(self._read_end, _READ_BYTES)
        except BlockingIOError:
            return b""

    def renew_leases(self) -> None:
        """Renew the worker's overdue leases in a thread, unless that has just been done."""
        if not self._renewal.is_alive():
            renewing = self._leases.renew_and_rest(self.pid)
            self._renewal = threading.Thread(target=asyncio.run, args=[renewing], daemon=True)
            if not try_to_start(self._renewal):
                renewing.close()  # the supervisor's next check tries again

    def are_tasks_cancelled(self) -> bool:
        """Return whether ``renew_leases`` has found all tasks of the worker cancelled."""
        return self._leases.are_cancelled()

    def is_stopped(self) -> bool:
        """Return whether a signal or a debugger has stopped the process."""
        return is_stopped(self.pid)

    def signal(self, number: int) -> None:
        """Send a signal, unless the process has already been reaped."""
        if self._exit_code is None:
            os.kill(self.pid, number)

    def poll(self) -> int | None:
        """Return the exit code (negative for a signal), or None until the process and its session have ended."""
        # Reap the process last. Until then its pid, which is also the session id, cannot be reused by another process.
        if self._exit_code is None and has_exited(self.pid) and self._end_session():
            reaped, status = os.waitpid(self.pid, os.WNOHANG)
            if not reaped:  # its other threads are still exiting
                return None
            self._exit_code = os.waitstatus_to_exitcode(status)
            orphan_guard.release(self.pid)
            os.close(self._read_end)
        return self._exit_code

    def _end_session(self) -> bool:
        """Send SIGTERM, and later SIGKILL, to the rest of the session. Return False while waiting for it to exit."""
        now = time.monotonic()
        remaining = session_pids(self.pid)
        if remaining and self._kill_at is None:
            self._kill_at = now + orphan_guard.END_S
            signal_all(signal.SIGTERM, remaining)
        if remaining and self._kill_at is not None and now < self._kill_at:
            return False
        signal_all(signal.SIGKILL, remaining)
        return True


def supervisor_pipe() -> tuple[int, SharedState] | None:
    """Return the file descriptor of the pipe to the supervisor and their shared memory, or None without a supervisor.

    The environment variable is removed, so that child processes do not inherit it.
    """
    if PIPE_VARIABLE not in os.environ:
        return None
    pipe, memory = map(int, os.environ.pop(PIPE_VARIABLE).split())
    os.set_inheritable(memory, False)
    return pipe, SharedState(memory)


def reap_orphans(known: Container[int]) -> None:
    """Reap orphans that the kernel has given to this process, as it does to process 1 of a container."""
    # A known child is left to ``poll``, and would be reported again and again.
    while (pid := exited_child()) and pid not in known:
        os.waitpid(pid, 0)


def signal_all(number: int, pids: set[int]) -> None:
    """Send a signal to processes, ignoring those that no longer exist or belong to another user."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def session_pids(session: int) -> set[int]:
    """Return the pids of the live processes in a session, including those whose parent has died."""
    pids = set()
    for pid in parents():
        with suppress(OSError):
            if os.getsid(pid) == session:
                pids.add(pid)
    return pids
