"""What the scenarios share. Each runs in a process and a folder of its own, and prints what its application saw."""

import ctypes
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

URL = os.environ["BACKEND_URL"]
IS_RAFTQ = URL.startswith("raftq")
LEASE_S = 4
BLOCK_S = 7  # longer than a lease
REDELIVERY_S = 15  # Celery looks for unacknowledged messages in Redis every 10 s
PATIENCE_S = 120


def note(log: str, event: object) -> None:
    """Append an event to a log. Any process can."""
    with Path(f"{log}.events").open("a") as file:
        file.write(json.dumps(event) + "\n")


def noted(log: str) -> list[Any]:
    path = Path(f"{log}.events")
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def block() -> None:
    """Block the thread as a database driver in C does, which neither gevent nor asyncio can help."""
    deadline = time.monotonic() + BLOCK_S
    while time.monotonic() < deadline:
        ctypes.CDLL(None).sleep(1)


def crash_once() -> None:
    """Kill the whole worker, unless that has happened before."""
    if not noted("killed"):
        note("killed", 1)
        os.killpg(0, signal.SIGKILL)


def happens(condition: Callable[[], object], within_s: float) -> bool:
    deadline = time.monotonic() + within_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.1)
    return True


def wait_until(condition: Callable[[], object]) -> None:
    assert happens(condition, PATIENCE_S)


@contextmanager
def worker(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with these arguments, in a process group of its own."""
    command = [sys.executable, *arguments]
    with subprocess.Popen(command, stdout=sys.stderr, process_group=0) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run_scenario(scenarios: dict[str, Any]) -> None:
    """Call the function that the command line names, with the further arguments."""
    name, *arguments = sys.argv[1:]
    json.dump(scenarios[name](*arguments), sys.stdout)
