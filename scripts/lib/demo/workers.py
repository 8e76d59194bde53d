"""Start, freeze, kill and stop the demo's worker processes."""

import signal
import subprocess
import sys
from pathlib import Path
from typing import Final, Self

from ready_line import without_settings

SCRIPTS: Final = Path(__file__).resolve().parents[1]
STOP_S: Final = 15.0  # time for a stopping worker to finish its current file or merge


class WorkerDiedError(Exception):
    """A worker ended by itself; the message has the end of its log."""


class WorkerProcess:
    """One mapper or reducer process. It uses ``name`` as its claimant."""

    def __init__(self, role: str, name: str, url: str, log_dir: Path) -> None:
        self.name = name
        self._log_path = log_dir / f"{name}.log"
        with self._log_path.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", f"demo.{role}", name, url],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**without_settings(), "PYTHONPATH": str(SCRIPTS)},
                # Keep Ctrl-C from reaching the workers, because the pool stops them itself.
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def freeze(self) -> None:
        """Pause the process until ``thaw``."""
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it cannot finish or release its tasks."""
        self._process.kill()
        self._process.wait()

    def check(self) -> None:
        """Check that the process is still running.

        Raises:
            WorkerDiedError: the process has exited.
        """
        if self._process.poll() is not None:
            output = self._log_path.read_text(errors="replace")[-2000:]
            raise WorkerDiedError(f"{self.name} ended with {self._process.returncode}: {output}")

    def ask_to_stop(self) -> None:
        self._process.terminate()

    def wait(self) -> None:
        """Wait for the process to exit, and kill it after a timeout."""
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self.kill()


class WorkerPool:
    """All worker processes of a job; ends them when its ``with`` block ends."""

    def __init__(self, url: str, log_dir: Path) -> None:
        self._url = url
        self._log_dir = log_dir
        self._workers: list[WorkerProcess] = []

    def start(self, role: str, name: str) -> WorkerProcess:
        """Start a worker: role ``mapper`` or ``reducer``."""
        # Rotate the addresses, so that the workers start at different nodes, and can fail over to the others.
        scheme, _, addresses = self._url.partition("://")
        nodes = addresses.split(",")
        first = len(self._workers) % len(nodes)
        url = f"{scheme}://{','.join(nodes[first:] + nodes[:first])}"
        worker = WorkerProcess(role, name, url, self._log_dir)
        self._workers.append(worker)
        return worker

    def kill(self, worker: WorkerProcess) -> None:
        """Kill a worker with SIGKILL, and remove it from the pool."""
        self._workers.remove(worker)
        worker.kill()

    def check(self) -> None:
        """Check that all workers are still running.

        Raises:
            WorkerDiedError: a worker has exited.
        """
        for worker in self._workers:
            worker.check()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for worker in self._workers:
            worker.thaw()
            worker.ask_to_stop()
        for worker in self._workers:
            worker.wait()
