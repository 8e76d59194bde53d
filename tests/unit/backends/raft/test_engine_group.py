"""The way of an operation through a group of engines. The rules of Raft are tested in ``consensus/``."""

import pytest
import pytest_asyncio
from tests.support.virtual.engine_group import EngineGroup
from tests.support.virtual.raft_operations import put, take

from raftq_cluster.core.outcomes import Claimed, Modified

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def three():
    async with EngineGroup(3) as group:
        yield group


@pytest.mark.parametrize("node_id", ["n1", "n2", "n3"])
async def test_submit_works_on_any_node(three, node_id):
    told = three.submit(node_id, put("a"), take())
    await three.settle()
    assert [type(outcome) for outcome in told.outcomes] == [Modified, Claimed]
    await three.pass_s(0.2)
    assert len(three.digests()) == 1


async def test_leader_batches_operations_of_all_nodes_into_one_entry(three):
    three.hold("n2", "n1"), three.hold("n3", "n1")
    three.submit("n1", put("first"))
    await three.settle()
    before = len(three["n1"].commands)
    for number in range(10):
        three.submit("n1", put(f"{number}"))
        await three.settle()
    assert len(three["n1"].commands) == before
    three.link("n2", "n1").is_held = three.link("n3", "n1").is_held = False
    await three.settle()
    assert len(three["n1"].commands) == before + 1


@pytest.mark.parametrize("is_asked", [False, True])
async def test_follower_without_clients_syncs_before_applying(three, is_asked):
    follower = three["n2"]
    three.submit("n1", put("a"))
    await three.settle()
    index = three["n1"].applier.index
    follower.auto_sync = False
    three.submit("n1", put("b"))  # the follower hears with it that the first one is committed
    if is_asked:
        follower.engine.confirm()
    await three.settle()
    assert (follower.disk.is_syncing, follower.applier.index >= index) == (True, is_asked)
    follower.disk.complete_sync()
    assert follower.applier.index >= index
