"""The table of tasks by id, which is split when it gets large."""

from random import Random
from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import large_table
from raftq_cluster.core.large_table import LargeTable


def test_large_table_behaves_like_a_dict_and_adds_nothing_to_the_adopted_one() -> None:
    random, adopted = Random(1), dict[str, Any].fromkeys("abcdef", 0)
    table, model = LargeTable(adopted), dict(adopted)
    for number in range(200):
        key = random.choice("abcdefghijkl")
        assert (key in table, table.get(key)) == (key in model, model.get(key))
        if key in model and random.random() < 0.3:
            del table[key], model[key]
        else:
            table[key] = model[key] = number
        assert (len(table), dict(table)) == (len(model), model)
        assert adopted.keys() <= set("abcdef")
    assert dict(table.popitem() for _ in model) == model
    assert not table


def test_machine_uses_a_large_table_only_while_it_has_many_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(large_table, "MAX_DICT_ITEMS", 2)
    table = TaskTable()
    rows = [table.insert("/a", str(number)) for number in range(5)]
    assert isinstance(table.machine.tasks, LargeTable)
    for row in rows:
        table.delete(row)
    table.pass_ms(0)
    assert type(table.machine.tasks) is dict
