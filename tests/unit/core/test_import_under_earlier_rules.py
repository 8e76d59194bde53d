"""What an import refuses while the cluster still has the rules of version 2."""

from typing import Any

from tests.support.doc_table import DocTable
from tests.support.moves import Cut
from tests.support.task_table import START_MS

from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.snapshots.snapshot import QUEUE, WAITING


def test_a_blocked_task_with_an_early_time_is_refused() -> None:
    row = TaskRow("t", 0, "/a", START_MS + 1_000, b"", 0, "", 0, 0, 0, "", 1, 1, 0, after="u")
    records: Any = [(QUEUE, "/a", 1, False), (WAITING, 1, row.stored())]
    state, table = Cut([], "0" * 32), DocTable()
    state.seq, state.cut = 1, [records]
    table.machine.rules = 2
    outcomes = [table.do(step) for step in state.steps()]
    assert "waits for others and has a time" in outcomes[1].detail
