"""Start-up of a child ``raftqd``: its environment and its ready line.

Shared by the demo, the benchmarks and the tests. Uses only the standard library.
"""

import os
import selectors
import shlex
import subprocess
import time
from typing import Final

READY: Final = "raftq ready "
# The startup timeout. A node usually needs a second, but minutes with a million tasks or on a busy machine.
START_S: Final = 300.0


def without_settings() -> dict[str, str]:
    """Return the environment without ``RAFTQ_…`` variables, so that child processes ignore the user's settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}


def first_line(process: "subprocess.Popen[bytes]", timeout_s: float = START_S) -> str:
    """Read the first line of a child's stdout. Return a partial line if the child exits or the timeout passes."""
    pipe = process.stdout
    assert pipe is not None
    deadline = time.monotonic() + timeout_s
    line = b""
    with selectors.DefaultSelector() as selector:
        selector.register(pipe, selectors.EVENT_READ)
        while not line.endswith(b"\n"):
            if not selector.select(max(0.0, deadline - time.monotonic())):
                break
            piece = os.read(pipe.fileno(), 4096)
            if not piece:
                break
            line += piece
    return line.decode()


def facts_of(line: str) -> dict[str, str]:
    """Parse the fields of ``raftq ready node=n1 http=… text=… …``. Return {} for any other line."""
    if not (line.startswith(READY) and line.endswith("\n")):
        return {}
    return dict(word.split("=", 1) for word in shlex.split(line)[2:])
