"""What a cancelled task remembers, and what an undo restores."""

import pytest
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    configure,
    modify,
    restricted,
)

from raftq.wire.names import MAX_QUEUE_BYTES, done_queue
from raftq_cluster.core import operations as op
from raftq_cluster.core.features import feature_refusal
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields, was_due_of
from raftq_cluster.core.handlers.cancellation import DEFAULT_KEEP_MS
from raftq_cluster.core.outcomes import Modified, Refused, TaskRow
from raftq_cluster.core.permissions import CHANGE, DELETE, READ
from raftq_cluster.core.queries import Dependents, Keeping, KeepingRow

DAY_MS = 86_400_000
TOPIC = "/a/raftq-topics/t"


@pytest.fixture
def table() -> TaskTable:
    return TaskTable()


def cancel(table: TaskTable, id_: str) -> TaskRow:
    return table.change(table.task(id_), options=op.ChangeOptions(cancel="why"))


def deletion(table: TaskTable, id_: str) -> op.Modify:
    return modify(changes=[op.kept_deletion(id_, table.task(id_).version, "why")], claimant="ada")


def undo(table: TaskTable, id_: str, queue: str = "/a") -> Modified | Refused:
    outcome: Modified | Refused = table.do(modify(changes=[change(table.task(id_), queue=queue)]))
    return outcome


def drain(table: TaskTable, queue: str = "/a") -> str:
    ids = ""
    while claimed := table.claim(queue):
        ids += claimed[0].id
        table.delete(claimed[0])
    return ids


@pytest.mark.parametrize("order", ["fifo", "strict", "priority"])
def test_undo_restores_times_and_positions(table, order):
    table.configure("/a", order=order)
    for id_, delay_ms in ("a", 0), ("b", 0), ("d", 500), ("c", 0), ("z", DAY_MS):
        table.insert("/a", id_, arrival=op.DELAY, ms=delay_ms)
        table.pass_ms(1)
    tomorrow_ms = table.task("z").at
    for id_ in "zdca":
        cancel(table, id_)
    table.pass_ms(1_000)
    table.insert("/a", "e")
    for id_ in "zdca":
        undo(table, id_)
    assert drain(table) == "abcde"
    assert (table.task("z").at, table.task("z").optional) == (tomorrow_ms, ())


@pytest.mark.parametrize(
    ("queue", "order", "delay_ms"), [("/a", "strict", 0), (TOPIC, None, 0), ("/a", "fifo", 5_000)]
)
def test_undo_of_retry_keeps_its_backoff_unless_it_holds_back_others(table, queue, order, delay_ms):
    table.configure(queue, order=order)
    table.insert(queue, "a")
    table.change(table.claim_one(queue), arrival=op.DELAY, ms=5_000, attempt=1, err="boom")
    cancel(table, "a")
    undo(table, "a", queue)
    assert (table.task("a").at - table.now_ms, table.task("a").attempt) == (delay_ms, 1)


def test_undo_of_running_task_makes_it_ready_after_its_lease(table):
    table.insert("/a", "a")
    table.claim_one("/a")
    cancel(table, "a")
    table.pass_ms(60_000)
    undo(table, "a")
    assert drain(table) == "a"


def test_undo_keeps_deadline_and_refuses_task_that_would_have_expired(table):
    for id_ in "ab":
        table.insert("/a", id_, optional=OptionalFields(expires_ms=1_000))
        cancel(table, id_)
    table.pass_ms(999)
    assert isinstance(undo(table, "a"), Modified)
    table.pass_ms(1)
    assert "would have expired" in undo(table, "b").detail
    assert table.tasks(ids=["a"]) == []


def test_undo_refuses_job_whose_argument_is_gone(table):
    table.insert("/b", "source")
    for id_ in "ab":
        needs = OptionalFields(after_needs="result")
        table.insert("/a", id_, optional=needs, options=op.InsertOptions(after=("source",)))
    table.change(table.claim_one("/b"), queue=done_queue("/b"), arrival=op.DELAY, ms=DAY_MS)
    cancel(table, "a"), cancel(table, "b")
    assert isinstance(undo(table, "a"), Modified)
    table.delete(table.task("source"))
    assert "the job source, is no longer kept" in undo(table, "b").detail


