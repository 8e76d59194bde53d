"""Values on disk, on a single node with a virtual disk. The simulator covers clusters and random faults."""

import asyncio
import errno
from collections.abc import AsyncIterator
from contextlib import aclosing
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_asyncio
from tests.support.state_machine.task_table import header
from tests.support.virtual.disk import Fault, Loss, VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, SPILL_ALL, RaftNode
from tests.support.virtual.raft_operations import drop, put, take
from tests.support.waiting import until
from tests.unit.backends.raft.values.disk_node import (
    IDS,
    VALUE_BYTES,
    delete,
    files_of,
    fill,
    running,
    settle,
    snapshot,
    value_of,
    values_of,
)

from raftq_cluster.backends import lasting_failure
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor, write_new_cluster
from raftq_cluster.backends.raft.snapshots import compaction
from raftq_cluster.backends.raft.storage import value_files
from raftq_cluster.backends.raft.storage.value_inventory import ValueInventory
from raftq_cluster.backends.raft.values import reader
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.backends.values import loading, references
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.backends.verification import DAMAGED, SAME
from raftq_cluster.config import StartError
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Tasks
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.service.ids import id_source
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.service import Service


@pytest.fixture(autouse=True)
def small_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(value_files, "MAX_FILE_BYTES", 5 * VALUE_BYTES)


@pytest_asyncio.fixture
async def node() -> AsyncIterator[RaftNode]:
    """A node with 20 tasks in four value files."""
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL, min_snapshot_bytes=3_000).start()
    await fill(node)
    assert len(files_of(node)) == 4
    yield node
    await node.die()


# --- writing and freeing ---------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_spiller_writes_only_values_that_stay() -> None:
    limits = SpillLimits(min_value_bytes=512, young_bytes=3_000, batch_bytes=1_000)
    node = await RaftNode(VirtualDisk(), spill=limits).start()
    await node.do(put("small", value=bytes(511)))
    for id_ in IDS:
        await node.do(put(id_, value=value_of(id_)))
        await delete(node, [id_])
    assert files_of(node) == []
    await fill(node)
    assert node.backend.load().stored_bytes == 18 * VALUE_BYTES
    await node.backend.stop()


@pytest.mark.asyncio
async def test_spiller_writes_value_that_a_change_has_set(node: RaftNode) -> None:
    change = op.Change("t0", 0, None, op.KEEP, 0, b"new", op.BYTES)
    await node.do(op.Modify(None, "", (), (change,), (), ()))
    await settle(node)
    assert node.backend.load().stored_bytes == 19 * VALUE_BYTES + 3
    assert (await values_of(node))["t0"] == b"new"


@pytest.mark.asyncio
async def test_engine_applies_nothing_while_value_files_fall_behind(node: RaftNode) -> None:
    disk_is_back = asyncio.Event()

    async def stalled(job: Any) -> Any:
        await disk_is_back.wait()
        return job()

    running(node)._spiller._in_thread = stalled
    await node.do(put("first", value=b"1"))
    second = node.submit(put("second", value=b"2"))
    raft = running(node).engine.raft
    await node.until(lambda: raft.commit_index > raft.last_applied)
    await settle_turns()
    assert second.calls == []
    disk_is_back.set()
    await node.until(lambda: bool(second.calls))


async def settle_turns() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


@pytest.mark.asyncio
async def test_full_disk_keeps_values_in_memory_and_applies_entries(node: RaftNode) -> None:
    node.disk.faults.append(Fault("write", errno.ENOSPC, name=".val", times=100))
    for id_ in ("a", "b", "c"):
        await node.do(put(id_, value=value_of(id_)))
    await settle(node)
    assert (node.backend.load().disk_free_bytes, len(files_of(node))) == (0, 4)
    node.disk.faults.clear()
    await settle(node, 2)
    load = node.backend.load()
    assert (load.stored_bytes, load.disk_free_bytes > 0) == (23 * VALUE_BYTES, True)
    assert (await values_of(node))["a"] == value_of("a")


