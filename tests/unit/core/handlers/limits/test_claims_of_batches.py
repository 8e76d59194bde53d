"""A claim with ``batch_queues`` takes batches, which count as one toward each limit."""

from itertools import groupby
from typing import Any

import pytest
from tests.support.state_machine.task_table import LEASE_MS, TaskTable, change_settings, claim

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields, batch_of
from raftq_cluster.core.handlers import claim as claim_handler
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.transitions import log_time


def filled(ids: str, **settings: Any) -> TaskTable:
    """Return a table with these tasks in ``/q``. An id with a letter and a number has that letter as its group."""
    table = TaskTable()
    defaults = {"order": "fifo", "batch_size": 3, "batch_wait_ms": 100}
    table.do(change_settings("/q", **defaults | settings))
    add(table, ids)
    return table


def add(table: TaskTable, ids: str, **fields: Any) -> None:
    for id_ in ids.split():
        table.insert("/q", id_, group=id_[:-1], **fields)


def take(table: TaskTable, limit: int = 9) -> tuple[TaskRow, ...]:
    return table.claim("/q", limit=limit, batch_queues=("/q",))


def batches(table: TaskTable, limit: int = 9) -> list[str]:
    by_batch = groupby(take(table, limit), lambda row: batch_of(row.optional))
    return [" ".join(row.id for row in rows) for _, rows in by_batch]


def release(table: TaskTable, id_: str, max_batch: int | None = None, **fields: Any) -> TaskRow:
    options = op.ChangeOptions(max_batch=max_batch)
    return table.change(table.task(id_), arrival=op.DELAY, options=options, **fields)


def renew(table: TaskTable, row: TaskRow) -> bool:
    return bool(table.do(op.Renew(None, "w1", [op.Target(row.id, row.version)], LEASE_MS)).renewed)


@pytest.mark.parametrize("ids", ["1 2", "a1 b1"])
def test_batch_is_due_when_full_or_when_its_oldest_task_has_waited(ids: str) -> None:
    first, second = ids.split()
    table = filled(first)
    due_ms = table.machine.now_ms + 100
    table.pass_ms(99)
    add(table, second)
    assert (batches(table), table.machine.has_batch("/q")) == ([], False)
    assert table.machine.next_due_ms() == table.stats("/q").batch_due_at == due_ms
    asking = [claim("/q", batch_queues=("/q",))]
    assert table.machine.outcomes_without_entry(asking, due_ms - 1) == [claim_handler.NOTHING]
    assert table.machine.outcomes_without_entry(asking, due_ms) is None
    assert table.machine.apply(table.machine.index + 1, due_ms, 0, []).ready == {"/q": 2}
    table = filled("1 2 3 4")
    assert (batches(table), table.stats("/q").ready) == (["1 2 3"], 1)


def test_claim_without_batch_queues_ignores_batch_settings() -> None:
    table = filled("1 2", max_running=1)
    assert [(row.id, row.optional) for row in table.claim("/q", limit=9)] == [("1", ())]


def test_claim_mixes_batches_with_single_tasks_of_other_queues() -> None:
    table = filled("1 2 3")
    table.insert("/other", "x")
    rows = table.claim("/q", "/other", "/none", limit=3, batch_queues=("/q",))
    assert {row.id: bool(batch_of(row.optional)) for row in rows} == dict.fromkeys("123", True) | {
        "x": False
    }


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ["a1 b1 c1", "a2 b2 a3"]),
        ({"batch_size": None, "max_running": 2}, ["a1", "b1"]),
        ({"max_running": 1}, ["a1 b1 c1"]),
        ({"rate": "1/s"}, ["a1 b1 c1"]),
        ({"batch_per_group": True}, ["a1 a2 a3"]),
        ({"batch_per_group": True, "batch_size": 2}, ["a1 a2", "b1 b2", "a3 a4"]),
        ({"order": "strict", "batch_size": 2}, ["a1 a2", "b1 b2"]),
        ({"max_running_per_group": 1, "batch_wait_ms": 0}, ["a1 a2 a3", "b1 b2", "c1"]),
        ({"rate_per_group": "1/s", "batch_size": 2}, ["a1 a2", "b1 b2"]),
    ],
)
def test_batches_take_turns_and_count_once(settings: dict[str, Any], expected: list[str]) -> None:
    assert batches(filled("a1 a2 a3 a4 b1 b2 c1", **settings)) == expected


def test_batch_per_group_waits_for_each_group_separately() -> None:
    table = filled("a1", batch_per_group=True)
    table.pass_ms(60)
    add(table, "b1")
    table.pass_ms(40)
    assert (batches(table), table.stats("/q").batch_due_at) == (["a1"], table.machine.now_ms + 60)


def test_priority_chooses_members_but_does_not_shorten_the_wait() -> None:
    table = filled("a1", order="priority")
    add(table, "b1", priority=1)
    assert batches(table) == []
    add(table, "a2 a3")
    assert batches(table) == ["b1 a1 a2"]


