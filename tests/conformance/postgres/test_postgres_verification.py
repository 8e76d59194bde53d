"""The digest of a large state takes longer than a client waits for one response, so the client polls for it."""

import asyncio

import pytest
from tests.support.postgres.nodes import node_over
from tests.support.state_machine.task_table import modify

from raftq_cluster.backends.postgres import verification
from raftq_cluster.backends.values.loading import ValueLoader
from raftq_cluster.core import operations as op

pytestmark = pytest.mark.asyncio


class Calculations:
    def __init__(self) -> None:
        self.count = 0
        self.may_end = asyncio.Event()


@pytest.fixture
def calculations(monkeypatch):
    held, complete = Calculations(), ValueLoader.complete

    async def complete_later(*arguments):
        held.count += 1
        await held.may_end.wait()
        return await complete(*arguments)

    monkeypatch.setattr(ValueLoader, "complete", complete_later)
    monkeypatch.setattr(verification, "REPORT_S", 0.01)
    return held


async def poll(node, found):
    while found.members[0].state == "pending":
        found = await node.backend.verify(found.entry)
    return found


async def insert(node) -> int:
    """Change the state, and return its log index."""
    await node.do(modify(inserts=[op.Insert("/a", f"t{node.backend.status().index}")]))
    return node.backend.status().index


async def test_verify_calculates_once_on_each_node_that_a_balancer_chooses(database, calculations):
    async with node_over(database) as one, node_over(database) as two:
        entry = 0
        for node in (one, two, one, two):
            await insert(node)
            found = await node.backend.verify(entry)
            assert found.members[0].state == "pending"
            entry = found.entry
        calculations.may_end.set()
        results = [await poll(node, found) for node in (one, two)]
    assert [it.members[0].state for it in results] == ["same", "same"]
    assert results[0].entry == entry < results[1].entry
    assert calculations.count == 2


async def test_verify_never_reports_a_digest_that_is_older_than_the_request(database, calculations):
    async with node_over(database) as node:
        await node.backend.verify(0)
        index = await insert(node)
        found = await node.backend.verify(0)
        assert calculations.count == 1
        calculations.may_end.set()
        assert (await poll(node, found)).entry >= index
        assert calculations.count == 2


async def test_stop_ends_a_running_verification(database, calculations):
    async with node_over(database) as node:
        await node.backend.verify(0)
        assert calculations.count == 1
    assert "state digest" not in {task.get_name() for task in asyncio.all_tasks()}
