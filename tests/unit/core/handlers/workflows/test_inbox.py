"""Posts, suspensions and statuses: a workflow that waits for inbox messages misses none."""

import pytest
from tests.support.state_machine.task_table import LEASE_MS
from tests.support.state_machine.workflow_table import (
    QUEUE,
    SLEEP_MS,
    WorkflowTable,
    changing,
    deleting,
    request,
    suspending,
)

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import events, permissions, queries
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import JOB, WORKFLOW, OptionalFields
from raftq_cluster.core.log_records import SIGNAL, LogRecord
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import FailedPart, Posted
from raftq_cluster.core.restore import restore
from raftq_cluster.core.routing_keys import Part, names_in, parts_of
from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.snapshots.loader import RecordLoader
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.tables.task_logs import MAX_STATUS_BYTES

POST = op.Post("flow", name="approve", value=b"true", signal_id="s1")
BY_KEY = POST._replace(id="", queue=QUEUE, key="order")
KEYED = OptionalFields(key="order")
DONE = QUEUE + "/done/gc=0"


@pytest.fixture
def table() -> WorkflowTable:
    return WorkflowTable()


def test_post_wakes_suspended_workflow_and_its_waiting_claims(table):
    row = table.suspended()
    assert table.accepted(POST, claimant="ann").posted == (Posted("flow", True, QUEUE),)
    assert table.inbox() == [LogRecord(SIGNAL, table.now_ms, b"true", "approve", "s1", "ann")]
    assert (table.state(), table.task("flow").version) == ("ready", row.version)
    assert table.ready == {QUEUE: 1}
    assert table.events == [events.Event(events.ARRIVED, QUEUE, "flow", row.version, "")]


def test_suspended_workflow_is_counted_and_listed_until_it_wakes(table):
    def found(state):
        return len(table.ask(queries.Tasks(QUEUE, "", (), 9, omit_values=True, state=state)))

    table.suspended()
    assert (table.stats(QUEUE).suspended, found("suspended"), found("scheduled")) == (1, 1, 0)
    table.accepted(POST)
    assert (table.stats(QUEUE).suspended, found("suspended")) == (0, 0)


def test_post_wakes_workflow_that_was_restored_from_a_snapshot(table):
    table.suspended()
    table.machine = restore(table.machine.snapshot())
    table.accepted(POST)
    assert table.state() == "ready"


def test_post_leaves_held_and_delayed_workflows_in_their_places(table):
    row = table.started()
    table.accepted(POST)
    assert table.task("flow") == row
    row = table.change(row, arrival=op.DELAY, ms=5)
    table.accepted(POST)
    assert (table.task("flow"), len(table.inbox())) == (row, 2)


@pytest.mark.parametrize(
    ("header", "sender"),
    [
        (op.RequestHeader(token="*ops", by="ann"), "ops"),
        (op.RequestHeader(by="ann"), "ann"),
        ((), "w1"),
    ],
)
def test_post_names_its_sender(table, header, sender):
    table.started()
    table.accepted(POST, header=header)
    assert table.inbox()[0].sender == sender


def test_post_by_key_is_not_repeated_for_the_next_use_of_the_key(table):
    row = table.started(optional=KEYED)
    header = op.RequestHeader("k", b"12345678")
    first = table.accepted(BY_KEY, header=header)
    table.accepted(deleting(row))
    table.started("next", optional=KEYED)
    assert (table.accepted(BY_KEY, header=header), table.inbox("next")) == (first, [])
    assert names_in(first) == [QUEUE]


@pytest.mark.parametrize(
    "post",
    [POST._replace(id="none"), POST._replace(id="job"), POST._replace(queue="/b"), BY_KEY],
)
def test_post_refuses_whole_modification_without_such_a_workflow(table, post):
    table.started()
    table.insert(QUEUE, "job", optional=KEYED)
    refused = table.send(POST, post)
    assert (refused.code, table.inbox()) == ("task_not_found", [])