@pytest.mark.asyncio
async def test_idle_node_frees_all_files_after_draining(node: RaftNode) -> None:
    await delete(node, IDS)
    await settle(node, 2)
    assert (files_of(node), node.backend.load().value_file_bytes) == ([], 0)


@pytest.mark.asyncio
async def test_idle_node_empties_sparse_files(node: RaftNode) -> None:
    survivors = IDS[::5]
    await delete(node, [id_ for id_ in IDS if id_ not in survivors])
    await settle(node, 5)
    assert node.backend.load().value_file_bytes < 5 * VALUE_BYTES
    assert sum(len(node.disk.content(path)) for path in files_of(node)) < 5 * VALUE_BYTES
    node = await node.after_power_cut(Loss.EVERYTHING)
    assert await values_of(node) == {id_: value_of(id_) for id_ in survivors}
    await node.backend.stop()


@pytest.mark.asyncio
async def test_snapshot_does_not_rewrite_backlog(node: RaftNode) -> None:
    before = files_of(node)
    await snapshot(node)
    (path,) = [path for path in node.disk.paths() if path.suffix == ".snap"]
    assert files_of(node) == before
    assert len(node.disk.content(path)) < 3 * VALUE_BYTES


@pytest.mark.asyncio
async def test_export_keeps_files_of_tasks_that_are_deleted_meanwhile(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loading, "BATCH_BYTES", VALUE_BYTES)
    async with aclosing(node.backend.export()) as export:  # type: ignore[type-var]
        await anext(export)
        await delete(node, IDS)
        await settle(node, 2)
        records = [record async for batch in export for record in batch]
    assert references.in_records(records) == []
    exported = [record[2][4] for record in records if record[0] in references.TASK_KINDS]
    assert sorted(exported) == sorted(map(value_of, IDS))
    await settle(node)
    assert files_of(node) == []


@pytest.mark.asyncio
async def test_paused_export_keeps_no_file_that_was_written_after_its_start(node: RaftNode) -> None:
    before = files_of(node)
    async with aclosing(node.backend.export()) as export:  # type: ignore[type-var]
        await anext(export)
        await delete(node, IDS)
        for round_ in range(3):
            ids = [f"{id_}-{round_}" for id_ in IDS]
            await node.do(*[put(id_, value=value_of(id_)) for id_ in ids])
            await settle(node)
            await delete(node, ids)
            await snapshot(node)
        assert files_of(node) == before


@pytest.mark.asyncio
@pytest.mark.parametrize("was_in_memory", [False, True])
async def test_export_has_values_that_move_to_a_later_file_and_are_deleted(
    was_in_memory: bool,
) -> None:
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL, min_snapshot_bytes=3_000).start()
    if was_in_memory:
        node.disk.faults.append(Fault("write", errno.ENOSPC, name=".val", times=100))
    await fill(node)
    survivors, before = IDS[::5], files_of(node)
    async with aclosing(node.backend.export()) as export:  # type: ignore[type-var]
        await anext(export)
        node.disk.faults.clear()
        await delete(node, [id_ for id_ in IDS if id_ not in survivors])
        await settle(node, 5)  # writes the survivors, from memory or from their sparse files
        assert files_of(node) != before
        await delete(node, survivors)
        await snapshot(node)
        assert files_of(node) == before
        records = [record async for batch in export for record in batch]
    exported = [record[2][4] for record in records if record[0] in references.TASK_KINDS]
    assert sorted(exported) == sorted(map(value_of, IDS))
    await node.backend.stop()


@pytest.mark.asyncio
async def test_query_keeps_files_that_are_written_while_it_collects_rows(node: RaftNode) -> None:
    async def slow_listing() -> list[TaskRow]:
        await node.do(put("late", value=value_of("late")))
        await settle(node)
        row = running(node).applier.machine.tasks["late"].row()
        await delete(node, ["late"])
        await snapshot(node)
        return [row]

    query = Tasks("/q", "", (), 100, omit_values=False)
    (row,) = await running(node).values.query(query, slow_listing())
    assert row.data == value_of("late")


