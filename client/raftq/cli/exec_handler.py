"""Run a shell command for each task: the handler of ``raftq work --exec``.

The command gets the task's value on stdin, and its other fields in variables named ``RAFTQ_TASK_…``. Its exit code says
what happens to the task. If the task is lost or released, or the worker is killed, the command and all its child
processes are terminated. If the command exits by itself, the processes that it leaves running get SIGTERM.
"""

import asyncio
import os
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Any, Final, Self

from raftq.model.tasks import Task
from raftq.safe_text.printable import without_nul
from raftq.supervisor import orphan_guard
from raftq.worker import Reject, RetryError

TRY_AGAIN: Final = 75  # EX_TEMPFAIL of sysexits.h
MAX_ERR_BYTES: Final = 8 * 1024  # how much of the end of stderr is stored as the task's error
_CHUNK_BYTES: Final = 64 * 1024
_GRACE_S: Final = 5.0  # the wait between SIGTERM and SIGKILL, and the wait for stderr to close
_POLL_S: Final = 0.02  # how often to check whether a process group has ended


class Executor:
    """A task handler that runs a shell command.

    Args:
        command: a line for ``/bin/sh -c``.
        environ: the environment to which the variables of the task are added.
    """

    def __init__(self, command: str, environ: Mapping[str, str]) -> None:
        self._command = command
        self._environ = environ

    async def __call__(self, task: Task) -> None:
        """Run the command.

        Raises:
            RetryError: the command exited with 75.
            Reject: the command exited with another non-zero code, or was killed by a signal.
        """
        with _StderrPipe() as stderr:
            process = await self._start(task, stderr)
            copying = asyncio.create_task(stderr.forward())
            try:
                code = await process.wait()
            finally:
                await _terminate(process)
                tail = await _collect_stderr(copying)
        if code == TRY_AGAIN:
            raise RetryError(_error_text(code, tail))
        if code:
            raise Reject(_error_text(code, tail))

    async def _start(self, task: Task, stderr: "_StderrPipe") -> asyncio.subprocess.Process:
        """Start the command. If the caller is cancelled meanwhile, terminate the command so that it does not leak."""
        starting = asyncio.ensure_future(self._spawn(task, stderr))
        try:
            return await asyncio.shield(starting)
        except asyncio.CancelledError:
            await _terminate(await starting)
            raise

    async def _spawn(self, task: Task, stderr: "_StderrPipe") -> asyncio.subprocess.Process:
        # Use a file for stdin and our own pipe for stderr. With asyncio's pipes, process.wait() would not return while
        # a background process of the command keeps one of them open.
        with TemporaryFile() as stdin:
            stdin.write(stdin_of(task))
            stdin.seek(0)
            process = await asyncio.create_subprocess_shell(
                self._command,
                stdin=stdin,
                stderr=stderr.write_fd(),
                env={**self._environ, **_task_variables(task)},
                process_group=0,  # Ctrl-C must reach only the worker, which lets the command finish
                preexec_fn=orphan_guard.announcer(),
            )
        # The child has announced itself to the guard. Register it here too, so that a restarted guard knows it.
        orphan_guard.guard(process.pid)
        stderr.close_write_end()
        return process


class _StderrPipe:
    """The pipe that captures a command's stderr."""

    def __init__(self) -> None:
        self._read_end, self._write_end = os.pipe()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close_write_end()
        os.close(self._read_end)

    def write_fd(self) -> int:
        """Return the file descriptor that the command writes to."""
        return self._write_end

    def close_write_end(self) -> None:
        """Close our copy of the write end, so that the reader sees EOF when the command exits. Idempotent."""
        if self._write_end >= 0:
            os.close(self._write_end)
            self._write_end = -1  # closed

    async def forward(self) -> bytes:
        """Copy the command's stderr to this process's stderr, and return its last ``MAX_ERR_BYTES`` bytes."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        with os.fdopen(os.dup(self._read_end), "rb") as pipe:
            transport, _ = await loop.connect_read_pipe(
                lambda: asyncio.StreamReaderProtocol(reader), pipe
            )
            tail = b""
            try:
                while chunk := await reader.read(_CHUNK_BYTES):
                    with suppress(OSError):  # the reader of our stderr may have gone
                        sys.stderr.buffer.write(chunk)
                        sys.stderr.flush()
                    tail = (tail + chunk)[-MAX_ERR_BYTES:]
            except asyncio.CancelledError:
                return tail  # _collect_stderr has stopped waiting for EOF
            finally:
                transport.close()
        return tail


def stdin_of(task: Task) -> bytes:
    """Return the command's input: a bytes value unchanged, a JSON value as a line of text."""
    if isinstance(task.value, bytes):
        return task.value
    return bytes(task.value_json) + b"\n" if task.value_json else b""


def _task_variables(task: Task) -> dict[str, str]:
    fields = {
        "ID": task.id,
        "QUEUE": task.queue,
        "VERSION": task.version,
        "ATTEMPT": task.attempt,
        "CLAIMS": task.claims,
        "AT": task.at,
        "ERR": without_nul(task.err),
    }
    return {f"RAFTQ_TASK_{name}": str(value) for name, value in fields.items()}


def _error_text(code: int, tail: bytes) -> str:
    """Return the task's error. It begins with the last line of stderr, because listings show only its first line."""
    stderr = tail.decode(errors="replace").strip()
    status = f"exit code {code}" if code > 0 else f"ended by signal {-code}"
    with suppress(ValueError):  # an exit code, or a real-time signal, which has no name
        status = f"ended by {signal.Signals(-code).name}"
    before, _, last = stderr.rpartition("\n")
    return (f"{status}: {last}" if last else status) + (f"\n{stderr}" if before else "")


async def _terminate(process: asyncio.subprocess.Process) -> None:
    """Send SIGTERM to the command's process group. If the command was still running, SIGKILL follows after a time."""
    was_running = process.returncode is None
    _signal_group(process, signal.SIGTERM)
    # Before Python 3.11.3, asyncio.timeout raises CancelledError in a task that has been cancelled, as this one may be.
    deadline_s = time.monotonic() + _GRACE_S
    while was_running and (process.returncode is None or _has_survivors(process)):
        if time.monotonic() >= deadline_s:
            _signal_group(process, signal.SIGKILL)
            break
        await asyncio.sleep(_POLL_S)  # no event reports the end of the shell's children
    await process.wait()
    orphan_guard.release(process.pid)


def _has_survivors(process: asyncio.subprocess.Process) -> bool:
    """Return whether a process of the command is left. Call it only after the shell has been waited for."""
    # As process 1 of a container, the worker inherits the shell's children. Reap them, or their zombies would count.
    with suppress(ChildProcessError):
        while os.waitpid(-process.pid, os.WNOHANG)[0]:
            pass
    return _signal_group(process, 0)


async def _collect_stderr(copying: "asyncio.Task[bytes]") -> bytes:
    """Return the tail of stderr. Wait with a timeout, because a surviving child process may keep the pipe open."""
    await asyncio.wait({copying}, timeout=_GRACE_S)
    copying.cancel()
    return await copying


def _signal_group(process: asyncio.subprocess.Process, number: int) -> bool:
    """Return whether the signal has reached a process of the command. Signal 0 only tests that."""
    try:
        os.killpg(process.pid, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


def environment(url: str) -> dict[str, Any]:
    """Return the base environment for commands: this process's variables, plus ``RAFTQ_URL``."""
    return {**os.environ, "RAFTQ_URL": url}
