"""Long polls while a store is imported into: woken at its end, and by nothing before."""

import asyncio

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.moves import Cut, cut
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.store.state_import import UNFINISHED

pytestmark = pytest.mark.asyncio


def some() -> Cut:
    table = TaskTable()
    table.insert("/a", "now")
    table.insert("/b", "later", arrival=op.DELAY, ms=1_000)
    return cut(table.machine)


async def test_long_poll_wakes_at_import_end(node):
    state, waiter = some(), node.wait("/a")
    node.submit(moves.begin(state))
    for step in state.part_steps():
        node.submit(step)
    assert waiter.ids is None
    node.submit(moves.end(state))
    assert waiter.ids == ["now"]


async def test_long_poll_finds_task_that_came_due_during_import(node):
    state, waiter = some(), node.wait("/b")
    node.submit(moves.begin(state))
    for step in state.part_steps():
        node.submit(step)
    node.pass_ms(1_000)
    assert waiter.ids is None
    node.submit(moves.end(state))
    await asyncio.sleep(0)  # the backend logs the entry in which the task arrives
    assert waiter.ids == ["later"]


async def test_long_poll_started_during_import_is_rejected(node):
    node.submit(moves.begin(some()))
    assert node.wait("/a").told == [UNFINISHED]