def test_inventory_keeps_files_while_a_newer_received_snapshot_may_name_them() -> None:
    inventory = ValueInventory()
    inventory.add(1, 100)
    inventory.note_durable(50)
    inventory.end_snapshot(inventory.begin_snapshot(49))
    assert inventory.deletable() == []
    inventory.end_snapshot(inventory.begin_snapshot(50))
    assert inventory.deletable() == [1]


# --- restarts --------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_power_cut_at_each_file_operation_loses_no_value() -> None:
    """Cut the power while files are written, emptied and deleted."""
    survivors = IDS[::5]
    for calls in range(1, 200):
        disk = VirtualDisk(calls)
        node = await RaftNode(disk, spill=SPILL_ALL, min_snapshot_bytes=3_000).start()
        await node.do(*[put(id_, value=value_of(id_)) for id_ in IDS])
        disk.cut_at = disk.calls + calls
        node.submit(*[drop(id_, 0) for id_ in IDS if id_ not in survivors])
        for _ in range(6):
            if disk.calls < disk.cut_at:
                running(node)._run_periodic_checks()
                await settle_turns()
                await settle_turns()
        was_cut = disk.calls >= disk.cut_at
        node = await node.after_power_cut(Loss.PAGES if calls % 2 else Loss.EVERYTHING)
        values = await values_of(node)
        assert values in [{id_: value_of(id_) for id_ in ids} for ids in (survivors, IDS)]
        await node.backend.stop()
        if not was_cut:
            assert calls > 40
            return
    raise AssertionError("the work never ends")


@pytest.mark.asyncio
async def test_start_refuses_directory_without_a_named_file(node: RaftNode) -> None:
    await snapshot(node)
    await node.backend.stop()
    node.disk.remove(files_of(node)[1])
    with pytest.raises(StartError, match=r"0000000002\.val.* the file is gone"):
        await node.next_incarnation().start()


@pytest.mark.asyncio
async def test_start_takes_empty_file_for_damaged_values_whose_tasks_can_be_deleted(
    node: RaftNode,
) -> None:
    await snapshot(node)
    await node.backend.stop()
    node.disk.replace(files_of(node)[1], b"")
    node = await node.next_incarnation().start()
    await node.backend.verify(0)
    assert sorted(node.backend.status().damaged_tasks) == IDS[5:10]
    await delete(node, IDS[5:10])
    assert await values_of(node) == {id_: value_of(id_) for id_ in IDS[:5] + IDS[10:]}
    await node.backend.stop()


@pytest.mark.asyncio
async def test_write_new_cluster_copies_value_files(node: RaftNode) -> None:
    await snapshot(node)
    await node.backend.stop()
    other = VirtualDisk()
    write_new_cluster(other, DIRECTORY, read_survivor(node.disk, DIRECTORY), Random(1))
    other.cut_power(Loss.EVERYTHING)
    new = await RaftNode(other).start()
    assert new.backend.load().stored_bytes == 20 * VALUE_BYTES
    assert await values_of(new) == {id_: value_of(id_) for id_ in IDS}
    await new.backend.stop()


@pytest.mark.asyncio
@pytest.mark.parametrize("content", [b"", b"\n"], ids=["cleared", "placeholder"])
async def test_read_survivor_refuses_a_node_that_lacks_values(
    node: RaftNode, content: bytes
) -> None:
    await snapshot(node)
    await node.backend.stop()
    node.disk.replace(files_of(node)[1], content)
    with pytest.raises(StartError, match=f"lacks the data of 5 of its 20 tasks, such as {IDS[5]};"):
        read_survivor(node.disk, DIRECTORY)


@pytest.mark.asyncio
async def test_read_survivor_ignores_damaged_values_of_deleted_tasks(node: RaftNode) -> None:
    await snapshot(node)
    await delete(node, IDS[5:6])
    await node.backend.stop()
    path = files_of(node)[1]
    node.disk.flip(path, 8 * node.disk.content(path).index(value_of(IDS[5])))
    assert len(read_survivor(node.disk, DIRECTORY).state.machine.tasks) == 19


