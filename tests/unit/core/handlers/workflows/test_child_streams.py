"""The copy of a child's output in its parent's stream."""

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.task_table import LEASE_MS
from tests.support.state_machine.workflow_table import (
    JOBS,
    QUEUE,
    WorkflowTable,
    changing,
    deleting,
    request,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core.features import feature_refusal
from raftq_cluster.core.handlers.guards.growth import growth_of
from raftq_cluster.core.handlers.workflows import streams
from raftq_cluster.core.log_records import MESSAGE_BYTES, records_of
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Logs


@pytest.fixture
def table() -> WorkflowTable:
    return WorkflowTable()


def running_child(table: WorkflowTable, step: str = "3", queue: str = JOBS) -> TaskRow:
    """Return the held child "job" of the held workflow "flow"."""
    link = op.InsertOptions(parent="flow", parent_step=step)
    table.accepted(table.appending(table.started()), op.Insert(queue, "job", options=link))
    return table.claim_one(queue)


def stream(table: WorkflowTable, id_: str = "flow") -> list[tuple[str, str, bytes]]:
    records = records_of(table.ask(Logs(id_, stream=0)).stream)
    return [(record.type, record.name, record.value) for record in records]


def test_copy_wakes_readers_and_leaves_offsets_of_parent_alone_also_after_import(table):
    running_child(table)
    table.accepted(op.Emit("job", 1, 0, [b"1"]), op.Emit("flow", 1, 0, [b"2"]))
    table.accepted(op.Emit("job", 1, 1, [b"3"]))
    assert table.logged == ["job", "flow"]
    other = WorkflowTable()
    for step in moves.cut(table.machine).steps():
        other.do(step)
    for each in (table, other):
        each.accepted(op.Emit("flow", 1, 1, [b"4"]), op.Emit("job", 1, 2, [b"5"]))
        found = [name + value.decode() for _, name, value in stream(each)]
        assert found == ["31", "2", "33", "4", "35"]


@pytest.mark.parametrize(("mark", "markers"), [("", [("retry", "3", b"")]), ("keep", [])])
def test_claim_after_expired_lease_marks_retry_unless_output_is_kept(table, mark, markers):
    running_child(table)
    table.accepted(op.Emit("job", 1, 0, [b"1"], mark=mark))
    table.pass_ms(LEASE_MS)
    table.claim_one(JOBS)
    assert stream(table) == [("output", "3", b"1"), *markers]


@pytest.mark.parametrize(("parent_step", "own_step"), [("", ""), ("3", "7")])
def test_output_is_not_copied_unasked_or_from_a_step(table, parent_step, own_step):
    running_child(table, parent_step)
    table.accepted(op.Emit("job", 1, 0, [b"1"], own_step))
    assert stream(table) == []


@pytest.mark.parametrize(("queue", "count"), [(f"{QUEUE}/err", 1), (f"{QUEUE}/done/gc=0", 0)])
def test_dead_lettered_parent_gets_output_and_ended_one_does_not(table, queue, count):
    running_child(table)
    table.accepted(changing(table.task("flow"), queue=queue))
    table.accepted(op.Emit("job", 1, 0, [b"1"]))
    assert (len(stream(table)), len(stream(table, "job"))) == (count, 1)


def test_task_that_reuses_id_of_parent_gets_no_output(table):
    running_child(table)
    table.accepted(deleting(table.task("flow")))
    table.started()
    table.accepted(op.Emit("job", 1, 0, [b"1"]))
    assert stream(table) == []


@pytest.mark.parametrize(
    ("step", "chunks", "name"), [("3", [b"1"], "3"), ("3", [], ""), ("", [b"1"], "")]
)
def test_outcome_names_step_only_if_parent_has_output_of_it(table, step, chunks, name):
    child = running_child(table, step)
    table.accepted(op.Emit("job", 1, 0, chunks), deleting(child))
    assert [record.name for record in table.inbox()] == [name]


def test_copy_is_charged_to_prefix_of_parent(table):
    running_child(table, queue="/llm/ask")
    growth = growth_of(table.machine, request(op.Emit("job", 1, 0, [b"1"])))
    added = {prefix: usage.added_bytes for prefix, usage in growth.by_prefix.items()}
    assert added == {"llm": MESSAGE_BYTES + 1, "app": MESSAGE_BYTES + 2}


def test_stream_of_parent_keeps_only_its_newest_output(table, monkeypatch):
    monkeypatch.setattr(streams, "MAX_STREAM_BYTES", 5_000)
    running_child(table)
    table.accepted(op.Emit("job", 1, 0, [b"1" * 5_000, b"2" * 5_000]))
    table.accepted(op.Emit("flow", 1, 0, [b"3"]))
    assert [value[:1] for *_, value in stream(table)] == [b"2", b"3"]


def test_parent_step_needs_log_format_3():
    link = op.InsertOptions(parent="flow", parent_step="3")
    operation = request(op.Insert(JOBS, "job", options=link))
    assert "raftq cluster upgrade" in feature_refusal(operation, 2).detail
    assert feature_refusal(operation, 3) is None