@pytest.mark.parametrize("limit", ["max_running", "max_running_per_group"])
def test_batch_keeps_its_slot_until_its_last_member_ends(limit: str) -> None:
    table = filled("1 2 3 4 5 6", **{limit: 1})
    first, second, _ = take(table)
    table.delete(first)
    assert not batch_of(release(table, "3").optional)
    assert (batches(table), table.stats("/q").running) == ([], 1)
    table.delete(second)
    assert batches(table) == ["3 4 5"]


def test_renewal_after_expiry_needs_one_slot_for_the_whole_batch() -> None:
    table = filled("1 2 3", max_running=1, max_running_per_group=1)
    first, second, third = take(table)
    table.pass_ms(LEASE_MS)
    assert [renew(table, first), renew(table, second)] == [True, True]
    table.pass_ms(LEASE_MS)
    assert table.claim_one("/q").optional == ()
    assert not renew(table, third)


def test_task_that_does_not_fit_begins_the_next_batch() -> None:
    table = filled("1 2 3 4 5 6", batch_wait_ms=0)
    release(table, "3", 2)
    release(table, "5", 1)
    assert batches(table) == ["1 2", "3 4", "5", "6"]
    assert OptionalFields(*release(table, "3").optional).max_batch == 2
    assert release(table, "4", 1, queue="/q/err").optional == release(table, "5", 0).optional == ()


def test_task_that_does_not_fit_displaces_others_in_random_order() -> None:
    table = filled("1 2 3 4 5 6 7 8 9", batch_size=9, batch_wait_ms=0, order="random")
    release(table, "5", 1)
    alone, others = batches(table)
    assert (alone, len(others.split())) == ("5", 8)


@pytest.mark.parametrize(("most", "sizes"), [(None, [3, 3, 1]), (2, [3, 1])])
def test_expired_leases_isolate_members_before_any_is_dead_lettered(
    most: int | None, sizes: list[int]
) -> None:
    table = filled("1 2 3", max_expired_leases=most)
    for size in sizes:
        assert len(take(table, 1)) == size
        table.pass_ms(LEASE_MS)


def test_claim_of_batches_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claim_handler, "MAX_CLAIMED", 5)
    assert batches(filled("1 2 3 4 5 6")) == ["1 2 3"]
    monkeypatch.setattr(claim_handler, "MAX_CLAIM_BYTES", 4)
    table = filled("")
    add(table, "1 2 3", value=b"10")
    assert batches(table) == ["1 2"]


def test_batch_sorts_its_tasks_but_takes_no_unsorted_one_in_strict_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    table = filled("1 2 3 4", order="random")
    table.do(change_settings("/q", order="fifo"))
    assert batches(table) == ["1 2 3"]
    monkeypatch.setattr(log_time, "MAX_SORTED", 2)
    table = filled("a1 a2 a3", order="random")
    table.do(change_settings("/q", order="strict"))
    assert batches(table) == ["a1"]


def test_started_workflow_is_claimed_alone_and_a_member_never_starts() -> None:
    table = filled("1", batch_wait_ms=0)
    add(table, "2", kind=WORKFLOW)

    def append(row: TaskRow) -> None:
        more = op.More(appends=[op.Append(row.id, row.claims, 0, b"1")])
        table.do(op.Modify(None, "w1", more=more))

    append(table.claim_one("/q"))
    release(table, "1")
    started, member = take(table)
    append(member)
    assert (started.id, batch_of(started.optional)) == ("1", 0)
    assert not OptionalFields(*table.task("2").optional).started


def test_last_claim_event_of_a_batch_has_its_size() -> None:
    table = filled("1 2 3")
    machine = table.machine
    applied = machine.apply(machine.index + 1, 0, 0, [[claim("/q", batch_queues=("/q",))]])
    assert [event.batch_size for event in applied.events] == [0, 0, 3]


def test_snapshot_in_progress_has_members_as_they_were() -> None:
    table = filled("1 2 3")
    expected = [record for chunk in table.machine.snapshot() for record in chunk]
    snapshot = table.machine.snapshot()
    assert batches(table) == ["1 2 3"]
    assert [record for chunk in snapshot for record in chunk] == expected


def test_batch_of_several_groups_keeps_its_slot_when_one_group_has_ended() -> None:
    table = filled("a1 b1 b2 a2 a3 a4", max_running=1)
    table.delete(next(row for row in take(table) if row.group == "b"))
    assert (batches(table), table.stats("/q").running) == ([], 1)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"batch_per_group": True}, ["1", "2", "3", "4"]),
        ({"batch_per_group": True, "order": "strict"}, ["1 2 3"]),
        ({"max_running_per_group": 9}, ["1 2 3"]),
    ],
)
def test_batch_per_group_takes_tasks_without_group_alone_and_at_once(settings, expected) -> None:
    assert batches(filled("1 2 3 4 a1", **settings)) == expected
