"""Recovery from the data directory at startup."""

from pathlib import Path

import pytest
from tests.support.virtual.disk import Loss, VirtualDisk
from tests.support.virtual.raft_node import DIRECTORY, RaftNode
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.raft.log_entries import (
    CONFIG,
    Member,
    encode_members,
    encode_snapshot_meta,
)
from raftq_cluster.backends.raft.membership.plans import JoinCluster
from raftq_cluster.backends.raft.node import node as node_module
from raftq_cluster.backends.raft.snapshots.recovery import recover
from raftq_cluster.backends.raft.storage.data_dir import DataDir
from raftq_cluster.backends.raft.storage.store import Store
from raftq_cluster.codec.snapshots import encode_chunk
from raftq_cluster.config import StartError
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.snapshots.snapshot import HEAD, VERSION

ME = (Member("n1", "", True),)
BOTH = (*ME, Member("n2", "h:1", True))


@pytest.fixture
def store():
    disk = VirtualDisk()
    disk.make_directory(Path("/store"))
    return Store.open(disk, Path("/store"), b"n1", segment_bytes=4_096)


def write_snapshot(store, index, chunks, config=None):
    writer = store.snapshots.begin(
        index, 1, encode_snapshot_meta(ME, 1) if config is None else config
    )
    for chunk in chunks:
        writer.write(chunk)
    writer.finish()


def test_recover_initializes_new_directory_as_single_node_cluster(store):
    recovered = recover(store, ME)
    assert (recovered.applier.index, recovered.applier.machine.index) == (0, 0)
    assert recovered.applier.members == recovered.members == ME
    assert store.snapshots.latest().info.index == 0


def test_recover_uses_member_list_as_soon_as_it_is_logged(store):
    recover(store, ME)
    store.wal.append(1, bytes((CONFIG,)) + encode_members(BOTH))
    store.wal.append(1, b"\x01")
    recovered = recover(store, ME)
    assert (recovered.members, recovered.applier.members) == (BOTH, ME)


@pytest.mark.parametrize("version", [VERSION - 1, VERSION + 1])
def test_recover_reports_other_snapshot_version_not_as_corruption(store, version):
    write_snapshot(store, 7, [encode_chunk([(HEAD, version)])])
    what = f"up to entry 7 cannot be read: another version of raftq has written it: .* {version},"
    with pytest.raises(StartError, match=what):
        recover(store, ME)


@pytest.mark.parametrize(
    ("chunks", "config"),
    [
        ([b"\xc1"], None),
        ([encode_chunk([(99,)])], None),
        ([encode_chunk(records[:-1]) for records in Machine().snapshot()], None),
        ([encode_chunk(records) for records in Machine().snapshot()], b"?"),
    ],
)
def test_recover_rejects_intact_but_invalid_snapshot(store, chunks, config):
    write_snapshot(store, 7, chunks, config)
    with pytest.raises(
        StartError, match="the state up to entry 7, or the log after it, is not valid"
    ):
        recover(store, ME)


@pytest.mark.asyncio
async def test_member_starts_not_ready_when_peers_are_silent(monkeypatch):
    monkeypatch.setattr(node_module, "LEADER_WAIT_S", 0.01)
    node = await RaftNode(VirtualDisk()).start()
    await node.backend.stop()
    identity = DataDir.open(node.disk, DIRECTORY).identity
    node.disk.kill()
    store = Store.open(node.disk, DIRECTORY, identity.seed)
    store.wal.append(9, bytes((CONFIG,)) + encode_members(BOTH))
    store.close()
    after = await RaftNode(node.disk, plan=JoinCluster(())).start()
    assert not after.backend.status().ready
    assert after.backend.status().leader == ""
    await after.die()


@pytest.mark.asyncio
async def test_start_fails_with_message_without_space_for_entry():
    node = await RaftNode(VirtualDisk(), segment_bytes=4_096).start()
    node.disk.capacity_bytes = node.disk.used_bytes()
    told = await node.do(put("a"))
    while told.outcomes[0].__class__.__name__ != "Refused":
        told = await node.do(put(f"t{node.backend.load().tasks}"))
    node.disk.kill()
    await node.die()
    for _ in range(100):  # each start writes a no-op, until there is no space for one
        node = node.next_incarnation()
        try:
            await node.start()
        except StartError as error:
            assert "No space left on device" in str(error)  # noqa: PT017
            break
        node.disk.kill()
        await node.die()
    else:
        raise AssertionError("the disk never fills up")
    node = node.next_incarnation()
    node.disk.capacity_bytes = None
    assert await (await node.start()).digest()
    await node.backend.stop()


@pytest.mark.asyncio
async def test_first_start_logs_that_data_dir_is_new(caplog):
    sentence = f"the data directory {DIRECTORY} is new: it holds no tasks"
    with caplog.at_level("INFO"):
        node = RaftNode(VirtualDisk())
        await node.start()
        assert sentence in caplog.text
        caplog.clear()
        node = await node.after_power_cut(Loss.EVERYTHING)
    assert sentence not in caplog.text
    await node.die()
