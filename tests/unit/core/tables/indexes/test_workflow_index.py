"""The queries for the list of workflows, and the memory of their index."""

from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.field_types import JOB, WORKFLOW, OptionalFields
from raftq_cluster.core.handlers.queries import workflow_list
from raftq_cluster.core.handlers.queries.reads import run_query
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.containers import sorted_list
from raftq_cluster.core.tables.indexes.workflow_index import AWAITS_SIGNAL, DROPPED_FIELD
from raftq_cluster.core.tables.store import overhead

FIRST = (2**62, "")


def table_with(ids: list[str], queue: str = "/a/f", table: TaskTable | None = None) -> TaskTable:
    table = table or TaskTable()
    table.do(modify(inserts=[op.Insert(queue, id_, kind=WORKFLOW, group=id_[0]) for id_ in ids]))
    return table


def ids_of(table: TaskTable, query: queries.Workflows) -> list[str]:
    return [row.id for row, _ in table.machine.query(query, table.now_ms)]


def test_workflows_merges_functions_across_parts_of_the_index(monkeypatch):
    monkeypatch.setattr(sorted_list, "MAX_PART", 2)
    table = table_with(list("bdfh"), "/a/g", table_with(list("acegi")))
    functions = tuple(table.machine.query(queries.WorkflowFunctions(), table.now_ms))
    assert ids_of(table, queries.Workflows(functions, FIRST, 3)) == list("ihg")
    assert ids_of(table, queries.Workflows(functions, (table.now_ms, "g"), 9)) == list("fedcba")


def test_workflows_finds_one_that_fails_during_a_long_scan(monkeypatch):
    monkeypatch.setattr(workflow_list, "MAX_SCANNED", 2)
    table = table_with(list("abcde"))
    steps = run_query(table.machine, queries.Workflows(("/a/f",), FIRST, 9, group="a"), 0)
    next(steps)
    table.do(modify(changes=[op.Change("a", 0, queue="/a/f/err")]))
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        rows = stop.value
    assert [(row.id, row.queue) for row, _ in rows] == [("a", "/a/f/err")]


def test_workflow_index_counts_its_memory():
    sizes = []
    for kind in (JOB, WORKFLOW):
        table = TaskTable()
        table.do(modify(inserts=[op.Insert("/a/f", id_, kind=kind) for id_ in "ab"]))
        sizes.append(table.machine.overhead.size_bytes)
        table.do(modify(deletes=[op.Delete(id_, 0) for id_ in "ab"]))
        assert (table.machine.overhead.size_bytes, table.machine.workflows.functions) == (0, {})
    assert sizes[1] - sizes[0] == overhead.SECTION_BYTES + 2 * overhead.WORKFLOW_BYTES


def test_restore_indexes_workflows_that_have_not_begun():
    table = TaskTable()
    table.do(modify(inserts=[op.Insert("/a/f", id_, kind=WORKFLOW) for id_ in "ab"]))
    table.machine = restore(table.machine.snapshot())
    assert ids_of(table, queries.Workflows(("/a/f",), FIRST, 9)) == ["b", "a"]


def test_workflow_index_moves_a_workflow_that_begins_and_stops_to_await_a_signal():
    table = table_with(list("ab"))
    index, task = table.machine.workflows, table.machine.tasks["a"]
    index.change_status(task, b"", b'{"signals":["go"]}')
    assert [*index.before("/a/f", [AWAITS_SIGNAL], FIRST)] == [task]
    index.change_status(task, b'{"signals":["go"]}', b"{}")
    assert list(index.functions["/a/f"]) == ["work"]


def test_workflows_finds_those_that_await_a_dropped_signal():
    table = TaskTable()
    table.do(modify(inserts=[op.Insert("/a/f", "a", kind=WORKFLOW)]))
    query = queries.Workflows(("/a/f",), FIRST, 9, status_part=DROPPED_FIELD)
    statuses = {b'{"signals":["go"],"dropped":["go"]}': ["a"], b'{"signals":["go"]}': []}
    for version, (status, ids) in enumerate(statuses.items()):
        options = op.ChangeOptions(status=status)
        table.do(modify(changes=[op.Change("a", version, arrival=op.DELAY, ms=9, options=options)]))
        assert ids_of(table, query) == ids
        assert ids_of(table, query._replace(status_part=b"go")) == ["a"]


def test_workflows_filters_by_state_key_and_status():
    table = TaskTable()
    for id_, status in (("a", b'{"signals":["paid"]}'), ("b", b'{"signals":["sent"]}')):
        insert = op.Insert("/a/f", id_, kind=WORKFLOW, optional=OptionalFields(key=f"{id_}1"))
        table.do(modify(inserts=[insert]))
        options = op.ChangeOptions(status=status)
        table.do(modify(changes=[op.Change(id_, 0, arrival=op.DELAY, ms=9, options=options)]))
    query = queries.Workflows(("/a/f",), FIRST, 9)
    assert ids_of(table, query._replace(key_prefix="b")) == ["b"]
    assert [ids_of(table, query._replace(exact_key=key)) for key in ("b", "b1")] == [[], ["b"]]
    assert ids_of(table, query._replace(status_part=b"paid")) == ["a"]
    assert ids_of(table, query._replace(state="waiting")) == []
    table.pass_ms(9)
    assert ids_of(table, query._replace(status_part=b"paid")) == []
    assert ids_of(table, query._replace(state="waiting")) == ["b", "a"]


def test_workflows_can_leave_out_children():
    table = table_with(["parent"])
    child = op.Insert("/a/f", "child", kind=WORKFLOW, options=op.InsertOptions(parent="parent"))
    table.do(modify(inserts=[child]))
    assert ids_of(table, queries.Workflows(("/a/f",), FIRST, 9, top_level=True)) == ["parent"]
