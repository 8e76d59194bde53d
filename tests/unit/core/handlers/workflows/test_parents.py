"""A child's end reaches its parent exactly once, in the same log entry, whatever has ended it."""

from collections.abc import Callable
from typing import Any, NamedTuple

import pytest
from tests.support.state_machine.task_table import LEASE_MS, START_MS, change_settings
from tests.support.state_machine.workflow_table import (
    JOBS,
    QUEUE,
    WorkflowTable,
    changing,
    deleting,
    fields_of,
    suspending,
)

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import events, permissions, queries
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.log_records import OUTCOME, LogRecord
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.prefix_copy import InseparableError, prefix_records
from raftq_cluster.core.transitions.endings import MAX_OUTCOME_CHARS

CHILD = op.Insert(JOBS, "child", serial=True, optional=OptionalFields(key="k"))
DONE, FAILED = JOBS + "/done/gc=0", JOBS + "/err"
RESULT = b'{"value":1}'
ERROR = "boom\ntraceback"


@pytest.fixture
def table() -> WorkflowTable:
    return WorkflowTable()


def claimed(table):
    return table.claim_one(table.task("child").queue)


def dead_letter(table, **fields):
    change = changing(
        claimed(table), **{"queue": FAILED, "arrival": op.DELAY, "err": ERROR} | fields
    )
    return table.accepted(change).changed[0]


def cancel_while_held(table):
    table.accepted(changing(claimed(table), cancel="why"), header=op.RequestHeader(by="ann"))
    assert table.inbox() == []
    table.pass_ms(LEASE_MS)


def crash_worker(table):
    table.do(change_settings(JOBS, max_expired_leases=1))
    claimed(table)
    table.pass_ms(LEASE_MS)


def end_retention(table):
    table.do(change_settings("/sqs/a", retention_ms=5))
    table.pass_ms(5)


class End(NamedTuple):
    """How a child ends, and its outcome. ``text`` is the beginning of the outcome's text."""

    act: Callable[[Any], object]
    code: str
    text: str = ""
    value: bytes = b""
    child: op.Insert = CHILD


EXPIRING = CHILD._replace(optional=OptionalFields(expires_ms=5))
COLLECTABLE = f"/app/gc={START_MS // 1_000}"
ENDS = {
    "holder deletes": End(lambda t: t.accepted(deleting(claimed(t), result=RESULT)), "", value=RESULT),
    "holder deletes without result": End(lambda t: t.accepted(deleting(claimed(t))), ""),
    "holder keeps": End(lambda t: t.accepted(changing(claimed(t), queue=DONE, result=RESULT)), "", value=RESULT),
    "ack": End(lambda t: t.settle(dialect.ACK, JOBS, claimed(t).serial), ""),
    "operator finishes": End(lambda t: t.accepted(changing(t.task("child"), queue=DONE)), ""),
    "operator deletes": End(lambda t: t.accepted(deleting(t.task("child"))), "deleted"),
    "purge": End(lambda t: t.accepted(deleting(claimed(t)), header=op.RequestHeader(by="ann")), "deleted"),
    "cancel": End(lambda t: t.accepted(changing(t.task("child"), cancel="why")), "cancelled", "why"),
    "cancel while held": End(cancel_while_held, "cancelled", "why"),
    "failure": End(lambda t: dead_letter(t, result=RESULT), "failed", ERROR, RESULT),
    "failure in another queue": End(lambda t: dead_letter(t, queue="/b/gc=0"), "failed", ERROR),
    "failure without error": End(lambda t: dead_letter(t, err=None), "failed", "it was moved"),
    "expired leases": End(crash_worker, "leases_expired", "the lease expired once"),
    "expiry": End(lambda t: t.pass_ms(5), "expired", "no worker started", child=EXPIRING),
    "expiry with keep": End(
        lambda t: t.pass_ms(5), "expired", "no worker", child=CHILD._replace(optional=OptionalFields(5, 9))
    ),
    "retention": End(end_retention, "expired", "its retention", child=CHILD._replace(queue="/sqs/a")),
    "collection": End(
        lambda t: t.do(op.Collect(COLLECTABLE, 1)), "deleted", child=CHILD._replace(queue=COLLECTABLE)
    ),
    "replacement": End(
        lambda t: t.accepted(CHILD._replace(id="new", options=op.InsertOptions(key_rule=op.REPLACE))),
        "replaced", "a later task",
    ),
    "failed dependency": End(
        lambda t: t.accepted(deleting(t.task("first"))), "dependency_failed", "its dependency first was deleted",
        child=CHILD._replace(optional=OptionalFields(after_needs="success"), options=op.InsertOptions(("first",))),
    ),
}  # fmt: skip


