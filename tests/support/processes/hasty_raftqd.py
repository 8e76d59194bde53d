"""Run ``raftqd`` with small files and short intervals, so that short tests reach snapshots, spills and purges.

With the variable ``POISONED``, it also has the bug of ``poisoned_raftqd``.
"""

import os
from dataclasses import replace
from typing import Any, Final
from unittest.mock import patch

from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.__main__ import main
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.uploads import payload_bytes
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.core.handlers.store.uploads import split

PROGRAM: Final = "tests.support.processes.hasty_raftqd"
POISONED: Final = "POISONED"
SEGMENT_BYTES: Final = 64 << 10  # also the size of the log that causes a snapshot
# An operation of about this size counts as large, and goes through the log in several parts.
LARGE_VALUE_BYTES: Final = 5_000
_SPILL: Final = SpillLimits(young_bytes=0, batch_bytes=0)
_INTERVALS_S: Final = {
    "backends.raft.node.node.TICK_S": 0.2,
    "backends.raft.snapshots.compaction.LAGGING_S": 1.0,
    "backends.raft.snapshots.compaction.ABSENT_S": 1.0,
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


def _inflated_bytes(operation: Any) -> int:
    size_bytes = payload_bytes(operation)
    return 2 * LARGE_BYTES if abs(size_bytes - LARGE_VALUE_BYTES) < 100 else size_bytes


def _split(operation: Any, id_: str, part_bytes: int) -> Any:
    return split(operation, id_, min(part_bytes, payload_bytes(operation) // 2 + 1))


if __name__ == "__main__":
    patch("raftq_cluster.backends.uploads.payload_bytes", _inflated_bytes).start()
    patch("raftq_cluster.backends.uploads.split", _split).start()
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