@pytest.mark.parametrize("end", [deleting, lambda row: changing(row, queue=DONE)])
def test_post_is_not_accepted_by_workflow_that_ends_first(table, end):
    (posted,) = table.accepted(end(table.started()), POST).posted
    assert (posted.accepted, table.machine.logs_of("flow").inbox.end) == (False, 0)


def test_post_is_not_accepted_by_workflow_that_was_cancelled_before_it_began(table):
    table.insert(QUEUE, "flow", kind=WORKFLOW)
    table.accepted(
        changing(table.claim_one(QUEUE), cancel="why"), header=op.RequestHeader(by="ann")
    )
    assert not table.accepted(POST).posted[0].accepted


def test_post_in_dry_run_changes_nothing(table):
    table.suspended()
    assert table.ask(queries.DryRun(request(POST))).posted == (Posted("flow", True, QUEUE),)
    assert (table.state(), table.inbox()) == ("suspended", [])


@pytest.mark.parametrize(
    ("grant", "by_id", "by_key"),
    [
        ((QUEUE, permissions.SIGNAL), "", ""),
        ((QUEUE, permissions.CHANGE), "", ""),
        ((QUEUE + ":approve", permissions.SIGNAL), "", ""),
        ((QUEUE + ":reject", permissions.SIGNAL), "task_not_found", "forbidden"),
        ((QUEUE + ":approve", permissions.CHANGE), "task_not_found", "forbidden"),
        ((QUEUE, permissions.READ | permissions.INSERT), "forbidden", "forbidden"),
    ],
)
def test_post_needs_permission_on_the_function_also_in_the_dead_letter_queue(
    table, grant, by_id, by_key
):
    table.change(table.started(optional=KEYED), queue=QUEUE + "/err", arrival=op.DELAY, err="boom")
    outcomes = [
        table.send(post, header=op.RequestHeader(grants=[grant])) for post in (POST, BY_KEY)
    ]
    assert [getattr(outcome, "code", "") for outcome in outcomes] == [by_id, by_key]


@pytest.mark.parametrize("rules", [FIRST, NEWEST])
def test_post_to_a_dead_letter_is_kept_from_format_2_on(table, rules):
    table.machine.rules = rules
    table.change(table.started(), queue=QUEUE + "/err", arrival=op.DELAY, err="boom")
    assert table.send(POST).posted == (Posted("flow", rules != FIRST, QUEUE + "/err"),)


def test_parts_of_lists_the_recipients_of_posts():
    assert parts_of(request(POST, BY_KEY)) == [Part("", "flow"), Part(QUEUE)]


@pytest.mark.parametrize(
    ("seen", "state"), [(0, "ready"), (1, "suspended"), (2, "ready"), (None, "ready")]
)
def test_suspend_makes_workflow_ready_unless_it_has_seen_exactly_its_messages(table, seen, state):
    row = table.started()
    table.accepted(POST)
    table.accepted(suspending(row, seen))
    assert table.state() == state


def test_suspend_without_seen_takes_trimmed_messages_as_read(table):
    row = table.started()
    table.accepted(POST)
    table.accepted(op.Trim("flow", "inbox", 1), suspending(row, None))
    assert table.state() == "suspended"


def test_suspend_is_ended_by_a_post_in_the_same_modification(table):
    table.accepted(suspending(table.started()), POST)
    assert table.state() == "ready"


@pytest.mark.parametrize("fields", [{"arrival": op.KEEP}, {"arrival": op.LEASE}, {"queue": "/b"}])
def test_suspend_refuses_change_that_is_no_release(table, fields):
    assert table.send(suspending(table.started())._replace(**fields)).code == "invalid"


def test_suspend_refuses_dependencies(table):
    assert table.send(suspending(table.started(), after=("other",))).code == "invalid"


def test_suspension_ends_when_the_delay_is_over(table):
    table.suspended()
    table.pass_ms(SLEEP_MS)
    assert table.state() == "ready"


