"""A real ``raftqd`` child process on ports of its own, for tests that need one.

    with NodeProcess(tmp_path / "data") as node:
        client = raftq.Client(node.text_url)
        node.kill()      # SIGKILL, as a power cut would
        node.start()     # the same data directory, new ports
        node.stop()      # SIGTERM, waits for the drain, returns the exit code

Nothing of the caller's ``RAFTQ_…`` environment reaches the child; its logs go to a file beside the
data directory. Processes are ended by their own id only.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, Self

from ready_line import facts_of, first_line, without_settings
from tests.support.processes.forked_process import ForkedProcess

REPOSITORY: Final = Path(__file__).resolve().parents[3]
STOP_S: Final = 30.0
COMMAND_S: Final = 120.0  # for a command that ends by itself, on a busy machine
RUN_S: Final = 500.0  # the same, for a search
ENDING_S: Final = 20.0  # from the last word of a process to its end


class NodeFailedError(AssertionError):
    """The child ended, or stayed silent, before it said that it is ready. ``code`` is that of its end, if it ended by itself."""

    code: int | None = None


class NodeProcess:
    """One ``raftqd``. Ports are the system's choice unless a flag says otherwise.

    ``program`` is the module that is run: ``raftqd`` itself, or one with an injected bug. ``before`` is a
    command that becomes the node, in another namespace say: it must not stay its parent.
    """

    def __init__(
        self,
        data_dir: Path,
        *flags: str,
        env: Mapping[str, str] | None = None,
        program: str = "raftq_cluster",
        before: Sequence[str] = (),
    ) -> None:
        self.data_dir = data_dir
        self._program = program
        self._before = tuple(before)
        self.log_path = data_dir.with_name(data_dir.name + ".log")
        self.facts: dict[str, str] = {}  # of the ready line: node, http, text, role, data
        self._flags = flags
        self.run_with(env)
        self._child: subprocess.Popen[bytes] | None = None

    def run_with(self, env: Mapping[str, str] | None) -> None:
        """Add these variables to the environment from the next start on. ``PYTHONPATH`` chooses other sources."""
        self._env = child_environment(env)
        # Nodes in one folder share a cluster secret there, unless pytest has a place for it.
        self._env.setdefault("XDG_CONFIG_HOME", str(self.data_dir.parent))
        self._start = subprocess.Popen if self._before else _start_with(env)

    def start(self) -> Self:
        """Start the node and wait until it is ready.

        Raises:
            NodeFailedError: it ended first, or was not ready in time; its logs are in the message.
        """
        command = [
            *self._before, sys.executable, "-m", self._program, "--data-dir", str(self.data_dir),
            "--http", "127.0.0.1:0", "--text", "127.0.0.1:0", "--peer", "127.0.0.1:0", *self._flags,
        ]  # fmt: skip
        with self.log_path.open("ab") as log:
            self._child = self._start(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self._env,
                cwd=self.data_dir.parent,
            )
        line = first_line(self._child)
        self.facts = facts_of(line)
        if not self.facts:
            error = NodeFailedError(f"raftqd did not start: {line!r}\n{self.logs()}")
            with suppress(subprocess.TimeoutExpired):
                error.code = self._child.wait(ENDING_S)
            self.kill()
            raise error
        return self

    @property
    def _running(self) -> subprocess.Popen[bytes]:
        assert self._child is not None, "the node was not started"
        return self._child

    @property
    def is_running(self) -> bool:
        """Whether the process was started and has not ended."""
        return self._child is not None and self._child.poll() is None

    @property
    def pid(self) -> int:
        return self._running.pid

    @property
    def http(self) -> tuple[str, int]:
        return _address(self.facts["http"])

    @property
    def text(self) -> tuple[str, int]:
        return _address(self.facts["text"])

    @property
    def http_url(self) -> str:
        return "http://" + self.facts["http"]

    @property
    def text_url(self) -> str:
        return "raftq://" + self.facts["text"]

    def logs(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def signal(self, number: int) -> None:
        self._running.send_signal(number)

    def wait(self, timeout_s: float = STOP_S) -> int:
        """Wait until the node has ended by itself, and return its exit code."""
        code = self._running.wait(timeout_s)
        self._close_pipe()
        return code

    def stop(self) -> int:
        """Ask the node to drain, wait for it, and return its exit code."""
        self.signal(signal.SIGTERM)
        return self.wait()

    def kill(self) -> None:
        """End the node at once, as a power cut would. Does nothing if it has ended."""
        if self._child is not None:
            if self._child.poll() is None:
                self._child.kill()
                self._child.wait()
            self._close_pipe()

    def _close_pipe(self) -> None:
        if self._running.stdout is not None:
            self._running.stdout.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.kill()


def run_module(
    module: str,
    *arguments: str,
    cwd: Path,
    stdin: str = "",
    env: Mapping[str, str] | None = None,
    timeout_s: float = COMMAND_S,
) -> subprocess.CompletedProcess[str]:
    """Run ``python -m module`` to its end."""
    command = [sys.executable, "-m", module, *arguments]
    with _start_with(env)(
        command,
        cwd=cwd,
        env=child_environment(env),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as child:
        try:
            out, err = child.communicate(stdin, timeout_s)
        finally:
            child.kill()
    return subprocess.CompletedProcess(command, child.returncode, out, err)


run_raftqd: Final = partial(run_module, "raftq_cluster")  # a refusal, ``--help``, ``config show``
run_raftq: Final = partial(run_module, "raftq.cli")


def _start_with(env: Mapping[str, str] | None) -> type[subprocess.Popen[Any]]:
    """Choose the quick way to start a Python, unless the child is to import other modules."""
    return subprocess.Popen if "PYTHONPATH" in (env or {}) else ForkedProcess


def child_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return the environment of a child: the caller's, less ``RAFTQ_…``, with both source roots."""
    env = without_settings()
    roots = [str(REPOSITORY / "client"), str(REPOSITORY / "cluster"), str(REPOSITORY)]
    if inherited := env.get("PYTHONPATH"):
        roots.append(inherited)
    env["PYTHONPATH"] = os.pathsep.join(roots)
    env.update(extra or {})
    return env


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)
