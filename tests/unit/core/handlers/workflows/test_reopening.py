"""A signal whose start has the rule ``replace_ended`` goes to a new workflow only if the old one has ended."""

from tests.support.state_machine.workflow_table import QUEUE, WorkflowTable, changing

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields

KEYED = OptionalFields(key="k", keep_ms=1_000)


def recipient(table: WorkflowTable, new_id: str, signal_id: str, rule=op.REPLACE_ENDED) -> str:
    options = op.InsertOptions(key_rule=rule)
    start = op.Insert(QUEUE, new_id, kind=WORKFLOW, optional=KEYED, options=options)
    post = op.Post(queue=QUEUE, key="k", name="mail", signal_id=signal_id)
    return table.accepted(start, post).posted[0].id


def test_replace_ended_reopens_an_ended_workflow_but_not_for_a_retry() -> None:
    table = WorkflowTable()
    table.started(optional=KEYED)
    assert recipient(table, "a", "first") == "flow"
    table.accepted(changing(table.task("flow"), arrival=op.DELAY, completes=True))
    assert recipient(table, "b", "first") == "flow"
    assert recipient(table, "b", "other", op.KEEP_OLD) == "flow"
    assert [recipient(table, "c", "second"), recipient(table, "d", "third")] == ["c", "c"]
