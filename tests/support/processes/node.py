"""A real ``raftqd`` child process on ports of its own, for tests that need one.

    with NodeProcess(tmp_path / "data") as node:
        client = raftq.Client(node.text_url)
        node.kill()      # SIGKILL, as a power cut would
        node.start()     # the same data directory, new ports
        node.stop()      # SIGTERM, waits for the drain, returns the exit code

The child does not inherit the caller's ``RAFTQ_…`` variables. Its logs go to a file beside the data directory. Signals
go only to the child's own pid.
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
COMMAND_S: Final = 120.0  # the timeout of a short command, on a busy machine
RUN_S: Final = 500.0  # the timeout of a long command, such as a chaos run
ENDING_S: Final = 20.0  # how long a node that has failed to start may take to exit
ANY_PORTS: Final = ("--http", "127.0.0.1:0", "--text", "127.0.0.1:0", "--peer", "127.0.0.1:0")


def latest_flags(*words: str) -> list[str]:
    """Keep only the last occurrence of each flag, with its value, because ``raftqd`` refuses a repetition."""
    flags: dict[str, list[str]] = {}
    name = ""
    for word in words:
        if word.startswith("--"):
            name = word.partition("=")[0]
            flags[name] = []
        flags.setdefault(name, []).append(word)
    return [word for flag in flags.values() for word in flag]


class NodeFailedError(AssertionError):
    """The node exited or timed out before it reported readiness.

    ``code`` is its exit code, or None if it was killed.
    """

    code: int | None = None


class NodeProcess:
    """One ``raftqd`` process. It listens on ephemeral ports, unless ``flags`` set others.

    ``program`` is the module to run: ``raftqd`` itself, or a variant with an injected bug. ``before`` is a wrapper
    command, for example to enter a namespace. The wrapper must exec the node, so that signals reach it.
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
        # The fields of the line that the node prints when it is ready: node, http, text, role, data.
        self.facts: dict[str, str] = {}
        self._flags = flags
        self.run_with(env)
        self._child: subprocess.Popen[bytes] | None = None

    def run_with(self, env: Mapping[str, str] | None) -> None:
        """Set extra environment variables for later starts. ``PYTHONPATH`` can select another version of raftq."""
        self._env = child_environment(env)
        # Nodes share their cluster secret through XDG_CONFIG_HOME. Use their parent folder, unless the variable is set.
        self._env.setdefault("XDG_CONFIG_HOME", str(self.data_dir.parent))
        self._start = subprocess.Popen if self._before else _start_with(env)

    def add_flags(self, *flags: str) -> Self:
        """Add flags for later starts."""
        self._flags += flags
        return self

    def start(self) -> Self:
        """Start the node and wait until it is ready.

        Raises:
            NodeFailedError: the node exited or timed out before it was ready. The message includes its logs.
        """
        flags = latest_flags("--data-dir", str(self.data_dir), *ANY_PORTS, *self._flags)
        command = [*self._before, sys.executable, "-m", self._program, *flags]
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
        """Kill the node with SIGKILL, unless it has already exited."""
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
    timeout_s: float | None = COMMAND_S,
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


# For invocations that exit by themselves, such as ``--help`` or ``config show``.
run_raftqd: Final = partial(run_module, "raftq_cluster")
run_raftq: Final = partial(run_module, "raftq.cli")


def _start_with(env: Mapping[str, str] | None) -> type[subprocess.Popen[Any]]:
    """Return the faster ``ForkedProcess``, or ``Popen`` if ``env`` sets ``PYTHONPATH``, which a fork ignores."""
    return subprocess.Popen if "PYTHONPATH" in (env or {}) else ForkedProcess


def child_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return this process's environment without ``RAFTQ_…`` variables, and with the sources on ``PYTHONPATH``."""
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