@pytest.mark.parametrize(
    ("fields", "state"),
    [
        ({"priority": 3}, "suspended"),
        ({"arrival": op.DELAY, "ms": 5}, "delayed"),
        ({"arrival": op.LEASE, "ms": SLEEP_MS}, "claimed"),
        ({"queue": "/b", "force": True}, "delayed"),
    ],
)
def test_suspension_outlasts_only_a_change_that_leaves_the_task_in_place(table, fields, state):
    table.accepted(changing(table.suspended(), **fields), claimant="ann")
    assert table.state() == state


def test_suspension_ends_with_a_nack(table):
    table.suspended(serial=True)
    table.settle(dialect.NACK, QUEUE, 1, LEASE_MS)
    assert table.state() == "delayed"


@pytest.mark.parametrize(("part", "end"), [("delete", deleting), ("change", changing)])
def test_seen_refuses_other_writes_after_later_messages(table, part, end):
    row = table.started()
    table.accepted(POST)
    failed = FailedPart(part, 0, "flow", "unread_messages", row.version)
    assert table.refused(request(end(row, seen=0))) == (failed,)
    table.accepted(end(row, seen=1))


@pytest.mark.parametrize("rules", [FIRST, NEWEST])
def test_post_for_a_version_is_refused_while_the_inbox_has_a_message(table, rules):
    table.machine.rules = rules
    row = table.started()
    other = table.insert("/other")
    depends = [op.Depend("flow", row.version), op.Depend(other.id, other.version)]
    first, second = (
        request(POST._replace(signal_id=id_))._replace(depends=depends) for id_ in ("s1", "s2")
    )
    table.do(first)
    if rules != FIRST:
        failed = FailedPart("depend", 0, "flow", "unread_messages", row.version)
        assert table.refused(second) == (failed,)
        table.accepted(op.Trim("flow", "inbox", 1), changing(row))
        second = second._replace(depends=[op.Depend("flow", row.version + 1)])
    assert table.do(second).posted == (Posted("flow", True, QUEUE),)


def test_seen_refuses_a_restart_only_after_a_cancellation_or_a_restore(table):
    row, restart = table.started(), op.Trim("flow", "journal", 1)
    table.accepted(POST)
    assert table.refused(request(restart, changing(row, seen=2)))
    assert table.refused(request(op.Trim("flow", "inbox", 0), changing(row, seen=0)))
    (row,) = table.accepted(restart, table.appending(row), changing(row, seen=0)).changed
    table.accepted(changing(row, cancel="withdrawn"), header=op.RequestHeader(by="ann"))
    assert table.refused(request(restart, changing(table.task("flow"), seen=1)))


def test_status_lasts_until_it_is_replaced_or_the_workflow_ends(table):
    row = table.started()
    for fields, status in (
        ({"status": b"[1]"}, b"[1]"),
        ({"reset_claims": True}, b"[1]"),
        ({"status": b"[2]", "queue": DONE}, b""),
    ):
        (row,) = table.accepted(changing(row, **fields)).changed
        assert table.ask(queries.Logs("flow")).status == status


def test_status_is_limited(table):
    refused = table.send(changing(table.started(), status=bytes(MAX_STATUS_BYTES + 1)))
    assert (refused.code, refused.limit) == ("too_large", MAX_STATUS_BYTES)


def test_import_refuses_suspended_task_that_is_held(table):
    row = table.started()._replace(optional=OptionalFields(suspended=True))
    records = [(snapshot.QUEUE, QUEUE, 1, False), (snapshot.WAITING, 1, row.stored())]
    with pytest.raises(MachineError, match="suspended but not delayed"):
        RecordLoader(Machine()).take(records)


def test_post_reaches_workflow_that_its_modification_starts_but_no_second_one(table):
    start = op.Insert(QUEUE, "flow", kind=WORKFLOW, optional=KEYED)
    assert table.send(start._replace(kind=JOB), BY_KEY).code == "task_not_found"
    assert table.accepted(start, BY_KEY).posted == (Posted("flow", True, QUEUE),)
    assert len(table.inbox()) == 1
    table.accepted(deleting(table.task("flow")))
    assert table.send(start, BY_KEY).code == "invalid"
    assert not table.machine.tasks
