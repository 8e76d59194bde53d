"""The chunks of journals in value files: power cuts, sparse files, damage, and transfers between nodes."""

from collections.abc import AsyncIterator
from contextlib import closing
from random import Random
from typing import Any

import pytest
import pytest_asyncio
from tests.support.state_machine.task_logs import append
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY, SPILL_ALL, RaftNode
from tests.support.virtual.raft_operations import put, take
from tests.support.virtual.snapshot_pair import Follower
from tests.support.waiting import until
from tests.unit.backends.raft.snapshots.purging import purged
from tests.unit.backends.raft.values.disk_node import running, settle, snapshot

from raftq_cluster.backends.api import Backend, BackendError
from raftq_cluster.backends.raft.salvage import salvage
from raftq_cluster.backends.raft.snapshots.outgoing import OutgoingSnapshot
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.backends.values import references
from raftq_cluster.core import operations as op
from raftq_cluster.core.log_records import ENTRY_BYTES, JOURNAL, records_of
from raftq_cluster.core.queries import Logs
from raftq_cluster.core.snapshots.snapshot import CHUNK

pytestmark = pytest.mark.asyncio

WORKER = take().claimant
ENTRIES = [Random(number).randbytes(2_100) for number in range(21)]  # ten chunks, and a tail
CHUNK_BYTES = 2 * (ENTRY_BYTES + 2_100)
START = [put("t"), take(), append("t", ENTRIES, claimant=WORKER)]


def trim(position: int) -> op.Modify:
    return op.Modify(None, WORKER, more=op.More(trims=[op.Trim("t", JOURNAL, position)]))


def value_files(disk: VirtualDisk) -> list[bytes]:
    return [disk.content(path) for path in disk.paths() if path.suffix == ".val"]


async def journal_of(backend: Backend, position: int = 0, **fields: Any) -> list[bytes]:
    result = await backend.read(Logs("t", position, **fields))
    return [record.value for record in records_of(result.value.journal)]


@pytest_asyncio.fixture
async def node() -> AsyncIterator[RaftNode]:
    """A node with a snapshot that names the ten chunks of t, which are in one file."""
    node = await RaftNode(VirtualDisk(), spill=SPILL_ALL, min_snapshot_bytes=3_000).start()
    await node.do(*START)
    await settle(node)
    await snapshot(node)
    yield node
    await node.die()


async def test_spiller_writes_chunks_but_not_the_tail(node: RaftNode) -> None:
    assert node.backend.load().stored_bytes == 10 * CHUNK_BYTES
    assert await journal_of(node.backend) == ENTRIES


async def test_read_loads_only_the_chunks_of_its_page(node: RaftNode) -> None:
    node.damage_value("t journal 0")
    node.damage_value("t journal 6")
    assert await journal_of(node.backend, 3, max_bytes=2 * CHUNK_BYTES) == ENTRIES[3:6]


async def test_read_fails_for_a_damaged_chunk_and_node_reports_its_task(node: RaftNode) -> None:
    node.damage_value("t journal 2")
    node.damage_value("t journal 18")
    with pytest.raises(BackendError, match="the journal of task t is damaged") as raised:
        await journal_of(node.backend)
    assert (raised.value.code, node.backend.status().damaged_tasks) == ("value_damaged", ("t",))
    with pytest.raises(BackendError, match="the journal of task t is damaged"):
        await node.digest()


async def test_salvage_omits_a_task_with_a_damaged_chunk(node: RaftNode) -> None:
    node.damage_value("t journal 2")
    await node.backend.stop()
    salvaged = salvage(node.disk, DIRECTORY, None)
    with closing(salvaged.values):
        assert [row.id for row in salvaged.delete_damaged_tasks()] == ["t"]


async def test_export_has_the_bytes_of_chunks(node: RaftNode) -> None:
    records = [record async for batch in node.backend.export() for record in batch]
    chunks = [record[-1] for record in records if record[0] == CHUNK]
    assert [chunk[-2_100:] for chunk in chunks] == ENTRIES[1::2]


async def test_idle_node_empties_the_file_of_a_trimmed_journal(node: RaftNode) -> None:
    await node.do(trim(19))
    await settle(node, 5)
    assert CHUNK_BYTES < sum(map(len, value_files(node.disk))) < 2 * CHUNK_BYTES
    assert await journal_of(node.backend) == ENTRIES[19:]


async def test_purge_removes_trimmed_chunks_from_all_files(node: RaftNode) -> None:
    await node.do(trim(2))
    await purged(node)
    assert not any(ENTRIES[0] in node.disk.content(path) for path in node.disk.paths())
    assert await journal_of(node.backend) == ENTRIES[2:]


async def test_power_cut_during_appends_leaves_a_prefix_with_all_acknowledged_ones() -> None:
    for calls in range(1, 500, 3):
        disk = VirtualDisk(calls)
        node = await RaftNode(disk, spill=SPILL_ALL, min_snapshot_bytes=3_000).start()
        await node.do(*START[:2])
        disk.cut_at, acknowledged = disk.calls + calls, 0
        for position, entry in enumerate(ENTRIES[:5]):
            sink = node.submit(append("t", [entry], position, claimant=WORKER))
            running(node)._run_periodic_checks()
            await node.until(lambda s=sink, d=disk: bool(s.calls) or d.calls >= d.cut_at)
            if disk.calls >= disk.cut_at:
                break
            acknowledged += 1
        node = await node.after_power_cut(Loss.PAGES if calls % 2 else Loss.EVERYTHING)
        assert await journal_of(node.backend) in (
            ENTRIES[:acknowledged],
            ENTRIES[: acknowledged + 1],
        )
        await node.backend.stop()
        if acknowledged == 5:
            assert calls > 20
            return
    raise AssertionError("the work never ends")


async def test_follower_stores_the_chunks_of_a_snapshot_in_its_own_files(node: RaftNode) -> None:
    file = running(node)._files.store.snapshots.latest()
    with closing(OutgoingSnapshot(file, running(node)._snapshot_sources(), lambda: None)) as sent:
        await node.until(lambda: len(sent.read_at(0, sent.size)) == sent.size)
        disk, info = VirtualDisk(), sent.info
        raw = sent.read_at(0, sent.size)
        await Follower(disk).take_all(raw, index=info.index, snapshot_term=info.term)
    disk.cut_power(Loss.EVERYTHING)
    follower = Follower(disk)
    page = follower.applier.machine.query(Logs("t", 0), 0).journal
    assert len(references.in_result(page)) == 10
    read: Any = follower.store.values.read
    loaded = references.replace_in_result(page, lambda stored: read([stored])[0])
    assert [record.value for record in records_of(loaded)] == ENTRIES


async def test_damaged_chunk_is_repaired_from_a_peer() -> None:
    cluster = RaftCluster(spill=SPILL_ALL)
    await cluster.form(2)
    try:
        backend, disk = cluster.backends["n1"], cluster.disks["n1"]
        await until(lambda: backend.status().ready)
        await submitted(backend.submit, START)
        await until(lambda: backend.load().stored_bytes == 10 * CHUNK_BYTES)
        (path,), intact = [one for one in disk.paths() if one.suffix == ".val"], value_files(disk)
        disk.flip(path, 8 * 10_000)
        assert await journal_of(backend) == ENTRIES
        assert (backend.status().repaired_values, value_files(disk)) == (1, intact)
    finally:
        await cluster.close()
