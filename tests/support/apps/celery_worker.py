"""Real ``celery worker`` processes of the application in ``celery_shop``."""

import subprocess
import sys
from pathlib import Path
from typing import Self

from tests.support.processes.cluster import until
from tests.support.processes.node import REPOSITORY, child_environment

END_S = 60.0


class CeleryWorker:
    """One Celery worker process. Signals go only to its own pid."""

    def __init__(
        self, url: str, folder: Path, name: str, *flags: str, lease_ms: int = 60_000
    ) -> None:
        self.name = f"{name}@shop"
        self._log_path = folder / f"{name}.log"
        self._folder = folder
        self._environment = {"SHOP_URL": url, "SHOP_LEASE_MS": str(lease_ms)}
        self._flags = flags
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        command = [
            sys.executable, "-m", "celery", "-A", "tests.support.apps.celery_shop", "worker",
            "--hostname", self.name, "--loglevel", "INFO", *self._flags,
        ]  # fmt: skip
        with self._log_path.open("wb") as log:
            self._process = subprocess.Popen(
                command,
                cwd=REPOSITORY,
                env=child_environment(self._environment),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        until(lambda: " ready." in self.log() or self._process_ended(), f"{self.name} is ready")
        assert not self._process_ended(), self.log()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def log(self) -> str:
        return self._log_path.read_text(errors="replace")

    def terminate(self) -> None:
        """Ask the worker to finish its running tasks and exit."""
        self._running.terminate()

    def wait(self) -> int:
        """Wait until the worker exits, and return its exit code."""
        return self._running.wait(END_S)

    def kill(self) -> None:
        """Kill the worker with SIGKILL."""
        self._running.kill()
        self._running.wait()

    @property
    def _running(self) -> subprocess.Popen[bytes]:
        assert self._process is not None, "the worker was not started"
        return self._process

    def _process_ended(self) -> bool:
        return self._running.poll() is not None