# --- reading ---------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_read_loads_no_value_that_a_limit_excludes(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loading, "MAX_LISTING_BYTES", 19 * VALUE_BYTES)
    reads = node.disk.seen["read"]
    with pytest.raises(BackendError, match="max_listing_bytes"):
        await values_of(node)
    query = Tasks("/q", "", (), 100, omit_values=False, max_value_bytes=VALUE_BYTES - 1)
    rows = (await node.backend.read(query)).value
    assert ({type(row.value) for row in rows}, node.disk.seen["read"]) == ({Stored}, reads)


@pytest.mark.asyncio
async def test_stop_calls_sink_that_waits_for_values(node: RaftNode) -> None:
    claimed = node.submit(take(limit=3))
    await node.until(lambda: bool(running(node).values._late_sinks))
    await node.backend.stop()
    ((_, (outcome,)),) = claimed.calls
    assert [row.data for row in outcome.tasks] == list(map(value_of, IDS[:3]))
    assert node.disk.opened == []


@pytest.mark.asyncio
async def test_waiter_that_leaves_during_the_read_releases_its_task() -> None:
    node = RaftNode(VirtualDisk(), spill=SPILL_ALL)
    service = Service(node.backend, Limits(), id_source("x"))
    await service.start()
    await fill(node)
    waiting = asyncio.ensure_future(service.wait_claim(take(), 60_000))
    await node.until(lambda: bool(running(node).values._late_sinks))
    waiting.cancel()
    task = running(node).applier.machine.tasks["t0"]
    await node.until(lambda: task.version == 2)
    assert task.state() == "ready"
    await service.stop()


@pytest.mark.asyncio
async def test_load_values_reads_rows_of_deleted_tasks(node: RaftNode) -> None:
    rows = [running(node).applier.machine.tasks[id_].row() for id_ in IDS[:2]]
    node.damage_value("t1")
    loaded = node.backend.load_values(rows)
    await delete(node, IDS)
    assert await loaded == [rows[0]._replace(value=value_of("t0")), None]


@pytest.mark.asyncio
async def test_load_values_works_while_the_start_replays_the_log(node: RaftNode) -> None:
    await snapshot(node)
    row = running(node).applier.machine.tasks["t0"].row()
    await delete(node, ["t0"])
    await node.backend.stop()
    node, loads = node.next_incarnation(), []
    listener = Mock(applied=lambda *_: loads.append(node.backend.load_values([row])))
    node.backend.on_events(listener)
    await node.start()
    assert await loads[0] == [row._replace(value=value_of("t0"))]
    await node.backend.stop()


# --- damage ----------------------------------------------------------------------------------------


@pytest.mark.asyncio
async def test_claim_omits_damaged_value_and_node_reports_it(node: RaftNode) -> None:
    node.damage_value("t1")
    ((_, (outcome,)),) = (await node.do(take(limit=3))).calls
    assert [(row.id, row.data) for row in outcome.tasks] == [
        (id_, value_of(id_)) for id_ in ("t0", "t2")
    ]
    assert (node.backend.status().damaged_tasks, node.fatal) == (("t1",), [])
    with pytest.raises(BackendError, match="the value of task t1 is damaged"):
        await values_of(node)
    with pytest.raises(BackendError, match="the value of task t1 is damaged"):
        await node.digest()
    await node.do(drop("t1")._replace(claimant=take().claimant))
    await settle(node)
    assert node.backend.status().damaged_tasks == ()


