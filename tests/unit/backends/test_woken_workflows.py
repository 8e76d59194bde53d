"""A waiting claim goes into the log entry that wakes a workflow."""

import pytest
from tests.support.state_machine.workflow_table import (
    JOBS,
    QUEUE,
    WorkflowTable,
    changing,
    deleting,
    request,
)
from tests.support.virtual.raft_operations import take

from raftq_cluster.backends.waiting_claims import WaitingClaims
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.core import operations as op


def count_taken(table: WorkflowTable, *parts: object) -> int:
    claims = WaitingClaims()
    for number in (1, 2):
        claims.add((0, number), take(QUEUE))
    return len(claims.take_for(decode_segment(encode_segment([request(*parts)])), table.machine))


@pytest.mark.parametrize(
    ("begin", "count"), [(WorkflowTable.suspended, 1), (WorkflowTable.started, 0)]
)
def test_take_for_takes_one_claim_for_signals_to_suspended_workflow(begin, count):
    begin(table := WorkflowTable())
    posts = [op.Post(id_, name="go") for id_ in ("flow", "flow", "missing")]
    assert count_taken(table, *posts) == count


def test_take_for_takes_claim_for_parent_only_if_child_ends():
    table = WorkflowTable()
    child = table.waiting_for(op.Insert(JOBS, "child"))
    assert count_taken(table, deleting(child)) == 1
    assert count_taken(table, changing(child, queue=f"{JOBS}/done/gc=0")) == 1
    assert count_taken(table, changing(child, attempt=1)) == 0
