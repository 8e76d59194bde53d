"""Backends with clock skew: leadership, warnings and leases."""

import pytest
import pytest_asyncio
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_operations import put, take
from tests.support.waiting import until

from raftq_cluster.core.outcomes import Claimed, Modified

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]
DAY_MS = 86_400_000


@pytest_asyncio.fixture
async def cluster():
    cluster = RaftCluster()
    yield cluster
    await cluster.close()
    assert not any(cluster.fatal.values()), cluster.fatal


def clock_of(cluster, node_id, of):
    members = {member.id: member for member in cluster.backends[node_id].status().members}
    return members[of].clock


async def until_known(cluster, of, state):
    await until(lambda: {clock_of(cluster, id_, of) for id_ in cluster.backends} == {state})


@pytest.mark.parametrize("jump_ms", [DAY_MS, -DAY_MS])
async def test_leader_clock_jump_transfers_leadership_and_is_reported(cluster, jump_ms):
    await cluster.form(3)
    before = cluster.leader()
    assert isinstance((await cluster.do("n1", put("a")))[0], Modified)
    cluster.wall_offset_ms[before] = jump_ms
    await until(lambda: cluster.leader() not in {"", before})
    await until_known(cluster, before, "off")
    offsets = [m.clock_offset_ms for m in cluster.backends["n1"].status().members if m.id == before]
    assert abs(offsets[0] - jump_ms) < 1_000
    # Time has not jumped in the log: the task that is claimed now stays claimed.
    assert isinstance((await cluster.do("n1", take(lease_ms=60_000)))[0], Claimed)
    assert (await cluster.do("n2", take()))[0] == Claimed(())


async def test_corrected_clock_is_reported_ok_again(cluster):
    await cluster.form(3)
    cluster.wall_offset_ms["n3"] = 10_000
    await until_known(cluster, "n3", "off")
    cluster.wall_offset_ms["n3"] = 0
    await until_known(cluster, "n3", "ok")


async def test_node_starting_with_wrong_clock_neither_leads_nor_moves_time(cluster):
    cluster.wall_offset_ms["n1"] = DAY_MS
    await cluster.form(3)
    assert cluster.leader() in {"n2", "n3"}
    await cluster.do("n1", put("a"))
    now_ms = cluster.backends[cluster.leader()].now_ms()
    await until(lambda: abs(cluster.backends["n1"].now_ms() - now_ms) < 30_000)
    assert len(await cluster.digests()) == 1


async def test_cluster_elects_leader_when_no_clocks_agree(cluster):
    cluster.wall_offset_ms = {"n1": 0, "n2": DAY_MS, "n3": -DAY_MS}
    await cluster.form(3)
    await until(lambda: bool(cluster.leader()))
    assert isinstance((await cluster.do("n2", put("a")))[0], Modified)
    await until_known(cluster, "n1", "split")


async def test_two_of_three_nodes_continue_with_one_skewed_clock(cluster):
    cluster.wall_offset_ms["n1"] = DAY_MS
    await cluster.form(3)
    await until_known(cluster, "n1", "off")
    await cluster.end("n2")
    assert isinstance((await cluster.do("n1", put("a")))[0], Modified)
    await cluster.end("n3")
    await cluster.start("n2")
    await cluster.until_ready()  # the skewed node stands for election last
    assert isinstance((await cluster.do("n1", put("b")))[0], Modified)


async def test_node_suspended_for_an_hour_explains_how_to_catch_up(cluster, caplog):
    await cluster.form(1)
    cluster.wall_offset_ms["n1"] = 3_600_000  # no clock but the wall clock knows of the pause
    with caplog.at_level("ERROR"):
        await until(lambda: "s behind this node's clock" in caplog.text)
    assert "stop all nodes and start them again" in caplog.text
    await cluster.end("n1")
    await cluster.start("n1")
    assert abs(cluster.running("n1")._clocks._clock.ahead_of_wall_ms()) < 10_000


async def test_cluster_started_with_wrong_clock_warns_after_correction(cluster, caplog):
    cluster.wall_offset_ms["n1"] = 7_200_000
    await cluster.form(1)
    cluster.wall_offset_ms["n1"] = 0
    with caplog.at_level("ERROR"):
        await until(lambda: "s ahead of this node's clock" in caplog.text)
    assert "arrive that many seconds early" in caplog.text
