"""Membership changes through any node of a cluster, over real connections."""

import asyncio

import pytest
import pytest_asyncio
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from raftq.cli.invocation import TIMEOUT_S
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.member_changes import (
    AddMember,
    BanMember,
    MemberChange,
    PromoteMember,
    RemoveMember,
    ReplaceMember,
    TransferLeadership,
)
from raftq_cluster.backends.raft.health.member_status import LOST_S
from raftq_cluster.backends.raft.membership.admin import REPLACE_S
from raftq_cluster.backends.raft.membership.changes import CHANGE_S
from raftq_cluster.backends.raft.membership.plans import JoinCluster
from raftq_cluster.config import StartError
from raftq_cluster.core.outcomes import Modified

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

WAITING = JoinCluster(())


@pytest_asyncio.fixture
async def three(three: RaftCluster) -> RaftCluster:
    await three.do("n1", put("kept"))
    return three


def voters(cluster: RaftCluster, node_id: str) -> list[str]:
    return [member.id for member in cluster.running(node_id).engine.members if member.voter]


async def refused(cluster: RaftCluster, node_id: str, change: MemberChange) -> BackendError:
    with pytest.raises(BackendError) as caught:
        await cluster.backends[node_id].change_members(change)
    return caught.value


async def wait_with(cluster: RaftCluster, node_id: str) -> "asyncio.Task[object]":
    """Start a node that waits to be added; done once it serves."""
    starting = asyncio.create_task(cluster.start(node_id, WAITING))
    await until(lambda: node_id in cluster.backends and is_there(cluster, node_id))
    return starting


async def is_there(cluster: RaftCluster, node_id: str) -> bool:
    host, _, port = cluster.addresses[node_id].rpartition(":")
    try:
        _, writer = await asyncio.open_connection(host, int(port))
    except OSError:
        return False
    writer.close()
    return True


async def test_transfer_leadership_works_through_follower(three: RaftCluster) -> None:
    transferee = three.follower()
    await three.backends[transferee].change_members(TransferLeadership(transferee))
    await until(lambda: all(b.status().leader == transferee for b in three.backends.values()))


async def test_add_member_promotes_waiting_node_after_catch_up(
    three: RaftCluster,
) -> None:
    starting = await wait_with(three, "n4")
    await three.backends[three.follower()].change_members(AddMember(three.addresses["n4"], True))
    await starting
    await until(lambda: "n4" in voters(three, "n4"))
    assert isinstance((await three.do("n4", put("through n4")))[0], Modified)
    assert len(await three.digests()) == 1


async def test_add_member_as_learner_votes_only_after_promotion(three: RaftCluster) -> None:
    starting = await wait_with(three, "n4")
    leader = three.backends[three.leader()]
    await leader.change_members(AddMember(three.addresses["n4"], voter=False))
    await starting
    three.running(three.leader()).peers.changes.tick()
    assert "n4" not in voters(three, three.leader())
    await leader.change_members(PromoteMember("n4"))
    assert "n4" in voters(three, three.leader())


async def test_add_member_shows_new_node_as_lost_only_after_its_own_silence(
    three: RaftCluster,
) -> None:
    await asyncio.sleep(LOST_S + 1)
    leader = three.backends[three.leader()]
    starting = await wait_with(three, "n4")
    await leader.change_members(AddMember(three.addresses["n4"], voter=False))
    assert leader.status().members[-1].role == "learner"
    await starting
    await three.stop("n4")
    await until(lambda: leader.status().members[-1].role == "lost")


async def test_add_member_is_idempotent(three: RaftCluster) -> None:
    starting = await wait_with(three, "n4")
    add = AddMember(three.addresses["n4"], voter=True)
    await three.backends["n1"].change_members(add)
    await starting
    await three.backends["n2"].change_members(add)
    assert len(three.running(three.leader()).engine.members) == 4


