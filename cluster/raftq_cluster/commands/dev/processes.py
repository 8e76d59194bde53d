"""Start, watch and stop the child processes of ``raftqd dev``.

Each child has its own process group, so Ctrl-C reaches only ``raftqd dev``, which then stops its children in order.
"""

import asyncio
import os
import shlex
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from raftq_cluster.commands import health
from raftq_cluster.config import EXIT_ERROR, StartError
from raftq_cluster.config.settings import Address, Settings

READY: Final = b"raftq ready "
START_TIMEOUT_S: Final = 60.0  # for a node to get ready; even a busy machine needs only about 6 s
STOP_TIMEOUT_S: Final = 20.0  # time from SIGTERM to SIGKILL; longer than a node needs to drain
MAX_LINE_BYTES: Final = 64 * 1024  # longer log lines of a child are split
# Runs a command, and kills its process group when stdin closes, as it does after a ``kill -9`` of ``raftqd dev``. A
# frozen node reacts only to SIGKILL, and makes the kernel send SIGHUP to the orphaned group.
_DIE_WITH_PARENT: Final = """exec 3<&0 </dev/null
(trap '' HUP; read -r line <&3; kill -KILL 0) >/dev/null 2>&1 &
exec "$@" 3<&-"""


class Child:
    """A Python module that runs as a process and can be started again.

    Args:
        name: shown before its log lines.
        command: the module and its arguments.
        folder: its working directory, so that a node does not find your settings file; None: the current one.
        http: its HTTP address, if it is a node. A node prints a line when it is ready, and its log
            is shown with ``name``.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        folder: Path | None = None,
        http: Address | None = None,
    ) -> None:
        self.name = name
        self.is_node, self._http = http is not None, http
        self._command = [sys.executable, "-m", *command]
        self._folder = folder
        self.last_log_line = ""
        self._process: Process | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def pid(self) -> int:
        """The id of the process that was started last."""
        assert self._process is not None, "it was not started"
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        """Whether the process has been started and has not been seen to exit."""
        return self._process is not None and self._process.returncode is None

    @property
    def has_exited(self) -> bool:
        """Whether the process has been started and has been seen to exit."""
        return self._process is not None and not self.is_alive

    async def start(self, on_exit: Callable[["Child", int], None]) -> None:
        """Start the process. ``on_exit`` is called once with its exit code, which is negative for a signal."""
        read_end, write_end = os.pipe()
        process = await asyncio.create_subprocess_exec(
            *("/bin/sh", "-c", _DIE_WITH_PARENT, "sh", *self._command),
            stdin=read_end,
            stdout=PIPE if self.is_node else None,
            stderr=PIPE if self.is_node else None,
            process_group=0,
            cwd=self._folder,
            env=_environment(),
            limit=MAX_LINE_BYTES,
        )
        os.close(read_end)
        self._process, self.last_log_line = process, ""
        self._spawn_task(self._watch(process, write_end, on_exit))
        if process.stderr is not None:
            self._spawn_task(self._relay_log(process.stderr))

    async def wait_until_ready(self) -> None:
        """Wait until the node prints that it is ready.

        Raises:
            StartError: the node exited, or was not ready within ``START_TIMEOUT_S``.
        """
        process = self._process
        assert process is not None
        assert process.stdout is not None
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                while line := await _read_line(process.stdout):
                    if line.startswith(READY):
                        return
                exit_code = await process.wait()  # may be 0, or negative after a signal
        except TimeoutError:
            raise StartError(await self._why_not_ready()) from None
        # The node has written the reason to stderr, which ``_relay_log`` shows.
        raise StartError(f"{self.name} did not start", exit_code=max(EXIT_ERROR, exit_code))

    async def _why_not_ready(self) -> str:
        assert self._http is not None
        cause = await asyncio.to_thread(health.probe, Settings(http=self._http), health.READY)
        return (
            f"{self.name} is not ready after {START_TIMEOUT_S:.0f} s: {cause or 'it is only now'}; the load average is"
            f" {os.getloadavg()[0]:.0f} on {os.cpu_count()} CPUs; to see its log, run {shlex.join(self._command)}"
            " --log-level info"
        )

    async def stop(self) -> None:
        """Send SIGTERM and wait for the process to exit. Kill it if that takes longer than ``STOP_TIMEOUT_S``."""
        process = self._process
        if process is None:
            return
        if process.returncode is None:
            # SIGCONT, because a stopped process cannot handle SIGTERM.
            for number in (signal.SIGTERM, signal.SIGCONT):
                with suppress(ProcessLookupError):
                    process.send_signal(number)
            try:
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await process.wait()
            except TimeoutError:
                click.echo(f"raftqd: {self.name} did not stop in time and is killed", err=True)
                self.kill()
                await process.wait()
        await asyncio.gather(*self._tasks)

    def kill(self) -> None:
        """Send SIGKILL, if the process is running."""
        if self._process is not None and self._process.returncode is None:
            with suppress(ProcessLookupError):
                self._process.kill()

    async def kill_and_wait(self) -> None:
        """Send SIGKILL, and wait until ``on_exit`` has been called and the whole log has been shown."""
        self.kill()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _spawn_task(self, coroutine: "asyncio._CoroutineLike[None]") -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _watch(
        self, process: Process, pipe: int, on_exit: Callable[["Child", int], None]
    ) -> None:
        on_exit(self, await process.wait())
        os.close(pipe)

    async def _relay_log(self, reader: asyncio.StreamReader) -> None:
        while line := await _read_line(reader):
            self.last_log_line = line.decode(errors="replace").rstrip()
            click.echo(f"{self.name}: {self.last_log_line}", err=True)


async def start_nodes(nodes: Sequence[Child], on_exit: Callable[[Child, int], None]) -> None:
    """Start nodes, and wait until all are ready.

    Raises:
        StartError: that of the first node that failed.
    """
    for node in nodes:
        await node.start(on_exit)
    try:
        async with asyncio.TaskGroup() as group:
            for node in nodes:
                group.create_task(node.wait_until_ready())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def _read_line(reader: asyncio.StreamReader) -> bytes:
    try:
        return await reader.readuntil()
    except asyncio.IncompleteReadError as error:
        return error.partial
    except asyncio.LimitOverrunError as error:
        return await reader.read(error.consumed)


def _environment() -> dict[str, str]:
    """Return the environment without RAFTQ_ variables, so that only the flags of ``raftqd dev`` configure children."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
