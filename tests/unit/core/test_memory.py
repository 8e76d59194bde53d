"""How much memory a waiting task needs: a node has room for millions."""

import tracemalloc
from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.core import operations as op

TASKS = 2_000
VALUE_BYTES = 64
MAX_BYTES = 330


@pytest.mark.parametrize("fields", [{}, {"priority": 7}, {"group": "a customer"}])
@pytest.mark.slow
def test_waiting_task_memory_overhead_is_bounded(fields: dict[str, Any]) -> None:
    assert bytes_a_task(fields) <= MAX_BYTES


@pytest.mark.slow
def test_integer_id_memory_overhead_is_bounded() -> None:
    assert bytes_a_task({"serial": True}) <= bytes_a_task({}) + 32 + 16


def bytes_a_task(fields: dict[str, Any]) -> float:
    table = TaskTable()
    table.insert("/a", **fields)
    tracemalloc.start()
    try:
        for number in range(TASKS):
            row = op.Insert("/a", f"{number:023}", value=bytes(VALUE_BYTES), **fields)
            table.do(modify(inserts=[row]))
        del row
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return used / TASKS - VALUE_BYTES
