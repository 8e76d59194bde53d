"""How many tasks of a queue can be held at once, by whatever way they come to be held."""

import pytest
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    claim,
    configure,
    modify,
    renew,
    target,
)

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import LostTask, Modified, Refused, Renewed

LEASE = {"arrival": op.LEASE, "ms": 5_000}


@pytest.fixture
def table() -> TaskTable:
    """A queue of which two tasks can be held, with five in it."""
    table = TaskTable()
    table.do(op.Configure(None, "", "/a*", op.Settings(order="fifo", max_running=2)))
    for number in range(5):
        table.insert("/a", f"t{number}")
    return table


def test_max_running_caps_claim(table: TaskTable) -> None:
    assert len(table.claim("/a", limit=10)) == 2
    assert table.claim("/a") == table.claim("/a", "/b", limit=3) == ()
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)


def test_max_running_announces_freed_slot(table: TaskTable) -> None:
    first, second = table.claim("/a", limit=2)
    table.delete(first)
    assert table.ready == {"/a": 1}
    assert table.claim_one("/a").id == "t2"
    table.change(second, arrival=op.DELAY, ms=60_000)
    assert table.ready == {"/a": 1}
    table.pass_ms(30_000)
    assert table.ready == {"/a": 2}


def test_max_running_announces_slot_freed_in_the_entry_that_removes_it(table: TaskTable) -> None:
    table.do(op.Configure(None, "", "/b", op.Settings(order="fifo", max_running=1)))
    table.insert("/b", "held")
    held = table.claim_one("/b")
    table.insert("/b", "waiting")
    table.entry(modify(deletes=[target(held)], claimant="w1"), configure("/b"))
    assert table.ready == {"/b": 1}


def test_max_running_suppresses_wakeups_at_limit(table: TaskTable) -> None:
    table.claim("/a", limit=2)
    table.insert("/a")
    assert table.ready == {}


def test_max_running_rejects_late_renewal_at_limit(table: TaskTable) -> None:
    late = table.claim_one("/a", lease_ms=10)
    table.pass_ms(10)
    # A claim would take the late task first.
    others = [table.change(table.task(id_), **LEASE) for id_ in ("t1", "t2")]
    renewed = table.do(renew(target(late), *map(target, others)))
    assert isinstance(renewed, Renewed)
    assert renewed.lost == (LostTask(late.id, "claimed"),)
    assert table.stats("/a").claimed == 2


def test_max_running_rejects_leasing_change_over_limit(table: TaskTable) -> None:
    held = table.claim_one("/a")
    free = [change(table.task(id_), **LEASE) for id_ in ("t3", "t4")]
    (failed,) = table.refused(modify(changes=free))
    assert (failed.part, failed.position, failed.reason) == ("change", 1, "claimed")
    table.do(modify(changes=free[:1]))
    assert table.change(held, **LEASE).version == held.version + 1
    until = {"arrival": dialect.HOLD_UNTIL, "ms": table.now_ms + 5}
    assert table.refused(modify(changes=[change(table.task("t4"), **until)]))
    assert table.change(table.task("t4"), arrival=dialect.HOLD_UNTIL, ms=0)


def test_max_running_applies_to_task_moved_in_with_lease(table: TaskTable) -> None:
    table.insert("/b", "other")
    elsewhere = table.claim_one("/b")
    lease = {"arrival": op.LEASE, "ms": 1_000}
    assert table.change(elsewhere, queue="/a/new", **lease).queue == "/a/new"
    table.claim("/a", limit=2)
    moved = change(table.task("other"), queue="/a", **lease)
    assert table.refused(modify(changes=[moved]))
    assert table.change(table.task("other"), queue="/c", **lease).queue == "/c"


def test_max_running_allows_move_that_releases_task(table: TaskTable) -> None:
    table.insert("/b", "other")
    table.claim("/a", limit=2)
    assert table.change(table.claim_one("/b"), queue="/a").queue == "/a"
    assert table.stats("/a").claimed == 2


def test_max_running_increase_frees_slots_and_decrease_drains(table: TaskTable) -> None:
    held = table.claim("/a", limit=2)
    raised = op.Configure(None, "", "/a*", op.Settings(order="fifo", max_running=4))
    table.do(raised)
    assert table.ready == {"/a": 2}
    table.do(raised._replace(settings=op.Settings(order="fifo", max_running=1)))
    table.delete(held[0])
    assert table.claim("/a") == ()
    table.do(raised._replace(settings=op.Settings(order="fifo")))
    assert len(table.do(claim("/a", limit=9)).tasks) == 3


def test_max_tasks_accepts_insert_only_if_another_task_leaves(table: TaskTable) -> None:
    table.do(op.Configure(None, "", "/a*", op.Settings(max_tasks=5)))
    one_more = op.Insert("/a", "x")
    refused = table.do(modify(inserts=[one_more]))
    assert isinstance(refused, Refused)
    assert refused.detail == "the limit max_tasks is 5 for the queue /a"
    replaced = modify(inserts=[one_more], deletes=[target(table.task("t0"))])
    assert isinstance(table.do(replaced), Modified)
    unmoved = [change(table.task("t1"), priority=1)]
    assert table.do(modify(inserts=[op.Insert("/a", "y")], changes=unmoved)) == refused
    moved = [change(table.task("t1"), queue="/b")]
    assert isinstance(table.do(modify(inserts=[op.Insert("/a", "y")], changes=moved)), Modified)
    assert table.stats("/a").tasks == 5
