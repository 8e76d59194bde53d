"""Many tasks that are due at one moment arrive over several entries, in the same order on every node."""

from itertools import pairwise
from random import Random
from typing import Any

import pytest
from tests.support.samples import bounded
from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order.task_lists import WAITING
from raftq_cluster.core.tables.indexes import timers
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import log_time

TOGETHER = 40


@pytest.fixture(autouse=True)
def few_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let five tasks arrive with an entry, and sort four at once."""
    monkeypatch.setattr(log_time, "MAX_ARRIVALS", 5)
    monkeypatch.setattr(timers, "MAX_UNSORTED", 4)


@pytest.mark.parametrize("late_ms", [0, 5_000], ids=["at once", "later"])
def test_apply_makes_bounded_number_of_due_tasks_ready(late_ms: int) -> None:
    table = TaskTable()
    for _ in range(TOGETHER):
        table.insert("/a", arrival=op.DELAY, ms=1_000)
    table.pass_ms(1_000 + late_ms)
    seen = [0]
    while table.machine.is_behind():
        seen.append(table.stats("/a").ready)
        table.pass_ms(0)
    assert {after - before for before, after in pairwise(seen)} == {5}
    assert table.stats("/a").ready == TOGETHER


@pytest.mark.parametrize("late_ms", [0, 500, 5_000])
def test_apply_inspects_few_of_many_due_tasks(
    late_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = TaskTable()
    for number in range(1_000):
        table.insert("/a", arrival=op.DELAY, ms=2_048 + number * 7 % 500)
    seen: set[int] = set()
    at: Any = Task.at

    def look(task: Task) -> int:
        seen.add(task.seq)
        return at.__get__(task)

    monkeypatch.setattr(Task, "at", property(look, at.__set__))
    table.pass_ms(2_048 + late_ms)
    assert table.machine.is_behind() == (late_ms > 0)
    assert 0 < len(seen) < 50


@pytest.mark.parametrize("seed", bounded([0, 1, 2, 3, 19], range(20)))
@pytest.mark.slow
def test_batched_arrivals_are_deterministic_across_restore(seed: int) -> None:
    random = Random(seed)
    table, copy = TaskTable(seed), TaskTable(seed)
    for step in range(60):
        ids = sorted(table.machine.tasks)
        inserts = [
            op.Insert(random.choice(["/a", "/b"]), f"{step}.{n}", op.DELAY, random.choice([0, 9, 700, 3_000]))
            for n in range(random.randrange(12))
        ]  # fmt: skip
        deletes = [
            op.Target(id_, table.machine.tasks[id_].version)
            for id_ in random.sample(ids, min(len(ids), random.randrange(3)))
        ]
        passed_ms = random.choice([0, 1, 10, 800, 4_000])
        for one in (table, copy):
            one.now_ms += passed_ms
            one.entry(modify(inserts=inserts, deletes=deletes))
        if random.random() < 0.3:
            copy.machine = restore(table.machine.snapshot())
        waiting = [task.at for task in table.machine.tasks.values() if task.pos <= WAITING]
        due_ms = table.machine.next_due_ms()
        assert (due_ms is None) == (not waiting)
        assert due_ms is None or due_ms <= min(waiting)
    assert table.machine.digest() == copy.machine.digest()
