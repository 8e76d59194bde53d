"""A claim with ``batches_groups`` takes several tasks of one group in strict order."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import LEASE_MS, TaskTable, change_settings

from raftq_cluster.core.transitions import log_time


def filled(**settings: Any) -> TaskTable:
    table = TaskTable()
    table.do(change_settings("/q", **{"order": "strict"} | settings))
    for id_ in ("a1", "b1", "a2", "a3", "b2"):
        table.insert("/q", id_, group=id_[0])
    return table


def batch(table: TaskTable, limit: int = 10) -> str:
    return " ".join(row.id for row in table.claim("/q", limit=limit, batches_groups=True))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "a1 a2 a3 b1 b2"),
        ({"order": "fifo"}, "a1 b1 a2 b2 a3"),
        ({"max_running": 2}, "a1 a2"),
        ({"max_running_per_group": 1}, "a1 b1"),
        ({"rate": "2/s"}, "a1 a2"),
        ({"rate_per_group": "2/s"}, "a1 a2 b1 b2"),
    ],
)
def test_batch_takes_group_by_group_within_limits(settings: dict[str, Any], expected: str) -> None:
    assert batch(filled(**settings)) == expected


def test_batch_holds_back_its_group_and_returns_in_order() -> None:
    table = filled()
    assert [batch(table, 2), batch(table), batch(table)] == ["a1 a2", "b1 b2", ""]
    table.pass_ms(LEASE_MS)
    assert batch(table) == "a1 a2 a3 b1 b2"


def test_batch_takes_no_unsorted_task(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_time, "MAX_SORTED", 2)
    table = filled(order="random")
    table.do(change_settings("/q", order="strict"))
    assert batch(table).startswith("a1 b")