@pytest.mark.asyncio
async def test_node_that_cannot_open_value_files_leases_nothing_until_it_can(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.0)
    monkeypatch.setattr(reader, "DESCRIPTOR_TRIES", 1)
    monkeypatch.setattr(reader, "DESCRIPTOR_RETRY_S", 0.0)
    node.disk.faults.append(Fault("open", errno.EMFILE, name=".val"))
    with pytest.raises(BackendError, match="cannot be read by this node now"):
        await values_of(node)
    await until(lambda: not node.backend.status().ready)
    status = node.backend.status()
    assert status.outage.startswith("values cannot be read")
    assert status.failures == (status.outage,)
    assert (await node.do(take())).outcomes[0].code == "unavailable"
    await settle(node)
    await until(lambda: node.backend.status().ready)
    assert [row.claims for row in (await node.do(take())).outcomes[0].tasks] == [1]


@pytest.mark.asyncio
@pytest.mark.parametrize("verb", ["read", "claim"])
@pytest.mark.parametrize(
    ("large_bytes", "most"),
    [(VALUE_BYTES - 1, loading.MAX_LARGE_READS), (VALUE_BYTES, loading.MAX_SMALL_READS)],
)
async def test_loader_bounds_concurrent_reads(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch, verb: str, large_bytes: int, most: int
) -> None:
    claim = take()._replace(header=header("k", b"m"))  # each replay has the value too
    await node.do(claim)
    read, begun, may_end = reader.ValueReader.read, [], asyncio.Event()

    async def held(*arguments: Any) -> Any:
        begun.append(arguments)
        await may_end.wait()
        return await read(*arguments)

    monkeypatch.setattr(reader.ValueReader, "read", held)
    monkeypatch.setattr(loading, "QUICK_BYTES", 0)
    monkeypatch.setattr(loading, "LARGE_BYTES", large_bytes)
    query = Tasks("", "", ("t0",), 1, omit_values=False)
    requests = asyncio.gather(*[
        node.backend.read(query) if verb == "read" else submitted(node.backend.submit, [claim])
        for _ in range(most + 3)
    ])  # fmt: skip
    await node.until(lambda: len(begun) >= most)
    await settle_turns()
    monkeypatch.setattr(loading, "MAX_WAIT_S", 0)
    assert len(begun) == most
    with pytest.raises(BackendError, match="cannot be read by this node now"):
        await node.backend.read(query)
    may_end.set()
    await requests
    assert len(begun) == most + 3


@pytest.mark.asyncio
async def test_status_reports_snapshots_that_keep_failing(
    node: RaftNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.0)
    monkeypatch.setattr(compaction, "RETRY_S", 0.0)
    node.disk.faults.append(Fault("write", errno.ENOSPC, name=".snap", times=99))
    await snapshot(node)
    assert "no space for a snapshot" in Service(node.backend).cluster().warnings[0]
    node.disk.faults.clear()
    await snapshot(node)
    assert node.backend.status().failures == ()


@pytest.mark.asyncio
async def test_waiter_gets_next_task_after_a_damaged_one() -> None:
    node = RaftNode(VirtualDisk(), spill=SPILL_ALL)
    service = Service(node.backend, Limits(), id_source("x"))
    await service.start()
    await fill(node)
    node.damage_value("t0")
    _, outcome = await service.wait_claim(take(), 60_000)
    assert [row.id for row in outcome.tasks] == ["t1"]  # type: ignore[union-attr]
    assert "the values of 1 task(s) are damaged: t0" in service.cluster().warnings[0]
    await service.stop()


@pytest.mark.asyncio
async def test_verify_finds_all_damaged_values(node: RaftNode) -> None:
    assert (await node.backend.verify(0)).members[0].state == SAME
    for id_ in ("t3", "t17"):
        node.damage_value(id_)
    assert (await node.backend.verify(0)).members[0].state == DAMAGED
    assert sorted(node.backend.status().damaged_tasks) == ["t17", "t3"]


@pytest.mark.asyncio
async def test_export_may_be_retried_if_the_damaged_task_is_gone(node: RaftNode) -> None:
    node.damage_value("t1")
    export = node.backend.export()
    await anext(export)
    await delete(node, ["t1"])
    with pytest.raises(BackendError, match="t1 cannot be read") as raised:
        _ = [batch async for batch in export]
    assert raised.value.code == "unavailable"
    assert await node.digest()
