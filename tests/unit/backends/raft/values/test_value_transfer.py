"""Snapshots whose values are on disk, from a leader's files to a follower's."""

import asyncio
import weakref
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock
from zlib import crc32

import pytest
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import SPILL_ALL, RaftNode
from tests.support.virtual.raft_operations import drop, put
from tests.support.virtual.snapshot_pair import MEMBERS, SEGMENT_BYTES, Follower, machine_with
from tests.support.waiting import until

from raftq_cluster.backends.raft.log_entries import encode_snapshot_meta
from raftq_cluster.backends.raft.snapshots import outgoing
from raftq_cluster.backends.raft.snapshots.outgoing import OutgoingSnapshot
from raftq_cluster.backends.raft.snapshots.receiver import PAUSE_S
from raftq_cluster.backends.raft.snapshots.sender import RESEND_S, SnapshotSender
from raftq_cluster.backends.raft.storage.snapshots import SnapshotStore
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.codec.snapshots import encode_local_chunk
from raftq_cluster.core.queries import Tasks
from raftq_cluster.core.rules import FIRST
from raftq_cluster.core.snapshots.snapshot import DOC, DOC_SET
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.process_memory import gc_paused

pytestmark = pytest.mark.asyncio

VALUES = {f"t{number}": Random(number).randbytes(100 * number) for number in range(20)}


class Leader:
    """A node whose snapshot names all of ``VALUES``, and a transfer of that snapshot."""

    async def start(self) -> "Leader":
        self.node = await RaftNode(VirtualDisk(), spill=SPILL_ALL).start()
        self.running: Any = self.node.backend._node
        await self.node.do(*[put(id_, value=value) for id_, value in VALUES.items()])
        await self.node.until(lambda: self.running._spiller._task is None)
        await self.take_snapshot()
        return self

    async def take_snapshot(self) -> None:
        self.running._compactor.request_snapshot()
        await self.compact()
        file = self.running._files.store.snapshots.latest()
        self.transfer = OutgoingSnapshot(file, self.running._snapshot_sources(), lambda: None)

    async def compact(self) -> None:
        for _ in range(2):
            self.running._run_periodic_checks()
            await self.node.until(lambda: self.running._compactor._task is None)

    async def read(self, start: int, stop: int) -> bytes:
        data = b""
        while start + len(data) < stop:
            data += self.transfer.read_at(start + len(data), min(700, stop - start - len(data)))
            await asyncio.sleep(0)
        return data

    async def give_to(self, follower: Follower, raw: bytes) -> None:
        info = self.transfer.info
        await follower.take_all(raw, index=info.index, snapshot_term=info.term)


def values_on_disk(follower: Follower) -> dict[str, object]:
    tasks = follower.applier.machine.tasks
    stored = [task.value for task in tasks.values() if isinstance(task.value, Stored)]
    return dict(zip(tasks, follower.store.values.read(stored), strict=True))


def value_files(disk: VirtualDisk) -> list[Path]:
    return [path for path in disk.paths() if path.suffix == ".val"]


async def test_follower_stores_values_in_its_own_files() -> None:
    leader, disk = await Leader().start(), VirtualDisk()
    await leader.node.do(*[drop(id_, 0) for id_ in VALUES])
    leader.running._compactor.request_snapshot()
    await leader.compact()  # the transfer must keep the files
    await leader.give_to(Follower(disk), await leader.read(0, leader.transfer.size))
    disk.cut_power(Loss.EVERYTHING)
    assert values_on_disk(Follower(disk)) == VALUES
    leader.transfer.close()
    await leader.compact()
    assert value_files(leader.node.disk) == []
    await leader.node.backend.stop()


