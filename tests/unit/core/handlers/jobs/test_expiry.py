"""Tasks that are useless later end by themselves if no client claims them in time."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    change_settings,
    claim,
    configure,
    modify,
    target,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import DELETED, MOVED
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.jobs import expiry
from raftq_cluster.core.handlers.store import queue_settings
from raftq_cluster.core.outcomes import Claimed
from raftq_cluster.core.restore import restore

SOON = OptionalFields(expires_ms=1_000)
KEPT = OptionalFields(expires_ms=1_000, keep_ms=60_000)
REASON = "no worker started it in time"


@pytest.fixture
def table() -> TaskTable:
    return TaskTable()


def ids(table: TaskTable, queue: str) -> list[str]:
    return sorted(row.id for row in table.tasks(queue))


def test_expiry_deletes_task_not_claimed_in_time(table: TaskTable) -> None:
    table.insert("/a", "code", optional=SOON)
    table.insert("/a", "other")
    table.insert("/a", "without an end", optional=OptionalFields(keep_ms=5))
    table.pass_ms(999)
    assert table.task("code").optional == SOON[:1]
    table.pass_ms(1)
    assert ids(table, "/a") == ["other", "without an end"]
    (event,) = table.events
    assert (event.kind, event.id, event.by, event.error) == (DELETED, "code", "", REASON)


def test_expiry_can_retain_task_in_done_queue(table: TaskTable) -> None:
    table.insert("/a", "code", optional=KEPT)
    table.pass_ms(1_000)
    (event,) = table.events
    assert (event.kind, event.by, event.error) == (MOVED, "", REASON)
    task = table.task("code")
    assert (task.queue, task.at, task.err) == ("/a/done/gc=0", table.now_ms + 60_000, "")
    table.pass_ms(100_000)
    assert ids(table, "/a/done/gc=0") == ["code"]  # until it is collected


def test_expiry_timer_starts_when_task_is_ready(table: TaskTable) -> None:
    table.insert("/a", "parent")
    table.insert("/a", "delayed", arrival=op.DELAY, ms=5_000, optional=SOON)
    follower = op.Insert("/a", "follower", optional=SOON)
    table.do(transact(inserts=[follower], links=[(0, ("parent",))]))
    table.pass_ms(5_999)
    assert ids(table, "/a") == ["delayed", "follower", "parent"]
    table.pass_ms(1)
    table.delete(table.task("parent"))
    table.pass_ms(999)
    assert ids(table, "/a") == ["follower"]
    table.pass_ms(1)
    assert ids(table, "/a") == []


def test_expiry_unblocks_dependents(table: TaskTable) -> None:
    for id_, optional in (("gone", SOON), ("kept", KEPT)):
        table.insert("/a", id_, optional=optional)
        table.do(transact(inserts=[op.Insert("/b", f"after {id_}")], links=[(0, (id_,))]))
    table.pass_ms(1_000)
    assert table.stats("/b").ready == 2


def test_expiry_skips_claimed_task_unless_claims_are_reset(
    table: TaskTable,
) -> None:
    for id_ in ("lost", "unclaimed"):
        table.insert("/a", id_, optional=SOON)
    rows = {row.id: row for row in table.claim("/a", limit=2, lease_ms=500)}
    unclaim = change(rows["unclaimed"], arrival=op.DELAY)
    table.do(transact(changes=[unclaim], resets=["unclaimed"], claimant="w1"))
    table.pass_ms(5_000)
    assert ids(table, "/a") == ["lost"]


def test_expiry_follows_task_to_new_queue(table: TaskTable) -> None:
    row = table.insert("/a", "code", optional=SOON)
    table.do(modify(changes=[change(row, queue="/b")]))
    table.pass_ms(1_000)
    assert ids(table, "/b") == []
    row = table.insert("/a", "code", optional=SOON)
    table.do(modify(deletes=[target(row)]))
    table.pass_ms(1_000)
    assert table.events == []


def test_queue_that_once_had_a_group_expires_and_claims_like_its_restored_copy(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 1)
    for number in range(9):
        table.insert("/a", f"code {number}", optional=SOON)
    grouped = table.insert("/a", "of a tenant", group="acme")
    table.insert("/a", "fresh")
    table.delete(grouped)
    copy = TaskTable()
    copy.machine = restore(list(table.machine.snapshot()))
    for one in (table, copy):
        one.pass_ms(1_000)
        assert one.claim_one("/a").id == "fresh"
    assert copy.machine.digest() == table.machine.digest()


@pytest.mark.parametrize("group", ["", "acme"])
def test_claim_waits_for_expiry_while_a_group_has_a_ready_task(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch, group: str
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 1)
    for number in range(9):
        table.insert("/a", f"code {number}", optional=SOON, group=group)
    table.insert("/a", "of a tenant", group="acme")
    table.insert("/a", "fresh", group=group)
    table.pass_ms(1_000)
    assert table.claim("/a") == ()


def test_expiry_is_batched_and_deterministic_across_restore(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 2)
    for number in range(5):
        table.insert("/a", f"code {number}", optional=KEPT if number % 2 else SOON)
    copy = TaskTable()
    chunks: list[Any] = list(table.machine.snapshot())
    copy.machine = restore(chunks)
    for one in (table, copy):
        one.pass_ms(1_000)
        assert len(one.tasks("/a")) == 3
        assert one.machine.is_behind()
        one.pass_ms(0)
        one.pass_ms(0)
        assert not one.machine.is_behind()
    assert copy.machine.digest() == table.machine.digest()
    assert len(copy.events) == 1


@pytest.mark.parametrize("action", ["delete", "move", "delay"])
def test_modify_of_last_overdue_task_wakes_waiting_claims(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 1)
    table.configure("/a", order="fifo")
    last = [table.insert("/a", str(number), optional=SOON) for number in range(3)][-1]
    table.insert("/a", "fresh")
    table.pass_ms(1_000)
    assert "/a" not in table.ready
    if action == "delete":
        table.delete(last)
    elif action == "move":
        table.change(last, queue="/b")
    else:
        table.change(last, arrival=op.DELAY, ms=60_000)
    assert table.ready["/a"] == 1


def test_delete_of_overdue_task_wakes_waiting_claims_in_the_entry_that_resumes_the_queue(
    table: TaskTable,
) -> None:
    table.configure("/a", paused=True)
    overdue = table.insert("/a", "code", optional=SOON)
    table.insert("/a", "fresh")
    table.pass_ms(1_000)
    table.entry(configure("/a"), modify(deletes=[target(overdue)]))
    assert table.ready == {"/a": 1}


def test_collect_of_last_overdue_task_wakes_waiting_claims(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 1)
    queue = "/a/gc=1"
    table.configure(queue, order="fifo")
    for number in range(3):
        table.insert(queue, str(number), optional=SOON)
    table.insert(queue, "fresh")
    table.pass_ms(1_000)
    table.do(op.Collect(queue, 1))
    assert table.ready == {queue: 1}


def test_claim_in_random_order_takes_new_tasks_while_others_expire(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "MAX_EXPIRED_TASKS", 3)
    table.do(modify(inserts=[op.Insert("/a", str(number), optional=SOON) for number in range(50)]))
    table.pass_ms(1_000)
    assert table.claim("/a") == ()
    table.insert("/a", "plain")
    table.insert("/a", "expiring", optional=SOON)
    table.pass_ms(0)
    assert table.ready == {"/a": 1}
    assert {row.id for row in table.claim("/a", limit=9)} == {"plain", "expiring"}
    assert table.machine.is_behind()


@pytest.mark.parametrize("setting", [{"order": "fifo"}, {"batch_size": 2}])
def test_claim_never_delivers_a_task_that_is_overdue_but_not_deleted_yet(
    setting: dict[str, Any],
) -> None:
    table = TaskTable()
    table.do(
        modify(inserts=[op.Insert("/a", str(number), optional=SOON) for number in range(1_300)])
    )
    table.insert("/a", "fresh")
    table.do(change_settings("/a", **setting))
    table.now_ms += 1_000
    assert table.claim("/a", limit=1_000) == ()
    assert table.claim("/a") == ()
    table.pass_ms(0)
    assert table.ready == {"/a": 1}
    assert table.claim_one("/a", limit=1_000).id == "fresh"


def test_expiry_of_a_large_backlog_does_not_hold_back_another_queue(table: TaskTable) -> None:
    table.do(
        modify(inserts=[op.Insert("/a", str(number), optional=SOON) for number in range(1_300)])
    )
    table.insert("/b", "overdue", optional=OptionalFields(expires_ms=1_001))
    table.insert("/b", "fresh")
    table.now_ms += 2_000
    assert table.claim_one("/b").id == "fresh"


def test_expiry_keeps_up_with_entries_that_insert_more_than_its_limit(table: TaskTable) -> None:
    for entry in range(3):
        table.now_ms += 1_000
        inserts = [op.Insert("/a", f"{entry} {number}", optional=SOON) for number in range(700)]
        _, claimed = table.entry(modify(inserts=inserts), claim("/a"))
        assert claimed.tasks


@pytest.mark.parametrize("pattern", ["/a", "*"])
def test_expiry_spares_a_paused_queue_until_it_resumes(table: TaskTable, pattern: str) -> None:
    table.insert("/a", "code", optional=SOON)
    table.configure(pattern, paused=True)
    table.pass_ms(5_000)
    assert ids(table, "/a") == ["code"]
    assert not table.machine.is_behind()
    assert table.entry(configure(pattern), claim("/a"))[1] == Claimed(())
    table.pass_ms(0)
    assert ids(table, "/a") == []


@pytest.mark.parametrize("move", [{"queue": "/a/err"}, {"queue": "/dead", "err": "boom"}])
def test_expiry_spares_a_dead_lettered_task(table: TaskTable, move: dict[str, Any]) -> None:
    table.change(table.insert("/a", "code", optional=SOON), **move)
    table.pass_ms(5_000)
    assert ids(table, move["queue"]) == ["code"]


def test_expiry_spares_a_queue_that_a_pause_has_not_reached_yet(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_settings, "MAX_UPDATED", 1)
    for queue in ("/a", "/b"):
        table.insert(queue, queue, optional=SOON)
    table.configure("*", paused=True)
    table.pass_ms(5_000)
    assert ids(table, "/b") == ["/b"]


def test_expiry_keeps_up_with_inserts_from_sql_and_spares_later_deadlines(table: TaskTable) -> None:
    table.do(modify(inserts=[op.Insert("/a", str(number), optional=SOON) for number in range(601)]))
    table.insert("/a", "later", optional=OptionalFields(expires_ms=2_000))
    table.now_ms += 1_000
    inserts = [op.Insert("/a", "x"), op.Insert("/a", "y")]
    table.do(op.InsertCommitted(inserts))
    assert ids(table, "/a") == ["later", "x", "y"]


def test_expiry_counts_from_a_past_arrival_time(table: TaskTable) -> None:
    for id_, at in {"late": table.now_ms - 600, "at once": 0}.items():
        table.insert("/a", id_, arrival=op.AT, ms=at, optional=SOON)
    assert table.task("late").at == table.now_ms  # it has no earlier place
    table.pass_ms(399)
    assert ids(table, "/a") == ["at once", "late"]
    table.pass_ms(1)
    assert ids(table, "/a") == ["at once"]


def test_task_that_arrives_after_its_deadline_neither_runs_nor_blocks(table: TaskTable) -> None:
    table.insert("/a", "other")
    late = op.Insert("/a", "late", op.AT, table.now_ms - 1_000, optional=SOON)
    _, claimed = table.entry(modify(inserts=[late]), claim("/a", limit=2))
    assert [row.id for row in claimed.tasks] == ["other"]
    table.pass_ms(1)
    assert ids(table, "/a") == ["other"]


@pytest.mark.parametrize(("arrival", "left"), [(op.KEEP, 0), (op.DELAY, 1)])
def test_expiry_counts_from_past_time_until_task_gets_new_one(arrival: int, left: int) -> None:
    table = TaskTable()
    optional = OptionalFields(expires_ms=1_000)
    row = table.insert("/a", arrival=op.AT, ms=table.now_ms - 900, optional=optional)
    table.change(row, arrival=arrival)
    table.pass_ms(500)
    assert len(table.tasks("/a")) == left
