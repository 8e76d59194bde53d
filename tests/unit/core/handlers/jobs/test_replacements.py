"""What happens to a workflow whose key a later task takes."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import (
    LEASE_MS,
    change,
    change_settings,
    modify,
)
from tests.support.state_machine.workflow_table import WorkflowTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields
from raftq_cluster.core.outcomes import TaskRow

DONE = "/a/done/gc=0"
UNCOMPENSATED = ("undo_failed", "leases_expired", "incompatible", "")


def insert_of(id_: str, rule: str = op.REPLACE) -> op.Insert:
    options = op.InsertOptions(key_rule=rule)
    return op.Insert("/a", id_, kind=WORKFLOW, optional=OptionalFields(key="k"), options=options)


def put(table: WorkflowTable, id_: str, rule: str = op.REPLACE) -> TaskRow:
    row: TaskRow = table.do(modify(inserts=[insert_of(id_, rule)])).inserted[0]
    return row


@pytest.fixture
def table() -> WorkflowTable:
    """The workflow "old" has a journal, and is claimed."""
    table = WorkflowTable()
    put(table, "old")
    table.accepted(table.appending(table.claim_one("/a")))
    return table


def change_old(table: WorkflowTable, **fields: Any) -> TaskRow:
    return table.change(table.task("old"), arrival=op.DELAY, **fields)


def fail(table: WorkflowTable, code: str) -> TaskRow:
    return change_old(table, queue="/a/err", err="boom", reason_code=code)


def taken(table: WorkflowTable) -> list[str]:
    return [row.id for row in table.claim("/a", limit=9)]


def signal(table: WorkflowTable) -> str:
    """Send a signal by key, and return the id of its recipient."""
    return table.accepted(op.Post(queue="/a", key="k", name="go")).posted[0].id


def assert_replaced_with_logs(table: WorkflowTable, id_: str) -> None:
    row = table.task(id_)
    assert (row.queue, OptionalFields(*row.optional).reason_code) == (DONE, "replaced")
    assert table.machine.logs_of(id_).size_bytes > 0


@pytest.mark.parametrize("is_held", [True, False])
def test_replaced_workflow_continues_and_the_latest_replacement_follows_it(table, is_held):
    if not is_held:
        change_old(table, ms=1_000)
    assert [put(table, id_).after for id_ in ("dropped", "new")] == ["old", "old"]
    for _ in range(2):
        table.pass_ms(LEASE_MS)
        assert (taken(table), signal(table)) == (["old"], "old")
        change_old(table, ms=1_000)
    table.pass_ms(1_000)
    done = table.change(table.claim_one("/a"), queue=DONE, arrival=op.DELAY, ms=1_000)
    assert OptionalFields(*done.optional).cancelled == ""
    assert (taken(table), signal(table)) == (["new"], "new")


@pytest.mark.parametrize("appends", [True, False])
def test_workflow_that_is_replaced_in_its_first_claim_continues_only_with_a_journal(appends):
    table = WorkflowTable()
    put(table, "old")
    row = table.claim_one("/a")
    put(table, "new")
    if appends:
        table.accepted(table.appending(row))
    change_old(table)
    assert taken(table) == ["old" if appends else "new"]


@pytest.mark.parametrize("code", ["failed", "needs_fork"])
def test_failed_workflow_is_replaced_only_by_a_replacement_and_keeps_its_journal(table, code):
    fail(table, code)
    put(table, "duplicate", op.REPLACE_FAILED)
    assert taken(table) == []
    put(table, "new")
    assert_replaced_with_logs(table, "old")
    assert taken(table) == ["new"]


def test_replaced_workflow_that_fails_lets_the_replacement_start(table):
    put(table, "new")
    fail(table, "failed")
    assert_replaced_with_logs(table, "old")
    assert taken(table) == ["new"]


@pytest.mark.parametrize("code", UNCOMPENSATED)
@pytest.mark.parametrize("rule", [op.REPLACE, None])
def test_workflow_with_pending_undos_stays_dead_lettered_and_blocks_the_replacement(
    table, rule, code
):
    if rule is None:
        put(table, "new")
    fail(table, code)
    if rule is not None:
        put(table, "new", rule)
    assert (table.task("old").queue, table.task("old").err) == ("/a/err", "boom")
    assert (table.task("new").after, taken(table)) == ("old", [])
    change_old(table, queue="/a", err="")
    assert taken(table) == ["old"]
    fail(table, "failed")
    assert taken(table) == ["new"]


def test_replaced_workflow_is_dead_lettered_after_its_last_lease(table):
    table.do(change_settings("/a", max_expired_leases=1))
    put(table, "new")
    table.pass_ms(LEASE_MS)
    assert (table.task("old").queue, table.task("new").after) == ("/a/err", "old")


def test_dead_lettered_workflow_without_a_journal_has_nothing_to_undo():
    table = WorkflowTable()
    put(table, "old")
    fail(table, "incompatible")
    put(table, "new")
    assert (table.tasks(ids=["old"]), taken(table)) == ([], ["new"])


def test_inbox_message_saves_a_workflow_that_has_not_started_unless_it_waits_for_an_earlier_use():
    table = WorkflowTable()
    for id_ in ("old", "queued"):
        put(table, id_)
        table.accepted(op.Post(id_, name="go"))
    assert put(table, "new").after == "old"
    assert_replaced_with_logs(table, "queued")
    assert taken(table) == ["old"]


def test_post_by_key_skips_a_replaced_task_that_is_cancelled():
    table = WorkflowTable()
    put(table, "old")
    row = table.claim_one("/a")
    put(table, "new")
    assert signal(table) == "old"
    table.change(row, options=op.ChangeOptions(cancel="why"))
    assert signal(table) == "new"


def test_request_that_ends_the_last_running_use_frees_the_key(table):
    """That is how a replaced workflow is forked once its replacement is deleted."""
    table.delete(put(table, "new"))
    end = change(table.task("old"), queue=DONE, arrival=op.DELAY, ms=1_000)
    table.do(modify(changes=[end], inserts=[insert_of("fork", op.FAIL)]))
    assert taken(table) == ["fork"]


@pytest.mark.parametrize("code", UNCOMPENSATED)
def test_cancellation_of_replaced_workflow_lets_it_run_its_undos_before_the_replacement(
    table, code
):
    fail(table, code)
    put(table, "new")
    table.change(table.task("old"), claimant="alice", options=op.ChangeOptions(cancel="why"))
    row = table.claim_one("/a", limit=9)
    assert [record.type for record in table.inbox(row.id)] == ["cancel"]
    change_old(table, options=op.ChangeOptions(cancel="why"))
    assert taken(table) == ["new"]


def test_cancellation_that_goes_to_inbox_does_not_free_the_key(table):
    row = change_old(table, ms=1_000)
    end = change(row, queue=DONE, options=op.ChangeOptions(cancel="why"))
    assert table.refused(modify(changes=[end], inserts=[insert_of("new", op.FAIL)]))
