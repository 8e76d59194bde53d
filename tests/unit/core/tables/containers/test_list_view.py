"""A view of a list gives its members of one moment, whatever happens to the list while it is read."""

from collections.abc import Callable

import pytest

from raftq_cluster.core.tables.claim_order.task_lists import (
    FIFO,
    RANDOM,
    ClaimOrder,
    Item,
    ReadyTasks,
    WaitingTasks,
)
from raftq_cluster.core.tables.containers.list_view import MAX_COPIED
from raftq_cluster.core.tables.containers.prng import Prng
from raftq_cluster.core.tables.task_fields import NO_WORK

COUNT = MAX_COPIED + 100


def member(seq: int) -> Item:
    item = Item()
    item.seq, item.at, item.work = seq, 0, NO_WORK
    return item


def ready_tasks(order: str, count: int) -> ReadyTasks:
    tasks = ReadyTasks(ClaimOrder(order))
    for seq in range(count):
        tasks.add(member(seq))
    return tasks


def take_all(tasks: ReadyTasks) -> None:
    prng = Prng()
    while len(tasks):
        tasks.take(prng)


def take_half_and_add(tasks: ReadyTasks) -> None:
    prng = Prng()
    for seq in range(len(tasks) // 2):
        tasks.take(prng)
        tasks.add(member(COUNT + seq))


@pytest.mark.parametrize("order", [RANDOM, FIFO])
@pytest.mark.parametrize("change", [take_all, take_half_and_add])
@pytest.mark.parametrize("read", [0, 1, COUNT // 2, COUNT])
def test_ready_tasks_view_is_isolated_from_changes(
    order: str, change: Callable[[ReadyTasks], None], read: int
) -> None:
    tasks = ready_tasks(order, COUNT)
    then = list(tasks)
    view, later = tasks.marked_view(), tasks.marked_view()
    members = iter(view)
    given = [next(members) for _ in range(read)]
    change(tasks)
    assert [*given, *members] == then == list(later)


@pytest.mark.parametrize("read", [0, 1, COUNT // 2, COUNT])
def test_waiting_tasks_view_is_isolated_from_changes(read: int) -> None:
    tasks = WaitingTasks()
    for seq in range(COUNT):
        tasks.add(member(seq))
    then = list(tasks)
    members = iter(tasks.view())
    given = [next(members) for _ in range(read)]
    for task in then[::-2]:
        tasks.remove(task.pos)
        tasks.add(member(COUNT))
    assert [*given, *members] == then


def test_marked_view_delimits_unsorted_members() -> None:
    tasks = ready_tasks(FIFO, COUNT)
    tasks.add_unsorted(member(0))
    *others, last = tasks
    view = tasks.marked_view()
    take_all(tasks)
    assert list(view) == [*others, None, last, None]


def test_marked_view_is_dropped_when_unreferenced() -> None:
    tasks = ready_tasks(RANDOM, COUNT)
    tasks.marked_view()
    view = tasks.marked_view()
    assert len(tasks._views) == 1
    del view
    tasks.take(Prng())
    assert tasks._views == ()
