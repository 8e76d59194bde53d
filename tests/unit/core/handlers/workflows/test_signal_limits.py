"""Which signals an inbox refuses, and what their senders are charged."""

from tests.support.state_machine.workflow_table import QUEUE, WorkflowTable, deleting, request

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.guards.growth import growth_of
from raftq_cluster.core.handlers.workflows.inbox import MAX_UNREAD_BYTES


def signal(name, value=b"1"):
    return op.Post("flow", "", "", name, value)


def test_post_counts_the_signals_of_one_request_together():
    table, half = WorkflowTable(), signal("a", b"1" * (MAX_UNREAD_BYTES // 2))
    table.suspended()
    assert "max_unread_bytes" in str(table.send(half, half))
    assert table.accepted(half).posted[0].accepted


def test_post_is_refused_unless_a_workflow_with_a_backlog_waits_for_it():
    table = WorkflowTable()
    table.accepted(table.appending(table.started())._replace(only_signals=("paid",)))
    assert "has not consumed" in str(table.send(signal("comment")))
    assert table.accepted(signal("paid")).posted[0].accepted


def test_post_is_refused_only_for_the_listed_names_after_a_star():
    table = WorkflowTable()
    table.accepted(table.appending(table.started())._replace(only_signals=("*", "comment")))
    assert "has not consumed" in str(table.send(signal("comment")))
    assert table.accepted(signal("paid")).posted[0].accepted


def test_retry_of_post_by_key_reaches_no_later_use_of_the_key():
    table, key = WorkflowTable(), OptionalFields(key="k")
    post = op.Post("", QUEUE, "k", "paid", b"1", "click")
    first = table.started(optional=key)
    receipts = table.accepted(post).posted
    table.accepted(deleting(first, force=True))
    table.started("later", optional=key)
    assert (table.accepted(post).posted, table.inbox("later")) == (receipts, [])


def test_growth_of_charges_the_journal_of_an_inserted_task_to_its_prefix():
    def growth(entry):
        return growth_of(
            WorkflowTable().machine, request(op.Insert(QUEUE, "new"), op.Append("new", 0, 0, entry))
        )

    assert (
        growth(b"1" * 101).by_prefix["app"].added_bytes - growth(b"1").by_prefix["app"].added_bytes
        == 100
    )