def test_cancellation_is_final_for_tasks_that_a_move_cannot_restore(table):
    table.insert("/a", "workflow", kind=WORKFLOW)
    table.insert("/a", "blocked", options=op.InsertOptions(after=("workflow",)))
    table.change(table.insert("/a", "dead"), queue="/a/err", err="boom")
    table.insert("/" + "a" * (MAX_QUEUE_BYTES - 1), "long")
    for id_ in "blocked", "workflow", "dead", "long":
        assert not was_due_of(cancel(table, id_).optional)


def test_cancellation_before_upgrade_remembers_nothing(table):
    table.machine.set_rules(2)
    table.insert("/a", "a")
    assert feature_refusal(deletion(table, "a"), 2)
    assert feature_refusal(configure("/a", undo_ms=1), 2)
    assert not was_due_of(cancel(table, "a").optional)


@pytest.mark.parametrize("queue", ["/a/b", TOPIC])
@pytest.mark.parametrize(("undo_ms", "kept_ms"), [(DAY_MS, DAY_MS), (1, DEFAULT_KEEP_MS)])
def test_cancellation_keeps_task_at_least_for_undo_ms(table, queue, undo_ms, kept_ms):
    table.configure("/a/*", undo_ms=undo_ms)
    table.insert(queue, "a")
    assert cancel(table, "a").at == table.now_ms + kept_ms


def test_undo_ms_does_not_prolong_cancelled_workflow_which_holds_its_key(table):
    table.configure("/a", undo_ms=DAY_MS)
    table.insert("/a", "a", kind=WORKFLOW, optional=OptionalFields(key="k", keep_ms=5_000))
    assert cancel(table, "a").at == table.now_ms + 5_000


def test_kept_deletion_needs_permission_delete_and_allows_nothing_else(table):
    table.insert("/a", "a")
    may_change, may_delete = [(("/a", READ | permission),) for permission in (CHANGE, DELETE)]
    pure = deletion(table, "a")
    rewriting = pure._replace(changes=[pure.changes[0]._replace(value=b"1")])
    assert table.do(restricted(may_change, pure)).code == "forbidden"
    assert table.do(restricted(may_delete, rewriting)).code == "forbidden"
    assert isinstance(table.do(restricted(may_delete, pure)), Modified)


def test_kept_deletion_of_started_workflow_is_refused_like_a_delete(table):
    table.insert("/a", "a", kind=WORKFLOW)
    held = table.claim_one("/a")
    table.do(modify(changes=[change(held, arrival=op.DELAY)], appends=[op.Append("a", 1, 0, b"1")]))
    assert "only its worker may delete" in table.do(deletion(table, "a")).detail


@pytest.mark.parametrize("rule", [op.FAIL, op.KEEP_OLD])
@pytest.mark.parametrize("is_sql", [False, True])
def test_kept_deletion_yields_its_key_to_any_insert(table, rule, is_sql):
    key = OptionalFields(key="k")
    table.insert("/a", "old", optional=key, group="g")
    table.do(deletion(table, "old"))
    inserts = [
        op.Insert("/a", "new", group="h", optional=key, options=op.InsertOptions(key_rule=rule))
    ]
    table.do(op.InsertCommitted(inserts) if is_sql else modify(inserts=inserts))
    assert "a later task has taken it" in undo(table, "old").detail
    assert drain(table) == "new"


def test_dependents_lists_each_readable_task_once(table):
    table.insert("/a", "a"), table.insert("/a", "b")
    for queue in "/join", "/hidden":
        table.insert(queue, queue[1:], options=op.InsertOptions(after=("a", "b")))
    assert table.ask(Dependents(("a", "b", "none"), 9)) == ["join", "hidden"]
    assert table.ask(Dependents(("a", "b"), 9, (("/join", READ),))) == ["join"]


def test_keeping_gives_a_dead_letter_queue_the_setting_of_its_work_queue(table):
    table.do(configure("/a", undo_ms=DAY_MS))
    assert table.ask(Keeping("/a/err")) == [KeepingRow(can_undo=True, undo_ms=DAY_MS)]
    assert table.ask(Keeping("/b")) == [KeepingRow(can_undo=True)]
