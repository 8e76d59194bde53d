"""Entries: their order, their segments, their effects, and when the next task is due."""

from typing import ClassVar

import pytest
from tests.support.state_machine.task_table import START_MS, TaskTable, claim, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Done, Refused
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.structs import BaseOperation


@pytest.mark.parametrize("index", [0, 4, 5])
def test_apply_raises_on_non_increasing_index(index: int) -> None:
    machine = Machine()
    machine.apply(5, START_MS, 0, [])
    with pytest.raises(MachineError, match="after entry 5"):
        machine.apply(index, START_MS, 0, [])


def test_apply_accepts_index_gaps() -> None:
    """Some log entries are none of the machine's."""
    machine = Machine()
    machine.apply(5, START_MS, 0, [])
    machine.apply(9, START_MS, 0, [])
    assert machine.index == 9


def test_apply_returns_one_outcome_per_operation_by_segment() -> None:
    tick = op.Tick()
    applied = Machine().apply(1, START_MS, 0, [[tick], [], [claim("/a"), tick]])
    assert [len(outcomes) for outcomes in applied.outcomes] == [1, 0, 2]
    assert applied.outcomes[0] == [Done()]


class Unknown(BaseOperation, frozen=True, tag=99):
    kind: ClassVar = 99
    header: op.RequestHeader


def test_apply_rejects_only_the_unknown_operation() -> None:
    table = TaskTable()
    refused, done = table.entry(Unknown(op.RequestHeader("k", b"m")), op.Tick())
    assert isinstance(refused, Refused)
    assert refused.code == "invalid"
    assert done == Done()
    assert table.machine.usage()[2] == 0


def test_apply_runs_operations_of_entry_in_order() -> None:
    table = TaskTable()
    inserted, claimed, deleted = table.entry(
        modify(inserts=[op.Insert("/a", "x")]), claim("/a"), modify(deletes=[op.Target("x", 1)])
    )
    assert inserted.inserted[0].version == 0
    assert claimed.tasks[0].version == 1
    assert not isinstance(deleted, Refused)


def test_apply_outcome_is_unaffected_by_later_operations() -> None:
    table = TaskTable()
    row = table.insert("/a")
    table.claim_one("/a")
    assert row.version == 0


def test_apply_clamps_backwards_time_to_log_time() -> None:
    table = TaskTable()
    table.pass_ms(5_000)
    table.now_ms -= 60_000
    assert table.insert("/a").created == START_MS + 5_000


def test_apply_reports_newly_claimable_tasks_per_queue() -> None:
    table = TaskTable()
    table.entry(
        modify(
            inserts=[op.Insert("/a", "1"), op.Insert("/a", "2"), op.Insert("/b", "3", op.DELAY, 10)]
        ),
    )
    assert table.ready == {"/a": 2}
    held = table.claim_one("/a", lease_ms=1_000)
    assert table.ready == {}
    table.pass_ms(10)
    assert table.ready == {"/b": 1}
    table.change(held, arrival=op.DELAY)
    assert table.ready == {"/a": 1}
    table.change(table.task("3"), queue="/c")
    assert table.ready == {"/c": 1}


def test_apply_reports_task_claimable_after_lease_expiry() -> None:
    table = TaskTable()
    table.insert("/a")
    table.claim_one("/a", lease_ms=1_000)
    table.pass_ms(999)
    assert table.ready == {}
    table.pass_ms(1)
    assert table.ready == {"/a": 1}


def test_next_due_ms_is_none_without_waiting_tasks() -> None:
    table = TaskTable()
    table.insert("/a")
    assert table.machine.next_due_ms() is None
    assert not table.machine.has_work_due(table.now_ms + 10**12)


def test_next_due_ms_is_within_a_second_and_exact_when_near() -> None:
    table = TaskTable()
    row = table.insert("/a", arrival=op.DELAY, ms=50_000)
    due_ms = table.machine.next_due_ms()
    assert due_ms is not None
    assert row.at - 1_024 < due_ms <= row.at
    table.now_ms = due_ms
    table.pass_ms(0)
    assert table.machine.next_due_ms() == row.at
    assert not table.machine.has_work_due(row.at - 1)
    assert table.machine.has_work_due(row.at)
    assert not table.machine.claim_needs_entry(("/a",), row.at - 1)
    assert table.machine.claim_needs_entry(("/a",), row.at)


def test_next_due_ms_ignores_deleted_task() -> None:
    table = TaskTable()
    near = table.insert("/a", arrival=op.DELAY, ms=5)
    far = table.insert("/a", arrival=op.DELAY, ms=90_000)
    table.delete(near)
    due_ms = table.machine.next_due_ms()
    assert due_ms is not None
    assert due_ms > near.at + 1_024
    table.delete(far)
    assert table.machine.next_due_ms() is None


@pytest.mark.slow
def test_lease_expires_on_time_after_many_released_leases() -> None:
    """Numbers of vanished buckets are swept away now and then."""
    table = TaskTable()
    row = table.insert("/a")
    for number in range(2_000):
        row = table.change(row, arrival=op.DELAY, ms=(number * 7_919) % 3_000_000 + 10_000)
    table.now_ms = row.at - 1
    table.pass_ms(0)
    assert table.claim("/a") == ()
    table.pass_ms(1)
    assert len(table.claim("/a")) == 1


def test_claim_needs_entry_sees_arrival_before_it_is_applied() -> None:
    table = TaskTable()
    table.insert("/a")
    held = table.claim_one("/a", lease_ms=10)
    assert not table.machine.claim_needs_entry(("/a",), table.now_ms)
    assert table.machine.claim_needs_entry(("/a",), held.at)


def test_verify_sets_wants_digest_for_its_entry_only() -> None:
    machine = Machine()
    applied = machine.apply(1, 1, 1, [[op.Verify()], [op.Tick()]])
    assert applied.wants_digest
    assert applied.outcomes == [[Done()], [Done()]]
    assert not machine.apply(2, 2, 2, [[op.Tick()]]).wants_digest
