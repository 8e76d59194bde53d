"""Raft nodes on virtual disks stop at a poison entry, and a new cluster continues with everything else."""

import asyncio
from random import Random

import pytest
import pytest_asyncio
from tests.support.processes.poisoned_raftqd import raise_on_poison_tasks
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY, RaftNode
from tests.support.virtual.raft_operations import put

from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.poison_entry import Recovery
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor, write_new_cluster
from raftq_cluster.backends.raft.membership.plans import JoinCluster
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.queries import Digest

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
POISON = put("x", "/poison")


@pytest_asyncio.fixture
async def cluster():
    cluster = RaftCluster()
    yield cluster
    await cluster.close()


def tasks_of(cluster, node_id):
    return set(cluster.running(node_id).applier.machine.tasks)


async def recover_on(cluster, node_id, index):
    """Stop all nodes, and start this one on a recovered directory."""
    await cluster.close()
    survivor = read_survivor(cluster.disks[node_id], DIRECTORY, Recovery(index))
    cluster.disks[node_id] = VirtualDisk()
    write_new_cluster(cluster.disks[node_id], DIRECTORY, survivor, Random(1))
    cluster.plans[node_id] = JoinCluster(())
    await cluster.start(node_id)


async def stopped_node(monkeypatch, **options):
    """Return a single node that has acknowledged task a and then met a poison entry, and that entry's index."""
    raise_on_poison_tasks(monkeypatch)
    node = await RaftNode(VirtualDisk(), **options).start()
    await node.do(put("a"))
    return node, (await node.do(POISON)).index


async def test_node_names_the_entry_and_the_command_at_every_start(monkeypatch):
    node, index = await stopped_node(monkeypatch)
    (message,) = node.fatal
    assert message.startswith(f"poison entry: log entry {index} cannot be applied: ValueError")
    assert message.endswith(
        f"raftqd recover {index} --data-dir /node --new-data-dir /node-recovered"
    )
    with pytest.raises(StartError) as raised:
        await node.restarted()
    assert raised.value.sentence == message


async def test_node_takes_no_snapshot_of_the_half_changed_state(monkeypatch):
    node, index = await stopped_node(monkeypatch, min_snapshot_bytes=1)
    compactor = node.backend._node._compactor
    compactor._last_bytes = 0
    compactor.consider()  # as the timer does, which runs until the node is closed
    await node.until(lambda: compactor._task is None)
    with pytest.raises(StartError, match=f"raftqd recover {index} "):
        await node.restarted()


async def test_node_serves_no_stale_read_from_the_half_changed_state(monkeypatch):
    node, _ = await stopped_node(monkeypatch)
    with pytest.raises(BackendError, match="poison entry"):
        await node.backend.read(Digest(), stale=True)
    await node.backend.stop()


async def test_read_survivor_without_recovery_names_the_recover_command(monkeypatch):
    node, index = await stopped_node(monkeypatch)
    await node.backend.stop()
    with pytest.raises(StartError, match=f"use raftqd recover {index} instead"):
        read_survivor(node.disk, DIRECTORY)


@pytest.mark.parametrize("size", [1, 3, 5])
async def test_recovery_keeps_all_other_writes_through_joins_and_restarts(
    cluster, monkeypatch, size
):
    raise_on_poison_tasks(monkeypatch)
    await cluster.form(size)
    leader = await cluster.some_leader()
    for node_id in cluster.backends:
        await cluster.do(node_id, put(f"from-{node_id}"))
    outcomes = await cluster.do(leader, put("before"), POISON, put("after"))
    assert [outcome.code for outcome in outcomes] == ["outcome_unknown"] * 3
    expected = {"before", "after", *(f"from-{node_id}" for node_id in cluster.backends)}

    await recover_on(cluster, leader, cluster.running(leader).applier.poison.index)
    for number in range(1, size):
        await cluster.join(f"new{number}", through=leader)
    await cluster.do(leader, put("new"))
    await cluster.close()
    members = [leader, *(f"new{number}" for number in range(1, size))]
    await asyncio.gather(*map(cluster.start, members))
    assert len(await cluster.digests()) == 1
    assert all(tasks_of(cluster, node_id) == {*expected, "new"} for node_id in members)


async def test_recovery_keeps_writes_that_nodes_without_the_bug_acknowledged(cluster, monkeypatch):
    await cluster.form(3)
    leader, follower = await cluster.some_leader(), cluster.follower()
    other = next(node_id for node_id in cluster.backends if node_id not in {leader, follower})
    await cluster.end(other)  # so the follower must store every entry that commits
    healthy = cluster.running(leader).applier.machine
    raise_on_poison_tasks(monkeypatch, lambda state: state is not healthy)
    monkeypatch.setattr(cluster.running(follower).engine, "_apply", lambda: False)  # it lags
    outcomes = [*await cluster.do(leader, put("a"), POISON)]
    index = cluster.running(leader).applier.index
    outcomes += await cluster.do(leader, put("b"))
    assert all(isinstance(outcome, Modified) for outcome in outcomes)

    await cluster.close()
    with pytest.raises(StartError, match="is not a poison entry here"):  # it was down
        read_survivor(cluster.disks[other], DIRECTORY, Recovery(index))
    await recover_on(cluster, follower, index)
    assert tasks_of(cluster, follower) == {"a", "b"}


async def test_recovered_cluster_refuses_a_node_on_its_old_directory(cluster, monkeypatch):
    raise_on_poison_tasks(monkeypatch)
    await cluster.form(3)
    leader, was_down = await cluster.some_leader(), cluster.follower()
    await cluster.end(was_down)
    await cluster.do(leader, POISON)
    await recover_on(cluster, leader, cluster.running(leader).applier.poison.index)
    with pytest.raises(StartError, match="was replaced by a forced recovery"):
        await cluster.start(was_down)
    del cluster.backends[was_down]
    await cluster.do(leader, put("new"))
    assert "new" in tasks_of(cluster, leader)