@pytest.mark.parametrize("end", ENDS.values(), ids=ENDS)
def test_end_of_child_wakes_its_parent_with_one_outcome(table, end):
    table.insert("/b", "first")
    assert fields_of(table.waiting_for(end.child)).parent == "flow"
    table.machine = restore(table.machine.snapshot())
    end.act(table)
    (outcome,) = table.inbox()
    assert outcome == LogRecord(
        OUTCOME, table.now_ms, end.value, "", "child", "", end.code, outcome.text
    )
    assert outcome.text.startswith(end.text) if end.text else not outcome.text
    assert (table.state(), table.ready[QUEUE]) == ("ready", 1)
    assert [event for event in table.events if event.id == "flow"] == [
        events.Event(events.ARRIVED, QUEUE, "flow", table.task("flow").version, "")
    ]
    for row in table.tasks(ids=["child"]):
        assert (row.queue, fields_of(row).parent) == (DONE, "flow")
        table.accepted(deleting(row), claimant=row.claimant)
    assert table.inbox() == [outcome]


def test_child_that_is_requeued_after_its_success_posts_nothing_more(table):
    table.waiting_for(CHILD)
    table.change(table.change(claimed(table), queue=DONE), queue=JOBS, arrival=op.DELAY)
    assert (dead_letter(table).queue, len(table.inbox())) == (FAILED, 1)


def test_child_that_is_retried_or_moved_stays_linked(table):
    table.waiting_for(CHILD)
    row = table.change(claimed(table), arrival=op.DELAY, attempt=1, err=ERROR)
    row = table.change(row, queue="/b")
    assert table.state() == "suspended"
    table.delete(row)
    assert [(record.reason_code, record.text) for record in table.inbox()] == [("deleted", ERROR)]


def test_child_of_dependency_that_has_already_failed_ends_with_its_insert(table):
    table.accepted(changing(table.insert("/b", "first"), cancel="why"))
    table.waiting_for(ENDS["failed dependency"].child)
    assert (table.state(), table.inbox()[0].reason_code) == ("ready", "dependency_failed")


def test_failed_child_keeps_its_error_frees_its_key_and_cannot_be_requeued(table):
    table.waiting_for(CHILD)
    row = dead_letter(table, err=ERROR + "x" * MAX_OUTCOME_CHARS, reason_code="needs_fork")
    assert (table.events[0].kind, table.events[0].to, table.events[0].error) == (
        events.FAILED,
        DONE,
        "boom",
    )
    assert (row, fields_of(row).cancelled, fields_of(row).reason_code) == (
        table.task("child"),
        "boom",
        "failed",
    )
    assert (len(row.err), len(table.inbox()[0].text)) == (
        len(ERROR) + MAX_OUTCOME_CHARS,
        MAX_OUTCOME_CHARS,
    )
    assert (table.stats(DONE).retrying, list(table.ask(queries.Failures((), 9, None, True)))) == (
        0,
        [],
    )
    assert "its workflow flow" in table.send(changing(row, queue=JOBS)).detail
    table.accepted(CHILD._replace(id="again"))


def test_failed_child_cancels_the_tasks_that_need_its_success(table):
    table.waiting_for(CHILD)
    table.insert(
        "/b",
        "next",
        optional=OptionalFields(after_needs="success"),
        options=op.InsertOptions(("child",)),
    )
    dead_letter(table)
    assert fields_of(table.task("next")).cancelled == "its dependency child has failed"


@pytest.mark.parametrize("code", ["incompatible", "undo_failed", "leases_expired", ""])
def test_child_that_needs_an_operator_stays_dead_lettered_and_linked(table, code):
    child = table.waiting_for(CHILD)
    if code != "incompatible":  # only a workflow can owe undos
        table.accepted(table.appending(child))
    row = dead_letter(table, reason_code=code)
    assert (row.queue, table.state()) == (FAILED, "suspended")
    table.change(row, queue=JOBS, err="")
    table.delete(claimed(table))
    assert [record.reason_code for record in table.inbox()] == [""]


@pytest.mark.parametrize("gone", ["flow", "child"])
def test_dead_children_are_listed_by_the_queue_of_their_parent_until_one_is_gone(table, gone):
    table.waiting_for(CHILD)
    row = dead_letter(table, reason_code="incompatible")
    assert table.ask(queries.DeadChildren()) == {QUEUE: [row]}
    table.accepted(deleting(table.task(gone), force=True))
    assert table.ask(queries.DeadChildren()) == {}


def test_child_of_ended_parent_is_dead_lettered_and_still_reports_its_end(table):
    table.waiting_for(CHILD)
    table.accepted(changing(table.task("flow"), cancel="why", force=True))
    row = dead_letter(table)
    assert row.queue == FAILED
    table.delete(row)
    assert [record.reason_code for record in table.inbox()] == ["deleted"]


