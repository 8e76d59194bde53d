"""``Backend.purge`` on a single node with a virtual disk."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from itertools import count

import pytest
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, SPILL_ALL, RaftNode
from tests.support.virtual.raft_operations import put
from tests.unit.backends.raft.snapshots.purging import purged, run
from tests.unit.backends.raft.values.disk_node import (
    IDS,
    delete,
    files_of,
    fill,
    running,
    settle,
    snapshot,
    value_of,
    values_of,
)

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.raft.storage import value_files
from raftq_cluster.core.operations import Tick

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
    running(node)._compactor._needed_from = lambda _silence_s: 2
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    assert (purge.done(), places_of_erased(node)) == (False, {"journal"})
    running(node)._compactor._needed_from = lambda _silence_s: None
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


def room_of(node: RaftNode) -> int:
    """Return the disk space that new tasks may take."""
    return int(node.disk.free_bytes(DIRECTORY) - running(node)._min_disk_left_bytes)


async def node_with_little_room(monkeypatch: pytest.MonkeyPatch, room_bytes: int) -> RaftNode:
    """Return a node with ten value files of 100 kB, each with a deleted value."""
    monkeypatch.setattr(value_files, "MAX_FILE_BYTES", 100_000)
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL, segment_bytes=8_192).start()
    for number in range(10):
        kept = put(f"kept{number}", value=bytes(90_000))
        await node.do(kept, put(f"erased{number}", value=value_of(ERASED)))
        await settle(node)
    await delete(node, [f"erased{number}" for number in range(10)])
    await snapshot(node)
    running(node)._compactor.discard_log(running(node).applier.index)
    await node.do(Tick())
    await settle(node, 2)
    disk_bytes = node.disk.used_bytes() + running(node)._min_disk_left_bytes + room_bytes
    monkeypatch.setattr(node.disk, "free_bytes", lambda _: disk_bytes - node.disk.used_bytes())
    await settle(node)
    return node


@pytest.mark.parametrize("is_exporting", [False, True])
async def test_purge_leaves_room_for_new_tasks(
    monkeypatch: pytest.MonkeyPatch, *, is_exporting: bool
) -> None:
    node = await node_with_little_room(monkeypatch, 500_000)
    async with AsyncExitStack() as stack:
        if is_exporting:
            export = aclosing(node.backend.export())  # type: ignore[type-var] # a generator
            await anext(await stack.enter_async_context(export))
        purge = asyncio.ensure_future(node.backend.purge())
        for _ in range(100):
            await run(node, purge, 5)
            assert room_of(node) > 200_000
    await run(node, purge)
    assert (purge.result(), places_of_erased(node)) == (None, set())
    await node.die()


async def test_purge_waits_for_room_and_leaves_the_reserve_for_draining(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = await node_with_little_room(monkeypatch, 0)
    files = files_of(node)
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    assert (purge.done(), files_of(node), places_of_erased(node)) == (False, files, {"values"})
    await delete(node, [f"kept{number}" for number in range(5)])
    await snapshot(node)
    await run(node, purge)
    assert (purge.result(), places_of_erased(node)) == (None, set())
    await node.die()


async def test_purge_begins_no_segment_that_could_take_the_space_of_a_snapshot() -> None:
    node = await node_with_deleted_task()
    node.disk.room_bytes = running(node)._min_disk_left_bytes // 2
    await settle(node)
    paths = set(node.disk.paths())
    await run(node, purge := asyncio.ensure_future(node.backend.purge()))
    assert (purge.done(), set(node.disk.paths())) == (False, paths)
    node.disk.room_bytes *= 4
    await run(node, purge)
    assert (purge.result(), places_of_erased(node)) == (None, set())
    await node.die()
