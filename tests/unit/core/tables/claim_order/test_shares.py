"""The accounting of worker time: who is charged, and how long a debt lasts."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order import shares
from raftq_cluster.core.tables.store.overhead import DEBT_BYTES, Overhead


def run(table: TaskTable, run_ms: int) -> str:
    """Run the next task to its end, and return its group."""
    row = table.claim_one("/a", lease_ms=2 * run_ms)
    table.pass_ms(run_ms)
    table.delete(row)
    return row.group


def with_debtor(run_ms: int) -> TaskTable:
    """Return a table in which "tenant-7" has run its only task, while "q" has waited with a backlog."""
    table = TaskTable()
    table.configure("/a", order="priority")
    for group in ("tenant-7", *"q" * 30):
        table.insert("/a", group=group)
    assert run(table, run_ms) == "tenant-7"
    return table


def runs_before_debtor(table: TaskTable, run_ms: int) -> int:
    table.insert("/a", group="tenant-7")
    return [run(table, run_ms) for _ in range(31)].index("tenant-7")


def test_debt_outlasts_last_task_of_group_and_snapshot() -> None:
    table = with_debtor(4_000)
    table.machine = restore(table.machine.snapshot())
    assert 4 <= runs_before_debtor(table, 1_000) <= 12


def test_debt_counts_at_most_one_minute() -> None:
    assert runs_before_debtor(with_debtor(3_600_000), 60_000) <= 2


def test_debt_ends_when_groups_compete_for_starts() -> None:
    table = with_debtor(60_000)
    table.configure("/a", order="priority", rate="1/s")
    assert runs_before_debtor(table, 1_000) <= 2


def test_debt_does_not_store_name_of_group() -> None:
    assert "tenant-7" not in repr(list(with_debtor(4_000).machine.snapshot()))


def test_debts_are_bounded_and_counted_as_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shares, "MAX_DEBTS", 2)
    overhead = Overhead()
    scale = shares.Shares(overhead)
    for group, run_ms in (("a", 3_000), ("b", 1_000), ("c", 2_000)):
        scale.remember(group, scale.charge(0, run_ms, rivals=100, now_ms=1))
    assert overhead.size_bytes == 2 * DEBT_BYTES
    assert [scale.recall(group) > 0 for group in "abc"] == [True, False, True]
    assert overhead.size_bytes == 0


def test_group_is_charged_although_its_other_tasks_have_lower_priority() -> None:
    table = TaskTable()
    table.configure("/a", order="priority")
    for group, priority in (("s", 1), ("s", 1), ("p", 1), ("p", 0)):
        table.insert("/a", group=group, priority=priority)
    assert run(table, 2_000) == "s"
    for _ in range(10):
        row = table.claim_one("/a")
        if row.group == "s":
            break
        table.pass_ms(1_000)
        table.do(modify(changes=[change(row, arrival=op.DELAY)]))
    assert row.group == "s"


def test_debts_with_equal_hashes_count_as_one() -> None:
    scale = shares.Shares(overhead := Overhead())
    for mark in (5, 7):
        scale.add_debt("c0ffee", mark)
    assert (scale.saved([]).debts, overhead.size_bytes) == ([("c0ffee", 7)], DEBT_BYTES)
