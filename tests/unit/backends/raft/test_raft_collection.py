"""Garbage collection on three nodes: the leader proposes it, and all replicas agree."""

import asyncio

import pytest
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq_cluster.core.queries import Queues
from raftq_cluster.service.queue_gc import BATCH_SIZE, Collector

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]


async def fill(cluster: RaftCluster, count: int) -> None:
    for node_id in cluster.backends:
        queue = f"/{node_id}/gc=0"
        inserts = [put(f"{node_id}-{number}", queue) for number in range(count)]
        await cluster.do(node_id, *inserts)
    await cluster.do("n1", put("kept", "/plain"), put("never", "/t/gc=whenever"))


async def test_collector_runs_only_on_leader_and_replicates(three):
    await fill(three, BATCH_SIZE + 10)
    collecting = {node_id: Collector(backend) for node_id, backend in three.backends.items()}
    await asyncio.gather(*[one.sweep() for one in collecting.values()])
    leader = three.backends["n1"].status().leader
    ended = {node_id: one.tasks for node_id, one in collecting.items()}
    assert ended == dict.fromkeys(ended, 0) | {leader: 3 * (BATCH_SIZE + 10)}
    assert collecting[leader].malformed == 1
    assert len(await three.digests()) == 1
    for backend in three.backends.values():
        left = (await backend.read(Queues((), (), 10))).value
        assert [queue.name for queue in left] == ["/plain", "/t/gc=whenever"]


async def test_collector_continues_on_next_leader(three):
    await fill(three, 5)
    leader = three.backends["n1"].status().leader
    await three.end(leader)
    survivors = [node_id for node_id in three.backends if node_id != leader]
    await until(lambda: three.backends[survivors[0]].status().leader in survivors)
    for node_id in survivors:
        await until(lambda node_id=node_id: three.backends[node_id].status().ready)
        await Collector(three.backends[node_id]).sweep()
    await three.start(leader)
    assert len(await three.digests()) == 1
    left = (await three.backends[leader].read(Queues((), (), 10))).value
    assert [queue.name for queue in left] == ["/plain", "/t/gc=whenever"]
