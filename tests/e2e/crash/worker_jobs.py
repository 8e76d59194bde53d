"""Jobs that freeze their process or leak memory, for ``scripts/e2e crash --workers``. Each run is logged to a file."""

import os
import time
from pathlib import Path
from typing import Final

import raftq

RUNS_VARIABLE: Final = "CRASH_RUNS"
LEAK_BYTES: Final = 60 * 2**20

app = raftq.App("/crash")
_leaked: list[bytes] = []


@app.job(keep="1d")
def work(number: int, how: str) -> None:
    """Freeze, leak, compute or sleep, as ``how`` says. A job freezes only in its first run, so it can finish later."""
    runs = Path(os.environ[RUNS_VARIABLE])
    is_first = f" {number} " not in runs.read_text()
    with runs.open("a") as file:
        file.write(f"{time.time()} {number} {os.getpid()} {how}\n")
    if how == "freeze" and is_first:
        sum(range(10**13))  # in C, without ever letting go of the GIL
    elif how == "leak":
        _leaked.append(os.urandom(2**20) * (LEAK_BYTES // 2**20))
    elif how == "compute":
        until = time.monotonic() + 1.0
        while time.monotonic() < until:
            sum(range(1_000))
    else:
        time.sleep(0.05)
