"""The place of a task that is unblocked or requeued in a queue whose groups run in sequence."""

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields


@pytest.fixture
def table() -> TaskTable:
    table = TaskTable()
    table.configure("/a", order="fifo", max_running_per_group=1)
    return table


def insert_taking_result(table: TaskTable, queue: str, id_: str, source: str) -> None:
    needs = OptionalFields(after_needs="result")
    table.insert(queue, id_, optional=needs, options=op.InsertOptions(after=(source,)))


def finish_next(table: TaskTable, queue: str) -> None:
    table.change(table.claim_one(queue), queue=f"{queue}/done/gc=0", arrival=op.DELAY, ms=60_000)


@pytest.mark.parametrize(("source", "first"), [("start", "dependent"), ("middle", "newer")])
def test_unblocked_task_regains_its_place_unless_it_ends_a_chain_of_results(table, source, first):
    table.insert("/other", "start")
    insert_taking_result(table, "/other", "middle", "start")
    insert_taking_result(table, "/a", "dependent", source)
    table.insert("/a", "newer")
    table.pass_ms(1_000)
    for _ in range(2):
        finish_next(table, "/other")
    assert table.claim_one("/a").id == first


@pytest.mark.parametrize("end", ["/a/err", "/a/done/gc=0"])
def test_requeued_workflow_regains_place_of_its_enqueue_although_it_has_slept(table, end):
    table.insert("/a", "first", kind=WORKFLOW)
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=1_000)
    table.insert("/a", "newer", kind=WORKFLOW)
    table.pass_ms(1_000)
    ended = table.change(table.task("first"), queue=end, arrival=op.DELAY, err="failed")
    table.change(ended, queue="/a", arrival=op.DELAY, err="")
    assert table.claim_one("/a").id == "first"
