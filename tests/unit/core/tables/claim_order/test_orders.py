"""Orders of queues: fifo, priority and random, with tasks that leave and come back."""

from collections.abc import Iterator

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op


def drained(table: TaskTable, queue: str = "/a") -> Iterator[str]:
    """Claim to the end, and give the ids in the order of the claims."""
    while rows := table.claim(queue, claimant="drain"):
        yield rows[0].id


def filled(order: str, *priorities: int) -> TaskTable:
    table = TaskTable()
    table.configure("/a", order=order)
    for number, priority in enumerate(priorities):
        table.insert("/a", f"t{number}", priority=priority)
    return table


def test_fifo_order_follows_insertion() -> None:
    assert list(drained(filled("fifo", 0, 5, 1, 9))) == ["t0", "t1", "t2", "t3"]


def test_fifo_order_holds_within_one_batch() -> None:
    table = filled("fifo")
    inserts = [op.Insert("/a", f"t{number}") for number in range(5)]
    table.do(op.Modify(None, "w1", inserts, (), (), ()))
    assert [row.id for row in table.claim("/a", limit=9)] == ["t0", "t1", "t2", "t3", "t4"]


def test_priority_order_is_highest_first_then_fifo() -> None:
    assert list(drained(filled("priority", 0, 5, -3, 5, 0))) == ["t1", "t3", "t0", "t4", "t2"]


@pytest.mark.parametrize("order", ["fifo", "priority"])
def test_order_puts_released_task_first_again(order: str) -> None:
    table = filled(order, 0, 0, 0)
    first = table.claim_one("/a")
    assert first.id == "t0"
    table.change(first, arrival=op.DELAY)
    assert list(drained(table)) == ["t0", "t1", "t2"]


def test_order_keeps_place_of_task_that_waits_to_run_alone() -> None:
    table = filled("priority", 0, 0)
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=5_000, expired_leases=2)
    table.pass_ms(5_000)
    assert list(drained(table)) == ["t0", "t1"]


@pytest.mark.parametrize(
    ("order", "expected"),
    [("strict", ["t0", "t1", "scheduled", "new"]), ("fifo", ["new", "scheduled", "t1", "t0"])],
)
def test_ended_tasks_regain_their_places_only_in_strict_order(
    order: str, expected: list[str]
) -> None:
    table = filled(order, 0, 0)
    scheduled = table.insert("/a", "scheduled", arrival=op.DELAY, ms=9_000)
    failed = table.change(table.claim_one("/a"), queue="/a/err", arrival=op.DELAY, err="failed")
    ended = [
        table.change(row, queue="/a/done/gc=0", arrival=op.DELAY, ms=9_000)
        for row in (failed, table.claim_one("/a"), scheduled)
    ]
    table.insert("/a", "new")
    for row in reversed(ended):
        table.pass_ms(10)
        table.change(row, queue="/a", arrival=op.DELAY)
    for id_ in expected:
        row = table.claim_one("/a")
        assert row.id == id_
        table.delete(row)


def test_order_rotates_snoozing_tasks_while_clock_stands_still() -> None:
    table, claimed = filled("priority", 0, 0, 0), []
    for _ in range(9):
        claimed.append(row := table.claim_one("/a"))
        table.change(row, arrival=op.DELAY, options=op.ChangeOptions(snooze="job"))
    assert [row.id for row in claimed] == ["t0", "t1", "t2"] * 3


def test_fifo_order_puts_expired_tasks_before_newer_ones() -> None:
    table = filled("fifo", 0, 0, 0, 0)
    table.claim("/a", limit=2, lease_ms=1_000)
    table.insert("/a", "young")
    table.pass_ms(1_000)
    assert list(drained(table)) == ["t0", "t1", "t2", "t3", "young"]


def test_fifo_order_ranks_delayed_task_by_arrival() -> None:
    table = filled("fifo")
    table.insert("/a", "late", arrival=op.DELAY, ms=1_000)
    table.insert("/a", "next")
    assert table.claim_one("/a").id == "next"
    table.insert("/a", "last")
    table.pass_ms(1_000)
    assert list(drained(table)) == ["last", "late"]


def test_fifo_order_delivers_task_once_after_move_and_back() -> None:
    table = filled("fifo", 0, 0)
    row = table.task("t0")
    for queue in ("/b", "/a", "/b", "/a"):
        row = table.change(row, queue=queue)
    assert list(drained(table)) == ["t0", "t1"]
    assert table.stats("/a").claimed == 2


def test_priority_change_applies_immediately_without_duplicates() -> None:
    table = filled("priority", 1, 2, 3)
    row = table.task("t0")
    for priority in (9, 1, 9):
        row = table.change(row, priority=priority)
    assert list(drained(table)) == ["t0", "t2", "t1"]
    assert table.claim("/a") == ()


def test_fifo_order_skips_deleted_task() -> None:
    table = filled("fifo", 0, 0, 0)
    table.delete(table.task("t0"))
    assert list(drained(table)) == ["t1", "t2"]


@pytest.mark.parametrize("order", ["fifo", "priority", "random"])
def test_order_delivers_reinserted_id_once(order: str) -> None:
    table = filled(order, 0, 0)
    table.delete(table.task("t0"))
    table.insert("/a", "t0")
    assert sorted(drained(table)) == ["t0", "t1"]


@pytest.mark.parametrize("order", ["fifo", "priority"])
@pytest.mark.slow
def test_order_survives_thousands_of_changes(order: str) -> None:
    """Entries of tasks that left are swept away now and then; none of the others may go with them."""
    table = filled(order, *range(50, 0, -1))
    for turn in range(2_000):
        row = table.task(f"t{turn * 7 % 50}")
        table.change(row, priority=row.priority, err=str(turn))
    assert list(drained(table)) == [f"t{number}" for number in range(50)]


@pytest.mark.parametrize("order", ["fifo", "priority"])
def test_order_survives_deleting_most_of_queue(order: str) -> None:
    table = filled(order, *([1] * 500))
    for number in range(500):
        if number % 100:
            table.delete(table.task(f"t{number}"))
    assert list(drained(table)) == ["t0", "t100", "t200", "t300", "t400"]


def test_order_change_applies_to_existing_tasks() -> None:
    table = filled("random", 1, 3, 2, 3)
    table.configure("/a", order="priority")
    assert table.claim_one("/a").id == "t1"
    table.configure("/a", order="fifo")
    assert [table.claim_one("/a").id, table.claim_one("/a").id] == ["t0", "t2"]
    table.configure("/a")
    assert table.stats("/a").order == "random"
    assert list(drained(table)) == ["t3"]


def test_order_change_neither_loses_nor_duplicates_tasks() -> None:
    table = filled("fifo", *([0] * 100))
    held = table.claim("/a", limit=10, lease_ms=1_000)
    for order in ("random", "priority", "fifo", "random"):
        table.configure("/a", order=order)
        assert (table.stats("/a").ready, table.stats("/a").order) == (90, order)
        table.change(table.task("t50"), err=order)
    table.pass_ms(1_000)
    assert len(held) == 10
    assert sorted(drained(table)) == sorted(f"t{number}" for number in range(100))
