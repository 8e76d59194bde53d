"""Taskiq's own commands, as processes."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.processes.node import REPOSITORY, child_environment

END_S = 60


@contextmanager
def taskiq(url: str, folder: Path, *words: str) -> Iterator[None]:
    """Run the ``taskiq`` command in a folder, with ``RAFTQ_URL`` set to ``url``. Stop it with SIGTERM on exit."""
    with (folder / f"{words[0]}.log").open("ab") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", "taskiq", *words],
            cwd=folder,
            env=child_environment({"RAFTQ_URL": url, "PYTHONPATH": str(REPOSITORY)}),
            stdout=log,
            stderr=log,
        )
    try:
        yield
    finally:
        process.terminate()
        process.wait(END_S)
