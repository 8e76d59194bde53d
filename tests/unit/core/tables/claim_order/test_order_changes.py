"""A queue with very many ready tasks gets another order step by step, in the same way on every node."""

from random import Random

import pytest
from tests.support.samples import bounded
from tests.support.state_machine.task_table import TaskTable, configure, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.containers import sorted_list
from raftq_cluster.core.tables.containers.sorted_list import SortedList
from raftq_cluster.core.transitions import log_time

TOGETHER = 40
SOME = 5


@pytest.fixture(autouse=True)
def few_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an entry sort five tasks."""
    monkeypatch.setattr(log_time, "MAX_SORTED", SOME)


def sorted_count(table: TaskTable) -> int:
    ready = table.machine.queues["/a"].ready
    marked = list(ready.marked_view())
    return marked.index(None) if None in marked else len(ready)


@pytest.mark.parametrize("group", ["", "x"])
def test_order_change_sorts_bounded_number_of_tasks_per_entry(group: str) -> None:
    table = TaskTable()
    for number in range(TOGETHER):
        table.insert("/a", priority=number, group=group)
    table.configure("/a", order="priority")
    counts = [sorted_count(table)]
    while counts[-1] < table.stats("/a").ready:
        assert len(table.claim("/a", limit=2)) == 2
        counts.append(sorted_count(table))
    assert counts == [SOME * step - 2 * step for step in range(len(counts))]


def test_restore_keeps_the_progress_of_sorting_after_a_declaration() -> None:
    table = TaskTable()
    for number in range(TOGETHER):
        table.insert("/a", str(number))
    record = op.DocInsert("/raftq-functions", "a", "", "a", value=b"{}")
    table.do(op.Modify(None, "", more=op.More(op.DocParts([record]))))
    assert table.claim_one("/a").id == "0"
    table.machine = restore(table.machine.snapshot())
    assert sorted_count(table) == SOME - 1
    assert [int(table.claim_one("/a").id) for _ in range(1, TOGETHER)] == [*range(1, TOGETHER)]


def test_order_change_applies_immediately_to_new_task() -> None:
    table = TaskTable()
    for number in range(TOGETHER):
        table.insert("/a", str(number))
    table.configure("/a", order="priority")
    table.insert("/a", "urgent", priority=9)
    assert table.claim_one("/a").id == "urgent"


def test_claim_returns_more_tasks_than_one_entry_sorts() -> None:
    table = TaskTable()
    for _ in range(TOGETHER):
        table.insert("/a")
    table.configure("/a", order="fifo")
    assert len({row.id for row in table.claim("/a", limit=TOGETHER)}) == TOGETHER


@pytest.mark.parametrize("groups", [[""], ["", "x", "y"]], ids=["no groups", "groups"])
@pytest.mark.parametrize("seed", bounded(range(1), range(5)))
@pytest.mark.slow
def test_order_change_is_deterministic_across_restore(seed: int, groups: list[str]) -> None:
    random = Random(seed)
    table, copy = TaskTable(seed), TaskTable(seed)
    for step in range(80):
        tasks = table.machine.tasks
        operations = [
            modify(
                inserts=[op.Insert("/a", f"{step}.{n}", priority=n % 3, group=random.choice(groups)) for n in range(9)],
                deletes=[op.Target(id_, tasks[id_].version)
                         for id_ in random.sample(sorted(tasks), min(2, len(tasks)))],
            ),
            op.Claim(None, "w", ("/a",), 60_000, random.randrange(1, 4), False),
        ]  # fmt: skip
        if random.random() < 0.3:
            operations.append(configure("/a", order=random.choice(["fifo", "priority", "random"])))
        assert table.entry(*operations) == copy.entry(*operations)
        if random.random() < 0.3:
            copy.machine = restore(table.machine.snapshot())
    assert table.machine.digest() == copy.machine.digest()


def test_sorted_list_keeps_items_sorted_in_bounded_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorted_list, "MAX_PART", 4)
    random = Random(1)
    found, members = SortedList[int](lambda number: number), set[int]()
    for size in (100, 0, 60, 0):
        while len(members) != size:
            if size:
                number = random.choice(sorted(set(range(200)) - members))
                found.add(number)
                members.add(number)
            elif random.random() < 0.5:
                number = random.choice(sorted(members))
                found.remove(number)
                members.remove(number)
            else:
                first = found.take_first()
                assert first == min(members)
                members.remove(first)
            assert len(found) == len(members)
            assert all(len(part) <= 4 for part in found._parts)
