"""What listings and snapshots read of a queue with groups."""

import gc
from collections.abc import Callable, Iterable
from unittest.mock import patch

import pytest
from tests.support.state_machine.task_table import TaskTable
from tests.support.state_machine.workflow_table import QUEUE, WorkflowTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.tables.claim_order.groups import Group
from raftq_cluster.core.tables.claim_order.task_lists import ReadyTasks
from raftq_cluster.core.tables.task import Task


def test_watcher_gets_the_task_that_leaves_a_group_before_it_is_viewed() -> None:
    table, added = TaskTable(), list[Task]()
    for id_ in "ab":
        table.insert("/a", id_, group="acme")
    queue = table.machine.queues["/a"]
    queue.waiting.watchers = (added,)
    table.claim_one("/a")
    (view,) = queue.use_groups().views("acme")
    assert sorted(task.id for task in [*view, *added] if task) == ["a", "b"]


def table_with_groups() -> TaskTable:
    """Return a queue in which "y" and "x" are throttled, and "c", "b" and "a" are next, with unsorted tasks."""
    table = TaskTable()
    table.configure("/q", order="priority", rate_per_group="1/m")
    for group in "yxcba":
        for number in range(2):
            table.insert("/q", f"{group}{number}", group=group)
    for _ in range(2):
        table.claim_one("/q")
    table.configure("/q", order="fifo", rate_per_group="1/m")
    return table


def recreate_group(table: TaskTable) -> None:
    for id_ in ("a0", "a1"):
        table.delete(table.task(id_))
    table.insert("/q", group="a")


CHANGES: dict[str, Callable[[TaskTable], object]] = {
    "insert": lambda table: table.insert("/q", group="a"),
    "new group": lambda table: table.insert("/q", group="new"),
    "recreated group": recreate_group,
    "emptied throttled group": lambda table: table.delete(table.task("x1")),
    "claims": lambda table: table.claim("/q", limit=3),
    "new rate tokens": lambda table: table.pass_ms(60_000),
    "new order": lambda table: table.configure("/q", order="random"),
}


def test_marked_view_has_scheduled_groups_by_turn_and_then_others_by_name() -> None:
    table = table_with_groups()
    view = table.machine.queues["/q"].ready.marked_view()
    assert [task.id for task in view if task] == ["c0", "c1", "b0", "b1", "a0", "a1", "x1", "y1"]


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("read_count", [0, 2])
def test_marked_view_ignores_later_changes(change: str, read_count: int) -> None:
    table = table_with_groups()
    ready = table.machine.queues["/q"].ready
    complete = ready.marked_view()
    view = iter(ready.marked_view())
    expected = list(complete)
    del complete
    start = [next(view) for _ in range(read_count)]
    CHANGES[change](table)
    assert [*start, *view] == expected


def test_marked_view_ignores_later_claims_from_sorted_groups() -> None:
    table = TaskTable()
    for group in "ab":
        table.insert("/q", group, group=group)
    view = table.machine.queues["/q"].ready.marked_view()
    table.claim("/q", limit=2)
    assert [task.id for task in view if task] == ["a", "b"]


def test_marked_view_reads_one_group_at_a_time() -> None:
    table = table_with_groups()
    ready = table.machine.queues["/q"].ready
    original = ReadyTasks.marked_view
    with patch.object(ReadyTasks, "marked_view", autospec=True, side_effect=original) as read:
        next(iter(ready.marked_view()))
    assert read.call_count == 1


@pytest.mark.parametrize("change", ["charge", "new rate token", "set_mark"])
def test_saved_shares_ignores_later_changes(change: str) -> None:
    table = table_with_groups()
    table.pass_ms(1_000)
    table.delete(table.task("y0"))
    groups = table.machine.queues["/q"].use_groups()

    def marks() -> Iterable[tuple[str, int, int]]:
        saved = groups.saved_shares()
        assert saved is not None
        return saved.marks

    expected = list(marks())
    view = marks()
    if change == "charge":
        table.delete(table.task("x0"))
    elif change == "new rate token":
        groups.set_throttled("x", False)
    else:
        groups.set_mark("a", 7)
    assert list(marks()) != expected
    assert list(view) == expected


@pytest.mark.parametrize(("change", "turns"), [("prefer_twin", 0), ("refund_turn", 2)])
def test_saved_shares_ignores_later_changes_of_spare_turns(change: str, turns: int) -> None:
    table = WorkflowTable()
    # Only a group with a workflow that is ready to resume gets spare turns.
    table.change(table.started(group="a"), arrival=op.DELAY)
    groups = table.machine.queues[QUEUE].use_groups()
    groups.refund_turn("a")
    saved = groups.saved_shares()
    assert saved is not None
    if change == "prefer_twin":
        groups.prefer_twin(groups.group_for("a"), table.machine.prng)
    else:
        groups.refund_turn("a")
    assert groups.group_for("a").spare_turns == turns
    assert list(saved.marks) == [("a", 0, 1)]


def test_saved_shares_keeps_no_group_that_is_created_later() -> None:
    """A group that runs empty is a new object for each task, and an export can stay open for minutes."""
    table = table_with_groups()
    table.pass_ms(1_000)
    table.delete(table.task("y0"))
    saved = table.machine.queues["/q"].use_groups().saved_shares()
    assert saved is not None
    for _ in range(20):
        table.delete(table.insert("/q", group="brief"))
    assert not any(type(item) is Group and item.name == "brief" for item in gc.get_objects())
    assert sorted(name for name, _, _ in saved.marks) == list("abcxy")
