"""``raftqd`` with small files and short intervals, so that kilobytes and seconds show what takes megabytes and minutes.

With the variable ``POISONED``, it also has the bug of ``poisoned_raftqd``.
"""

import os
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from raftq_cluster.__main__ import main
from raftq_cluster.backends.raft.node_environment import NodeEnvironment
from raftq_cluster.backends.values.source import SpillLimits

PROGRAM: Final = "tests.support.processes.hasty_raftqd"
POISONED: Final = "POISONED"
SEGMENT_BYTES: Final = 64 << 10  # also the size of the log that causes a snapshot
_SPILL: Final = SpillLimits(young_bytes=0, batch_bytes=0)
_INTERVALS_S: Final = {
    "backends.raft.node.TICK_S": 0.2,
    "backends.raft.node.LAGGING_S": 1.0,
    "backends.postgres.backend.PURGE_DELAY_S": 0.2,
    "history.keeper.REPAIR_INTERVAL_S": 0.2,
    "history.purging.PURGE_PAUSE_S": 0.0,
}


def _small_environment(**fields: Any) -> NodeEnvironment:
    environment = NodeEnvironment(**fields)
    limits = environment.compaction_limits._replace(min_bytes_between=SEGMENT_BYTES, entries_kept=0)
    return replace(
        environment, compaction_limits=limits, spill_limits=_SPILL, segment_bytes=SEGMENT_BYTES
    )


if __name__ == "__main__":
    patch("raftq_cluster.node.NodeEnvironment", _small_environment).start()
    patch("raftq_cluster.backends.postgres.backend.SPILL_LIMITS", _SPILL).start()
    patch("raftq_cluster.backends.postgres.snapshots.LOG_BYTES", 16 * SEGMENT_BYTES).start()
    for name, seconds in _INTERVALS_S.items():
        patch(f"raftq_cluster.{name}", seconds).start()
    if os.environ.get(POISONED):
        import pytest

        from tests.support.processes.poisoned_raftqd import raise_on_poison_tasks

        raise_on_poison_tasks(pytest.MonkeyPatch())
    main()
