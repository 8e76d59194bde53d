"""Run ``raftqd`` with a clock that is moved by the milliseconds in a variable, so that recorded files never age."""

import os
import time
from functools import partialmethod
from typing import Final
from unittest.mock import patch

PROGRAM: Final = "tests.support.stored_data.clocked_raftqd"
OFFSET_MS: Final = "CLOCK_OFFSET_MS"


def move_clock() -> None:
    """Move the wall clock of this process by the offset in its environment."""
    real_ns, offset_ns = time.time_ns, int(os.environ[OFFSET_MS]) * 1_000_000
    patch("time.time_ns", lambda: real_ns() + offset_ns).start()
    patch("time.time", lambda: time.time_ns() / 1e9).start()


if __name__ == "__main__":
    from raftq_cluster.__main__ import main
    from raftq_cluster.backends.postgres.backend import PostgresBackend

    move_clock()
    clocked = partialmethod(PostgresBackend.__init__, clock=lambda: time.time_ns() // 1_000_000)
    patch.object(PostgresBackend, "__init__", clocked).start()
    main()
