"""``Backend.purge`` on a single node with a virtual disk."""

import asyncio
from contextlib import aclosing
from itertools import count

import pytest
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_node import SPILL_ALL, RaftNode
from tests.unit.raft.test_values_on_disk import (
    IDS,
    delete,
    fill,
    running,
    snapshot,
    value_of,
    values_of,
)

from raftq_cluster.backends.api import BackendError

pytestmark = pytest.mark.asyncio
ERASED, *OTHERS = IDS
REMAINING = {id_: value_of(id_) for id_ in OTHERS}


async def node_with_deleted_task() -> RaftNode:
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL).start()
    await fill(node)
    await snapshot(node)
    await delete(node, [ERASED])
    assert places_of_erased(node) == {"journal", "values"}
    return node


def places_of_erased(node: RaftNode) -> set[str]:
    disk = node.disk
    return {path.parent.name for path in disk.paths() if value_of(ERASED) in disk.content(path)}


async def run(node: RaftNode, purge: "asyncio.Future[None]", turns: int = 500) -> None:
    """Let the loop run until the purge has ended, with the work of a second in every fifth turn."""
    for turn in range(turns):
        if purge.done():
            return
        if turn % 5 == 0:
            running(node)._run_periodic_checks()
        await asyncio.sleep(0)


async def purged(node: RaftNode) -> None:
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    purge.result()


async def test_purge_removes_deleted_task_from_all_files_of_idle_node() -> None:
    node = await node_with_deleted_task()
    await purged(node)
    assert places_of_erased(node) == set()
    node = await node.after_power_cut(Loss.EVERYTHING)
    assert await values_of(node) == REMAINING
    await node.die()


async def test_purge_rewrites_no_value_file_that_is_fully_used() -> None:
    node = await node_with_deleted_task()
    await purged(node)
    files = {path for path in node.disk.paths() if path.suffix == ".val"}
    await purged(node)
    assert files == {path for path in node.disk.paths() if path.suffix == ".val"}
    await node.die()


async def test_purge_loses_nothing_in_a_power_cut_at_any_moment() -> None:
    for turns in count():
        node = await node_with_deleted_task()
        await run(node, purge := asyncio.ensure_future(node.backend.purge()), turns)
        was_done = not purge.cancel()
        node = await node.after_power_cut(Loss.EVERYTHING)
        await purged(node)
        assert (await values_of(node), places_of_erased(node)) == (REMAINING, set())
        await node.die()
        if was_done:
            return


async def test_purge_waits_for_export_that_can_read_the_value() -> None:
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL).start()
    await fill(node)
    async with aclosing(node.backend.export()) as export:  # type: ignore[type-var] # a generator
        await anext(export)
        await delete(node, [ERASED])
        await run(node, purge := asyncio.ensure_future(node.backend.purge()))
        assert (purge.done(), places_of_erased(node)) == (False, {"values"})
    await run(node, purge)
    assert (purge.result(), places_of_erased(node)) == (None, set())
    await node.die()


async def test_purge_waits_for_follower_that_needs_the_log() -> None:
    node = await node_with_deleted_task()
    running(node)._compactor._needed_from = lambda: 2
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    assert (purge.done(), places_of_erased(node)) == (False, {"journal"})
    running(node)._compactor._needed_from = lambda: None
    await run(node, purge)
    assert (purge.result(), places_of_erased(node)) == (None, set())
    await node.die()


async def test_purge_names_value_file_that_stays_because_of_a_damaged_neighbour() -> None:
    node = await node_with_deleted_task()
    node.damage_value(OTHERS[0])
    with pytest.raises(BackendError, match=r"0000000001\.val was not rewritten"):
        await purged(node)
    await delete(node, OTHERS[:1])
    await purged(node)
    assert places_of_erased(node) == set()
    await node.die()


async def test_purge_fails_on_full_disk_without_stopping_the_node() -> None:
    node = await node_with_deleted_task()
    capacity, node.disk.capacity_bytes = node.disk.capacity_bytes, node.disk.used_bytes()
    with pytest.raises(BackendError, match="space"):
        await purged(node)
    node.disk.capacity_bytes = capacity
    await purged(node)
    assert (node.fatal, places_of_erased(node)) == ([], set())
    await node.die()