async def test_add_member_rejects_removed_node_still_running(
    three: RaftCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.backends.raft.membership.admin.ASK_S", 1.0)
    leader, removed = three.leader(), three.follower()
    monkeypatch.setattr(three.running(removed).peers._discovery, "tick", lambda *_, **__: None)
    await three.backends[leader].change_members(RemoveMember(removed))
    error = await refused(three, leader, AddMember(three.addresses[removed], voter=True))
    assert error.code == "change_refused"
    three.fatal.pop(removed, None)


async def test_add_member_rejects_unreachable_or_foreign_node(three: RaftCluster) -> None:
    nobody = await refused(three, "n1", AddMember("127.0.0.1:1", voter=True))
    assert nobody.code == "unavailable"
    other = RaftCluster()
    await other.start("x1")
    outsider = await refused(three, "n1", AddMember(other.addresses["x1"], voter=True))
    assert (outsider.code, "belongs to cluster" in outsider.detail) == ("change_refused", True)
    await other.close()


async def test_remove_member_stops_follower_with_message(three: RaftCluster) -> None:
    gone = three.follower()
    await three.backends[three.leader()].change_members(RemoveMember(gone))
    await until(lambda: bool(three.fatal[gone]))
    assert three.fatal[gone][0].startswith(f"node {gone} was removed from cluster ")
    await three.end(gone)
    assert isinstance((await three.do(three.leader(), put("after")))[0], Modified)


async def test_ban_member_blocks_rejoin_until_lifted(three: RaftCluster) -> None:
    gone = three.follower()
    other = next(
        node_id for node_id in sorted(three.backends) if node_id not in {gone, three.leader()}
    )
    await three.backends[other].change_members(BanMember(gone, undo=False))
    await until(lambda: bool(three.fatal[gone]))
    await three.end(gone)
    del three.disks[gone]
    with pytest.raises(StartError, match=f"node {gone} is banned from this cluster"):
        await three.join(gone, through=other)
    await three.end(other)  # it is not forgotten
    await three.start(other)
    assert three.backends[other].status().banned == (gone,)
    assert [member.id for member in three.backends[other].status().members] == sorted(
        {"n1", "n2", "n3"} - {gone}
    )
    await three.backends[other].change_members(BanMember(gone, undo=True))
    del three.disks[gone]
    await three.join(gone, through=other)
    assert three.backends[other].status().banned == ()


async def test_remove_member_transfers_leadership_first(three: RaftCluster) -> None:
    old = three.leader()
    await three.backends[old].change_members(RemoveMember(old))
    rest = [node_id for node_id in three.backends if node_id != old]
    await until(lambda: all(voters(three, node_id) == rest for node_id in rest))
    await until(lambda: bool(three.fatal[old]))


@pytest.mark.parametrize("change", [RemoveMember("n1"), TransferLeadership("")])
async def test_only_voter_can_neither_be_removed_nor_transfer(change: MemberChange) -> None:
    cluster = RaftCluster()
    await cluster.start("n1")
    try:
        error = await refused(cluster, "n1", change)
    finally:
        await cluster.close()
    assert (error.code, "only node that votes" in error.detail) == ("change_refused", True)


async def test_membership_timeouts_are_shorter_than_cli_timeout() -> None:
    assert max(CHANGE_S, REPLACE_S) < TIMEOUT_S


async def test_remove_member_rejects_loss_of_majority(three: RaftCluster) -> None:
    dead, alive = sorted(set(three.backends) - {three.leader()})
    await three.end(dead)
    leader = three.leader()
    await until(lambda: not three.running(leader).engine.consensus.is_recently_active(dead))
    last = await refused(three, leader, RemoveMember(alive))
    assert (last.code, "only 1 of the 2 voters" in last.detail) == ("change_refused", True)
    await three.backends[alive].change_members(RemoveMember(dead))
    assert sorted(voters(three, three.leader())) == sorted([leader, alive])


async def test_replace_member_explains_rejection_at_voter_limit() -> None:
    seven = RaftCluster()
    await seven.form(7)
    try:
        starting = await wait_with(seven, "n8")
        asked = seven.follower()
        order = ReplaceMember("n7", seven.addresses["n8"])
        error = await refused(seven, asked, order)
        assert error.code == "change_refused"
        assert "at most 7 voters" in error.detail
        assert "remove node n7 first" in error.detail
        assert "n8" not in [member.id for member in seven.running(asked).engine.members]
        await seven.backends[asked].change_members(AddMember(seven.addresses["n8"], True))
        await starting  # it waits, as a learner, for its promotion
        error = await refused(seven, asked, ReplaceMember("n7", "n8"))
        assert "at most 7 voters" in error.detail
        await seven.end("n7")
        await until(lambda: bool(seven.leader()))
        await seven.backends["n8"].change_members(RemoveMember("n7"))
        await until(lambda: "n8" in voters(seven, "n8"))
    finally:
        await seven.close()


async def test_replace_member_swaps_dead_node_under_load(three: RaftCluster) -> None:
    dead = three.follower()
    await three.end(dead)
    starting = await wait_with(three, "n4")
    some = next(iter(sorted(set(three.backends) - {"n4"})))
    replacing = asyncio.create_task(
        three.backends[some].change_members(ReplaceMember(dead, three.addresses["n4"]))
    )
    count = 0
    while not replacing.done():
        assert isinstance((await three.do(some, put(f"during {count}")))[0], Modified)
        count += 1
    await replacing
    await starting
    assert count > 0
    await until(lambda: voters(three, "n4") == sorted(three.backends))
    assert len(await three.digests()) == 1


@pytest.mark.parametrize("is_leader", [True, False])
async def test_replace_member_works_through_replaced_node(
    three: RaftCluster, is_leader: bool
) -> None:
    old = three.leader() if is_leader else three.follower()
    starting = await wait_with(three, "n4")
    await three.backends[old].change_members(ReplaceMember(old, three.addresses["n4"]))
    await starting
    assert old not in voters(three, "n4")


@pytest.mark.parametrize(
    "change",
    [RemoveMember("n9"), PromoteMember("n9"), ReplaceMember("n9", "n1"), ReplaceMember("n1", "n9"),
     TransferLeadership("n9")],
)  # fmt: skip
async def test_change_members_names_unknown_member(
    three: RaftCluster, change: MemberChange
) -> None:
    error = await refused(three, three.follower(), change)
    assert error.code == "member_not_found"
    assert error.detail.startswith("node n9 is not a ")
