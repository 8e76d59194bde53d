"""A rolling upgrade keeps the old log format until an operator raises it, and then rejects old nodes."""

import pytest
import pytest_asyncio
from tests.support.state_machine.later_version import LATER, LATER_FORMATS, is_later
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.member_changes import RaiseFormat
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.rules import NEWEST

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
NODES = ("n1", "n2", "n3")


@pytest_asyncio.fixture
async def three():
    cluster = RaftCluster(snapshot_bytes=20_000, entries_kept=5)
    await cluster.form(3)
    yield cluster
    await cluster.close()


def formats(cluster):
    return {backend.status().log_format for backend in cluster.backends.values()}


def wrote_later(cluster):
    disks = [(disk, path) for disk in cluster.disks.values() for path in disk.paths()]
    return any(is_later(disk.content(path)) for disk, path in disks)


async def upgrade(cluster, *ids):
    for node_id in ids:
        await cluster.stop(node_id)
        cluster.formats[node_id] = LATER_FORMATS
        await cluster.start(node_id)
        outcomes = await cluster.do(node_id, put(f"by {node_id}"))
        assert isinstance(outcomes[0], Modified)


async def allow(cluster, through):
    """Allow the later format; every member has said by now what it reads."""
    statuses = cluster.running(through).statuses
    await until(lambda: 0 not in statuses.max_formats().values())
    await cluster.backends[through].change_members(RaiseFormat())


async def allow_everywhere(cluster):
    await allow(cluster, "n1")
    await until(lambda: formats(cluster) == {LATER})


async def downgraded(cluster, node_id):
    await cluster.stop(node_id)
    del cluster.formats[node_id]
    with pytest.raises(StartError) as refused:
        await cluster.start(node_id)
    cluster.backends.pop(node_id)
    return refused.value.sentence


async def test_new_cluster_starts_with_newest_rules_and_keeps_them(three):
    first = three.running("n1").applier.machine
    assert {three.running(id_).applier.machine.rules for id_ in NODES} == {NEWEST}
    await three.do("n1", put("a"))
    await three.stop("n1")
    await three.start("n1")
    again = three.running("n1").applier.machine
    assert again is not first
    assert again.rules == three.backends["n1"].status().log_format == NEWEST


async def test_later_format_is_written_only_after_upgrade_command(three):
    await upgrade(three, *NODES)
    await three.do("n3", put("on the way back"))
    assert formats(three) == {NEWEST}
    assert not wrote_later(three)
    follower = next(id_ for id_ in NODES if id_ != three.leader())
    await allow(three, follower)
    assert three.backends[follower].status().log_format == LATER
    await three.backends[follower].change_members(RaiseFormat())  # again
    await until(lambda: formats(three) == {LATER})
    assert isinstance((await three.do("n2", put("later")))[0], Modified)
    assert wrote_later(three)
    assert len(await three.digests()) == 1
    assert not any(three.fatal.values())


@pytest.mark.parametrize("leader_is_old", [True, False])
async def test_upgrade_is_rejected_while_a_node_cannot_read_format(three, leader_is_old):
    old = three.leader()
    await upgrade(three, *[id_ for id_ in NODES if id_ != old])
    if three.leader() == old and not leader_is_old:
        await three.running(old).peers.changes.request_change("transfer", "")
    new = next(id_ for id_ in NODES if id_ != old)
    with pytest.raises(BackendError, match=f"node {old} runs an older version") as refused:
        await allow(three, new)
    assert refused.value.code == "change_refused"
    assert formats(three) == {NEWEST}


async def test_upgrade_is_rejected_until_lost_node_is_removed(three):
    await upgrade(three, "n1", "n2")
    await three.end("n3")
    statuses = three.running("n1").statuses
    await until(lambda: not statuses.max_formats()["n3"])
    with pytest.raises(BackendError, match="node n3 is lost"):
        await three.backends["n1"].change_members(RaiseFormat())
    await three.running("n1").peers.changes.request_change("remove", "n3")
    await allow_everywhere(three)


async def test_downgraded_node_does_not_start_after_upgrade(three):
    await upgrade(three, *NODES)
    await allow_everywhere(three)
    sentence = await downgraded(three, "n3")
    assert f"reads formats up to {NEWEST}: start this node with a newer version" in sentence
    assert isinstance((await three.do("n1", put("without it")))[0], Modified)
    three.formats["n3"] = LATER_FORMATS
    await three.start("n3")
    assert len(await three.digests()) == 1


async def test_join_of_older_version_is_rejected_after_upgrade(three):
    await upgrade(three, *NODES)
    await allow_everywhere(three)
    with pytest.raises(StartError, match=f"node n4 reads formats of the log up to {NEWEST}"):
        await three.join("n4", through="n1")
    three.backends.pop("n4")


async def test_snapshot_in_later_format_reaches_new_node_and_blocks_downgrade(three):
    await upgrade(three, *NODES)
    await allow_everywhere(three)
    for number in range(60):
        await three.do("n1", put(f"{number}", value=bytes(1_000)))
    snapshots = [path for path in three.disks["n1"].paths() if path.suffix == ".snap"]
    assert any(is_later(three.disks["n1"].content(path)) for path in snapshots)
    three.formats["n4"] = LATER_FORMATS
    await three.join("n4", through="n1")
    await three.do("n4", put("by the new node"))
    assert three.backends["n4"].status().log_format == LATER
    assert len(await three.digests()) == 1
    assert DIRECTORY / "node.toml" in three.disks["n4"].paths()
    assert f"reads formats up to {NEWEST}" in await downgraded(three, "n4")
