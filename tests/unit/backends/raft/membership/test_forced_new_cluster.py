"""Two of three nodes are permanently lost: the survivor becomes a single-node cluster with all its data."""

from random import Random

import pytest
import pytest_asyncio
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.member_changes import BanMember
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor, write_new_cluster
from raftq_cluster.backends.raft.membership.plans import JoinCluster
from raftq_cluster.backends.raft.storage.data_dir import DataDir, NodeIdentity
from raftq_cluster.config import StartError

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


@pytest_asyncio.fixture
async def one():
    cluster = RaftCluster()
    await cluster.start("n1")
    yield cluster
    await cluster.close()


async def lose_all_but(cluster, node_id):
    for id_ in list(cluster.backends):
        await cluster.end(id_)
    return read_survivor(cluster.disks[node_id], DIRECTORY)


async def start_new_cluster(cluster, survivor):
    node_id = survivor.identity.node_id
    cluster.disks[node_id] = disk = VirtualDisk()
    made = write_new_cluster(disk, DIRECTORY, survivor, Random(1))
    cluster.plans[node_id] = JoinCluster(())
    await cluster.start(node_id)
    return made


def tasks_of(cluster, node_id):
    return set(cluster.running(node_id).applier.machine.tasks)


async def test_forced_cluster_keeps_tasks_and_accepts_writes_and_members(three):
    for number in range(6):  # the last one is acknowledged by n3, which has all before it then
        await three.do(f"n{number % 3 + 1}", put(f"task {number}"))
    survivor = await lose_all_but(three, "n3")
    await start_new_cluster(three, survivor)
    assert tasks_of(three, "n3") == {f"task {number}" for number in range(6)}
    await three.join("n4", through="n3")
    await three.do("n4", put("new"))
    assert len(await three.digests()) == 1
    await three.end("n3")
    await three.start("n3")
    assert len(tasks_of(three, "n3")) == 7


async def test_forced_cluster_replicates_indexes_and_terms_beyond_32_bits(one):
    survivor = await lose_all_but(one, "n1")
    survivor.state.machine.index = survivor.state.index = 2**32 - 2
    await start_new_cluster(one, survivor._replace(term=2**32 - 1))
    await one.join("n2", through="n1")
    await one.do("n2", put("new"))
    assert len(await one.digests()) == 1
    assert one.backends["n2"].status().index > 2**32


async def test_forced_cluster_keeps_bans(one):
    await one.backends["n1"].change_members(BanMember("n9", undo=False))
    survivor = await lose_all_but(one, "n1")
    assert survivor.others == ()
    await start_new_cluster(one, survivor)
    assert one.backends["n1"].status().banned == ("n9",)


async def test_forced_cluster_tells_wiped_node_to_join(three):
    survivor = await lose_all_but(three, "n3")
    await start_new_cluster(three, survivor)
    three.disks["n1"] = VirtualDisk()
    with pytest.raises(StartError, match="has formed without node n1; start it with --join"):
        await three.start("n1")
    three.backends.pop("n1")


async def test_write_new_cluster_does_not_overwrite_data_dir(one):
    survivor = await lose_all_but(one, "n1")
    with pytest.raises(StartError, match="is the data directory of a node already"):
        write_new_cluster(one.disks["n1"], DIRECTORY, survivor, Random(1))


async def test_node_rejects_unfinished_forced_cluster_directory(one):
    survivor = await lose_all_but(one, "n1")
    one.disks["n1"] = VirtualDisk(capacity_bytes=20_000)
    with pytest.raises(StartError):
        write_new_cluster(one.disks["n1"], DIRECTORY, survivor, Random(1))
    with pytest.raises(StartError, match="no data directory"):
        await one.start("n1")
    one.backends.pop("n1")


async def test_read_survivor_rejects_non_data_directory():
    with pytest.raises(StartError, match="is not the data directory of a node"):
        read_survivor(VirtualDisk(), DIRECTORY)


async def test_read_survivor_rejects_node_that_was_never_member():
    disk = VirtualDisk()
    data_dir = DataDir.open(disk, DIRECTORY)
    data_dir.save_identity(NodeIdentity(cluster_id="", node_id="n1"))
    data_dir.close()
    with pytest.raises(StartError, match="was never a member of a cluster"):
        read_survivor(disk, DIRECTORY)