async def test_follower_gives_up_its_files_if_a_snapshot_takes_more_space_than_its_size(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each value has a header, and each file takes whole blocks."""
    monkeypatch.setattr("raftq_cluster.backends.raft.storage.value_files.MAX_FILE_BYTES", 500)
    leader, follower = await Leader().start(), Follower(VirtualDisk())
    await leader.give_to(follower, await leader.read(0, leader.transfer.size))
    leader.transfer.close()
    await leader.node.do(drop("t0", 0))
    await leader.take_snapshot()
    raw = await leader.read(0, leader.transfer.size)
    disk = follower.disk
    disk.capacity_bytes = disk.used_bytes() + SEGMENT_BYTES + len(raw)
    for _ in range(3):
        disk.room_bytes = disk.capacity_bytes - disk.used_bytes()
        await leader.give_to(follower, raw)
        follower.seconds += PAUSE_S
    assert follower.applier.index == leader.transfer.info.index
    assert values_on_disk(follower) == {id_: VALUES[id_] for id_ in VALUES if id_ != "t0"}
    leader.transfer.close()
    await leader.node.backend.stop()


async def test_outgoing_snapshot_continues_at_any_offset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outgoing, "MARGIN_BYTES", 1_000)
    leader, random = await Leader().start(), Random(1)
    whole = await leader.read(0, leader.transfer.size)
    for _ in range(30):
        start = random.randrange(len(whole))
        stop = min(len(whole), start + random.randrange(3_000))
        assert await leader.read(start, stop) == whole[start:stop]
    leader.transfer.close()
    await leader.node.backend.stop()
    assert leader.node.disk.opened == []


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_unreadable_value_ends_transfer_at_once_only_if_its_task_is_gone(
    is_deleted: bool,
) -> None:
    """No peer can repair the value of a deleted task, so waiting for the stall's timeout would not help."""
    leader = await Leader().start()
    leader.transfer.close()
    (path,) = value_files(leader.node.disk)
    leader.node.disk.flip(path, 8 * (len(leader.node.disk.content(path)) - 1))
    await leader.node.do(drop("t19" if is_deleted else "t1", 0))
    now_s, send = 0.0, mock.Mock(return_value=True)
    sender = SnapshotSender(
        leader.running._files.store.snapshots,
        send,
        lambda: now_s,
        base_index=lambda: 0,
        on_delivered=lambda _peer, _index: None,
        sources=leader.running._snapshot_sources,
    )
    for _ in range(2):
        sender.begin_or_continue("n2", 1)
        await leader.node.until(lambda: not leader.running.value_reader._tasks)
        leader.running._compactor.request_snapshot()
        await leader.compact()
        now_s += RESEND_S
    _, chunk = send.call_args.args
    assert (chunk.snapshot_index > leader.transfer.info.index) == is_deleted
    sender.forget("n2")
    await leader.node.backend.stop()


async def test_transfer_that_has_ended_is_freed_without_the_garbage_collector() -> None:
    """Its buffer has megabytes, and a node with a large state runs no full collection."""
    leader, chunks = await Leader().start(), list[object]()

    def send(_peer: str, chunk: object) -> bool:
        chunks.append(chunk)
        return True

    sender = SnapshotSender(
        leader.running._files.store.snapshots,
        send,
        lambda: 0.0,
        base_index=lambda: 0,
        on_delivered=lambda _peer, _index: None,
        sources=leader.running._snapshot_sources,
    )
    with gc_paused():
        sender.begin_or_continue("n2", 1)
        transfer: Any = weakref.ref(sender._streams["n2"].reader)
        await leader.node.until(lambda: transfer()._task is None)
        assert chunks
        sender.forget("n2")
        assert transfer() is None
    leader.transfer.close()
    await leader.node.backend.stop()


@pytest.mark.parametrize(("place", "why"), [(-2_000, "value of task"), (-1, "trailer")])
async def test_receiver_rejects_damaged_transfer_and_keeps_no_file(
    place: int, why: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.backends.raft.storage.value_files.MAX_FILE_BYTES", 2_000)
    leader, follower = await Leader().start(), Follower(VirtualDisk())
    raw = bytearray(await leader.read(0, leader.transfer.size))
    raw[place] ^= 1
    await leader.give_to(follower, bytes(raw))
    assert why in caplog.text
    assert (follower.ids(), value_files(follower.disk), follower.failures) == ([], [], [])
    leader.transfer.close()
    await leader.node.backend.stop()


async def test_receiver_rejects_reference_outside_a_task(caplog: pytest.LogCaptureFixture) -> None:
    disk = VirtualDisk()
    disk.make_directory(Path("/x"))
    writer = SnapshotStore(disk, Path("/x")).begin(50, 3, encode_snapshot_meta(MEMBERS, FIRST))
    head, *rest = next(machine_with(50, []).snapshot())
    doc = (DOC, "d", "", Stored.at(1, 0, crc32(b""), 0), 0, 0, 0)
    writer.write(encode_local_chunk([head, (DOC_SET, "/n", "k", 0, "", 0, 0), doc, *rest]))
    writer.finish()
    follower = Follower(VirtualDisk())
    await follower.take_all(disk.content(disk.paths()[0]))
    assert "Expected `bytes`" in caplog.text
    assert follower.applier.index == 0


async def test_damaged_values_are_repaired_from_a_peer() -> None:
    cluster = RaftCluster(spill=SPILL_ALL)
    await cluster.form(2)
    try:
        backend, disk = cluster.backends["n1"], cluster.disks["n1"]
        await until(lambda: backend.status().ready)
        await submitted(backend.submit, [put(id_, value=value) for id_, value in VALUES.items()])
        await until(lambda: backend.load().stored_bytes == sum(map(len, VALUES.values())))
        (path,) = value_files(disk)
        intact = disk.content(path)
        disk.flip(path, 8 * 1_000)
        disk.flip(path, 8 * (len(intact) - 1))
        rows = (await backend.read(Tasks("/q", "", (), 100, omit_values=False))).value
        assert {row.id: row.data for row in rows} == VALUES
        status = backend.status()
        assert (status.repaired_values, status.damaged_tasks) == (2, ())
        assert disk.content(path) == intact
    finally:
        await cluster.close()
