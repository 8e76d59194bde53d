"""A restored machine stays equal to the original, although snapshots omit its flags and indexes."""

import pytest
from tests.support.state_machine.task_table import TaskTable, claim

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, OptionalTuple, with_fields
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.task import make_task
from raftq_cluster.core.transitions import log_time


def assert_restored_machine_agrees(table: TaskTable, operation: op.Operation) -> None:
    original = table.machine
    restored = restore(original.snapshot())
    entry = (original.index + 1, table.now_ms, 1, [[operation]])
    assert restored.apply(*entry) == original.apply(*entry)
    assert restored.digest() == original.digest()


def test_restore_agrees_after_batch_has_used_up_sorting_budget(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_time, "MAX_SORTED", 2)
    table = TaskTable()
    for _ in range(9):
        table.insert("/q")
    table.configure("/q", order="fifo", batch_size=2)
    table.claim("/q", batch_queues=("/q",))
    assert_restored_machine_agrees(table, claim("/q", batch_queues=("/q",)))


def test_restore_agrees_when_throttled_group_without_tasks_wakes() -> None:
    table = TaskTable()
    table.configure("/q", rate_per_group="1/m")
    for group in ("debtor", "b", "c", "d"):
        table.insert("/q", group=group)
    row = table.claim_one("/q")
    table.pass_ms(1_000)
    table.delete(row)
    # Claims at the queue's rate forgive the debt, but leave its record.
    table.configure("/q", rate_per_group="1/m", rate="1/s")
    for _ in range(2):
        table.claim_one("/q", lease_ms=600_000)
        table.pass_ms(1_000)
    table.now_ms += 60_000
    assert_restored_machine_agrees(table, op.Tick())


@pytest.mark.parametrize("order", ["random", "fifo", "priority", "strict"])
def test_restore_agrees_on_backlog_with_groups_and_priorities(order: str) -> None:
    table = TaskTable()
    table.configure("/q", order=order)
    for number in range(30):
        table.insert("/q", group=("", "a", "b")[number % 3], priority=number % 4)
    table.delete(table.claim_one("/q"))
    assert_restored_machine_agrees(table, claim("/q", limit=20))


@pytest.mark.parametrize("optional", [(), with_fields((), keep_ms=9)])
def test_task_saved_has_the_fields_of_its_row(optional: OptionalTuple) -> None:
    table = TaskTable()
    table.insert("/q")
    row = TaskRow(
        id="id", version=2, queue="/q", at=3, value=b"value", encoding=op.JSON, claimant="worker", claims=4,
        attempt=5, priority=6, err="error", created=7, modified=8, serial=9, origin="/origin", expired_leases=10,
        after="a b", group="group", kind=JOB, optional=optional,
    )  # fmt: skip
    task = make_task(row, table.machine.queues["/q"], seq=11, epoch=0)
    assert task.row() == row
    assert task.saved() == (11, row.stored())


def test_snapshot_keeps_tasks_that_a_newer_snapshot_has_read() -> None:
    table = TaskTable()
    table.insert("/q", group="a")
    older = table.machine.snapshot()
    expected = list(table.machine.snapshot())
    table.claim_one("/q")
    assert list(older) == expected