def test_child_posts_nothing_to_a_later_task_with_the_id_of_its_parent(table):
    table.waiting_for(CHILD)
    table.accepted(deleting(table.task("flow"), force=True))
    table.waiting_for(op.Insert("/b", "other"))  # in the same millisecond
    table.delete(claimed(table))
    assert (table.state(), table.inbox()) == ("suspended", [])


def test_child_that_ends_in_the_request_that_suspends_its_parent_keeps_it_ready(table):
    row = table.started()
    table.accepted(table.appending(row), CHILD._replace(options=op.InsertOptions(parent="flow")))
    table.accepted(suspending(row), deleting(claimed(table)))
    assert table.state() == "ready"


def test_insert_gets_no_parent_that_the_modification_deletes(table):
    row = table.started()
    child = CHILD._replace(options=op.InsertOptions(parent="flow"))
    (inserted,) = table.accepted(table.appending(row), deleting(row), child).inserted
    assert fields_of(inserted).parent == ""


@pytest.mark.parametrize(
    ("child", "problem"),
    [
        (CHILD._replace(options=op.InsertOptions(parent="other")), "must also append"),
        (CHILD._replace(options=op.InsertOptions((), op.KEEP_OLD, "flow")), "if_key_exists"),
        (CHILD._replace(queue=DONE, options=op.InsertOptions(parent="flow")), "would not run"),
        (CHILD._replace(queue=FAILED, options=op.InsertOptions(parent="flow")), "would not run"),
    ],
)
def test_insert_refuses_child_that_would_leave_its_parent_waiting(table, child, problem):
    table.started("other")
    refused = table.send(table.appending(table.started()), op.Insert("/b", "plain"), child)
    assert refused.code == "invalid"
    assert problem in refused.detail


def test_insert_of_child_fails_like_the_append_if_the_parent_is_gone(table):
    child = CHILD._replace(options=op.InsertOptions(parent="flow"))
    (failed,) = table.send(op.Append("flow", 1, 1, b"1"), child).failed
    assert (failed.part, failed.reason) == ("append", "missing")
    refused = table.send(op.Insert(QUEUE, "flow"), op.Append("flow", 0, 0, b"1"), child)
    assert "that existing task" in refused.detail


def test_insert_of_child_needs_read_on_its_queue(table):
    parts = (
        table.appending(table.started()),
        CHILD._replace(options=op.InsertOptions(parent="flow")),
    )
    grants = [(QUEUE, permissions.ALL), (JOBS, permissions.INSERT)]
    refused = table.send(*parts, header=op.RequestHeader(grants=grants))
    assert refused.detail == f"this needs the permission read on queue {JOBS}"
    table.accepted(*parts, header=op.RequestHeader(grants=[*grants, (JOBS, permissions.READ)]))


@pytest.mark.parametrize("prefix", ["app", "other"])
def test_prefix_records_refuses_to_separate_parent_and_live_child(table, prefix):
    child = table.waiting_for(op.Insert("/other", "child"))
    with pytest.raises(InseparableError, match="flow in /app/flow waits for its child child"):
        next(prefix_records(table.machine, prefix))
    table.change(child, queue="/other/done/gc=0")
    assert list(prefix_records(table.machine, prefix))


def test_move_takes_link_and_suspension_along_and_posts_nothing(table):
    table.waiting_for(EXPIRING)
    target = WorkflowTable()

    def step(shard, name, epoch=1, **fields):
        shard.do(op.MovePrefix(name, "app", epoch, "old", "new", **fields))

    step(table, "fence")
    table.pass_ms(5)
    step(target, "begin")
    step(
        target,
        "part",
        records=[one for batch in prefix_records(table.machine, "app") for one in batch],
    )
    step(target, "seal", number=1)
    step(table, "release")
    step(table, "drop", 2)
    assert (table.machine.tasks, table.events) == ({}, [])
    step(target, "open")
    assert target.state() == "suspended"
    target.pass_ms(5)
    assert (target.state(), target.inbox()[0].reason_code) == ("ready", "expired")


def test_end_of_innermost_child_wakes_only_its_own_parent(table):
    row = table.started("0")
    for depth in range(1, 4):
        child = op.Insert(QUEUE, str(depth), options=op.InsertOptions(parent=row.id))
        table.accepted(table.appending(row), child, suspending(row))
        row = table.claim_one(QUEUE)
    table.delete(row)
    assert [table.state(id_) for id_ in "012"] == ["suspended", "suspended", "ready"]


def test_parent_gets_the_outcomes_of_children_from_two_requests(table):
    row = table.started()
    for id_ in ("first", "second"):
        child = op.Insert(JOBS, id_, options=op.InsertOptions(parent=row.id))
        table.accepted(table.appending(row), child)
    table.accepted(*(deleting(child) for child in table.claim(JOBS, limit=2)))
    assert sorted(record.id for record in table.inbox()) == ["first", "second"]
