"""An application whose only job records its runs in a file."""

from pathlib import Path
from typing import Final

import raftq

PAYLOAD: Final = "x" * 16_384  # large enough to be spilled to PostgreSQL's table of values
RUNS_FILE: Final = "runs"


def record(name: str, payload: str) -> None:
    """Append a name to a file in the worker's directory."""
    assert payload == PAYLOAD
    with Path(RUNS_FILE).open("a") as runs:
        runs.write(f"{name}\n")


app = raftq.App("/shop")
app.job(record)
