"""Workflows count toward the limits of their queue from their first claim until they leave it."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import (
    LEASE_MS,
    change,
    change_settings,
    modify,
    renew,
    target,
)
from tests.support.state_machine.workflow_table import WorkflowTable, changing

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Groups
from raftq_cluster.core.restore import restore

HOUR_MS = 3_600_000
LIMITS: list[dict[str, Any]] = [
    {"max_running": 1},
    {"max_running_per_group": 1},
    {"order": "strict"},
]
RATES: list[dict[str, Any]] = [{"rate": "1/h"}, {"rate_per_group": "1/h"}]


def table_of(*ids: str, **settings: Any) -> WorkflowTable:
    table = WorkflowTable()
    table.do(change_settings("/a", **{"order": "fifo"} | settings))
    for id_ in ids:
        table.insert("/a", id_, group="g", kind=WORKFLOW)
    return table


def sleep(table: WorkflowTable, row: TaskRow, ms: int = 1_000) -> TaskRow:
    return table.change(row, arrival=op.DELAY, ms=ms)


def start(table: WorkflowTable, ms: int = 1_000) -> TaskRow:
    """Claim a task, give it a journal, and release it."""
    row = table.claim_one("/a")
    table.accepted(table.appending(row))
    return sleep(table, row, ms)


def taken(table: WorkflowTable, limit: int = 9) -> list[str]:
    return [row.id for row in table.claim("/a", limit=limit)]


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("settings", LIMITS + RATES, ids=str)
def test_limit_counts_waiting_workflow_and_does_not_block_its_wake_up(settings, is_restored):
    table = table_of("first", "second", **settings)
    start(table)
    for _ in range(2):
        if is_restored:
            table.machine = restore(table.machine.snapshot())
        assert taken(table) == []
        table.pass_ms(1_000)
        assert table.ready == {"/a": 1}
        assert taken(table) == ["first"]
        sleep(table, table.task("first"))


@pytest.mark.parametrize("settings", RATES, ids=str)
def test_wake_up_takes_no_rate_token(settings):
    table = table_of("first", **settings)
    start(table, HOUR_MS)
    table.pass_ms(HOUR_MS)
    assert taken(table) == ["first"]
    table.insert("/a", "second", group="g")
    assert taken(table) == ["second"]


@pytest.mark.parametrize("settings", LIMITS, ids=str)
@pytest.mark.parametrize("end", ["/a/done/gc=0", "/a/err", None])
def test_workflow_frees_its_place_when_it_leaves_the_queue(settings, end):
    table = table_of("first", "second", **settings)
    start(table, ms=0)
    row = table.claim_one("/a")
    if end is None:
        table.delete(row)
    else:
        table.change(row, queue=end, arrival=op.DELAY, ms=HOUR_MS)
    assert (table.ready["/a"], taken(table)) == (1, ["second"])


@pytest.mark.parametrize("settings", LIMITS, ids=str)
def test_requeued_workflow_waits_for_a_place_and_keeps_it_without_another_append(settings):
    table = table_of("first", "second", "third", **settings)
    start(table, ms=0)
    failed = table.change(table.claim_one("/a"), queue="/a/err", arrival=op.DELAY, err="boom")
    second = table.claim_one("/a")
    table.change(failed, queue="/a", arrival=op.DELAY, err="")
    assert taken(table) == []
    table.delete(second)
    assert sleep(table, table.claim_one("/a")).id == "first"
    assert taken(table) == []


def test_claim_that_ends_without_a_journal_gives_its_place_back():
    table = table_of("first", "second", max_running=1)
    sleep(table, table.claim_one("/a"))
    assert taken(table) == ["second"]


def test_first_append_admits_a_plain_task_even_in_the_request_that_releases_it():
    table = table_of(max_running=1)
    for id_ in ("first", "second"):
        table.insert("/a", id_)
    row = table.claim_one("/a")
    table.accepted(table.appending(row), change(row, arrival=op.DELAY, ms=1_000))
    assert taken(table) == []


@pytest.mark.parametrize("settings", LIMITS, ids=str)
def test_limit_that_is_set_later_counts_started_workflows_and_stops_none(settings):
    table = table_of("a", "b", "c", "new")
    for _ in range(3):
        start(table)
    table.do(change_settings("/a", **settings))
    table.pass_ms(1_000)
    assert taken(table) == ["a", "b", "c"]
    for id_ in "abc":
        assert taken(table) == []
        table.delete(table.task(id_))
    assert taken(table) == ["new"]


def test_pause_holds_back_wake_ups():
    table = table_of("first", max_running=1)
    start(table, ms=0)
    table.do(change_settings("/a", paused=True))
    assert taken(table) == []
    table.do(change_settings("/a", paused=False))
    assert (table.ready, taken(table)) == ({"/a": 1}, ["first"])


def test_wake_ups_and_new_tasks_take_turns_until_the_limit():
    table = table_of("a", "b", "c", "d", "new1", "new2", "new3", max_running=6)
    for _ in range(4):
        start(table)
    table.pass_ms(1_000)
    assert taken(table) == ["new1", "a", "new2", "b", "c", "d"]


def test_wake_ups_at_the_limit_follow_a_new_order():
    table = table_of(max_running=5)
    for priority in range(5):
        table.insert("/a", str(priority), priority=priority)
        start(table)
    table.pass_ms(1_000)
    table.do(change_settings("/a", order="priority"))
    assert taken(table) == list("43210")


def test_batch_does_not_continue_after_a_wake_up():
    table = table_of("first", "second", order="strict")
    start(table, ms=0)
    assert [row.id for row in table.claim("/a", limit=9, batches_groups=True)] == ["first"]


@pytest.mark.parametrize("is_renewal", [False, True])
def test_workflow_keeps_its_place_when_its_lease_expires(is_renewal):
    table = table_of("first", "second", max_running=1)
    row = table.claim_one("/a")
    table.accepted(table.appending(row))
    table.pass_ms(LEASE_MS)
    assert table.ready == {"/a": 1}
    if is_renewal:
        assert table.do(renew(target(row))).lost == ()
    else:
        table.change(row, arrival=op.LEASE, ms=LEASE_MS)
    assert taken(table) == []


def test_workflow_that_is_moved_with_its_lease_is_started_in_the_new_queue():
    table = table_of("second", max_running=1)
    row = table.started("first", "/b")
    sleep(table, table.change(row, queue="/a", arrival=op.LEASE, ms=LEASE_MS))
    assert taken(table) == []


def test_workflow_expires_while_it_waits_for_a_place():
    table = table_of("first", max_running=1)
    start(table, HOUR_MS)
    table.insert("/a", "late", kind=WORKFLOW, optional=OptionalFields(expires_ms=2_000))
    table.pass_ms(2_000)
    assert table.tasks(ids=["late"]) == []


def test_statistics_count_started_workflows():
    table = table_of("a", "b", "c", "d", max_running_per_group=9)
    assert (table.stats("/a").running, table.stats("/a").woken) == (None, None)
    start(table, HOUR_MS)
    start(table)
    table.claim_one("/a")
    table.pass_ms(1_000)
    stats = table.stats("/a")
    assert (stats.ready, stats.claimed, stats.running, stats.woken) == (2, 1, 3, 1)
    assert [row[:3] for row in table.ask(Groups("/a", 9))] == [("g", 2, 3)]


def test_lease_that_a_cancellation_ends_at_once_takes_no_rate_token():
    table = WorkflowTable()
    table.do(change_settings("/a", order="strict"))
    lease = changing(table.insert("/a", "last"), arrival=op.LEASE, ms=0, cancel="why")
    assert [row.queue for row in table.accepted(lease).changed] == ["/a/done/gc=0"]


@pytest.mark.parametrize("limit", LIMITS)
def test_child_that_needs_slot_of_its_parent_is_inserted(limit: dict[str, Any]) -> None:
    table = table_of("top", **limit)
    child = op.Insert(
        "/a", "child", group="g", kind=WORKFLOW, options=op.InsertOptions(parent="top")
    )
    table.claim_one("/a")
    table.do(modify(inserts=[child], appends=[op.Append("top", 1, 0, b"1")]))
    assert [row[:3] for row in table.ask(Groups("/a", 9))] == [("g", 1, 1)]
