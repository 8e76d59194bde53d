"""Peers that remember a node's log position reject its rolled-back data directory."""

import asyncio
import copy

import pytest
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq_cluster.backends.raft.checks import rollback_detector
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Modified

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


async def copy_and_run_on(cluster, node_id):
    """Keep a copy of a node's disk as it is now, then let the cluster do more."""
    await cluster.stop(node_id)
    kept = copy.deepcopy(cluster.disks[node_id])
    await cluster.start(node_id)
    for number in range(5):
        writer = next(iter(cluster.backends))
        assert isinstance((await cluster.do(writer, put(f"later {number}")))[0], Modified)
    return kept


def index_reported_by(cluster, node_id, at):
    data_dir_id = cluster.running(node_id).identity.data_dir_id
    told = cluster.running(at)._rollback_detector._positions.known.get(data_dir_id)
    return told.last if told else 0


async def until_reported(cluster, node_id, by):
    """Wait until the peers have a node's log position, which it reports once a second."""
    index = by.status().index
    others = [id_ for id_ in cluster.backends if id_ != node_id]
    await until(lambda: all(index_reported_by(cluster, node_id, at) >= index for at in others))


async def test_restored_data_dir_is_rejected_without_harming_cluster(three):
    await three.do("n1", put("a"))
    kept = await copy_and_run_on(three, "n3")
    await until_reported(three, "n3", three.backends["n3"])
    await three.end("n3")
    three.disks["n3"] = kept
    with pytest.raises(StartError, match="older copy of itself: it held entry"):
        await three.start("n3")
    three.backends.pop("n3")
    assert isinstance((await three.do("n1", put("b")))[0], Modified)
    assert len(await three.digests()) == 1


async def test_restored_data_dir_is_rejected_by_restarted_peers(three):
    kept = await copy_and_run_on(three, "n3")
    await until_reported(three, "n3", three.backends["n3"])
    for node_id in ("n3", "n1", "n2"):
        await three.end(node_id)
    three.disks["n3"] = kept
    await three.start("n1")
    with pytest.raises(StartError, match="older copy of itself"):
        await three.start("n3")
    three.backends.pop("n3")
    # With n3 alone there would have been a majority that has forgotten what was acknowledged.
    assert three.leader() == ""
    await three.start("n2")
    await until(lambda: bool(three.leader()))
    assert isinstance((await three.do("n2", put("b")))[0], Modified)


async def test_restored_data_dir_stays_rejected_after_peers_forget(three):
    kept = await copy_and_run_on(three, "n3")
    await until_reported(three, "n3", three.backends["n3"])
    await three.end("n3")
    three.disks["n3"] = kept
    with pytest.raises(StartError, match="older copy of itself"):
        await three.start("n3")
    three.backends.pop("n3")
    for node_id in ("n1", "n2"):
        await three.end(node_id)
        forget(three.disks[node_id])
    with pytest.raises(StartError, match=r"older_copy.txt: .* does not start again"):
        await three.start("n3")
    three.backends.pop("n3")
    await asyncio.gather(three.start("n1"), three.start("n2"))
    assert isinstance((await three.do("n1", put("b")))[0], Modified)


def forget(disk):
    """Remove the peer positions that a node has stored."""
    for path in disk.paths():
        if path.name == "positions":
            disk.remove(path)


async def test_up_to_date_copy_of_data_dir_may_rejoin(three):
    await three.do("n1", put("a"))
    await three.end("n3")
    kept = copy.deepcopy(three.disks["n3"])
    three.disks["n3"] = kept
    await three.start("n3")
    await three.do("n3", put("b"))
    assert len(await three.digests()) == 1


async def test_restored_node_can_be_replaced(three):
    kept = await copy_and_run_on(three, "n3")
    await until_reported(three, "n3", three.backends["n3"])
    await three.end("n3")
    three.disks["n3"] = kept
    with pytest.raises(StartError):
        await three.start("n3")
    three.backends.pop("n3")
    await three.running("n1").peers.changes.request_change("remove", "n3")
    await three.join("n4", through="n1")
    await three.do("n4", put("b"))
    assert len(await three.digests()) == 1


async def test_new_node_with_former_name_is_not_taken_for_rollback(three, monkeypatch):
    # The node forgets no position meanwhile.
    monkeypatch.setattr(rollback_detector, "SAVE_EVERY_S", 1_000_000)
    await copy_and_run_on(three, "n3")
    await until_reported(three, "n3", three.backends["n3"])
    before = three.running("n3").identity.data_dir_id
    await three.end("n3")
    await three.running("n1").peers.changes.request_change("remove", "n3")
    three.disks["n3"] = VirtualDisk()
    await three.join("n3", through="n1")
    # The position of the former member is still known.
    assert before in three.running("n1")._rollback_detector._positions.known
    await three.end("n3")
    await three.start("n3")
    await three.do("n3", put("b"))
    assert not any(three.fatal.values())
    assert len(await three.digests()) == 1


async def test_killed_and_restarted_nodes_are_not_taken_for_rollback(three):
    for round_ in range(3):
        for node_id in ("n1", "n2", "n3"):
            await three.end(node_id)
            other = next(iter(three.backends))
            await three.do(other, put(f"{round_} {node_id}"))
            await three.start(node_id)
    assert not any(three.fatal.values())
    assert len(await three.digests()) == 1
