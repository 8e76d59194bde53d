"""A lost disk never gives a second cluster, and a replaced cluster stops on contact with its successor."""

import asyncio
from random import Random

import pytest
import pytest_asyncio
from tests.support.virtual.disk import VirtualDisk
from tests.support.virtual.raft_cluster import RaftCluster
from tests.support.virtual.raft_node import DIRECTORY
from tests.support.virtual.raft_operations import put
from tests.support.waiting import until

from free_ports import free_address
from raftq_cluster.backends import lasting_failure
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.member_changes import AddMember, BanMember, RemoveMember, ReplaceMember
from raftq_cluster.backends.raft.membership import bootstrap
from raftq_cluster.backends.raft.membership.forced_recovery import read_survivor, write_new_cluster
from raftq_cluster.backends.raft.membership.plans import InitialCluster, JoinCluster, Standalone
from raftq_cluster.backends.raft.salvage import salvage
from raftq_cluster.backends.raft.transport.api import ClusterReplacedError
from raftq_cluster.config import EXIT_USAGE, StartError

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

WAIT = JoinCluster(())


@pytest_asyncio.fixture
async def cluster(monkeypatch):
    monkeypatch.setattr(bootstrap, "WARN_AFTER_S", 0.0)
    made = RaftCluster()
    made.addresses = {id_: free_address() for id_ in ("n1", "n2", "n3", "far")}
    yield made
    for id_ in [id_ for id_ in made.backends if made.running(id_) is None]:
        del made.backends[id_]
    await made.close()


@pytest.fixture(params=["no flags", "an initial cluster of itself"])
def founding(request, cluster):
    own = cluster.addresses["n1"]
    return Standalone() if request.param == "no flags" else InitialCluster({"n1": own}, (own,))


def votes(cluster, node_id):
    """Return, for each member, whether it votes or is about to."""
    members = cluster.running(node_id).engine.members
    return {member.id: member.voter or member.is_joining for member in members}


def tasks_of(cluster, node_id):
    return set(cluster.running(node_id).applier.machine.tasks)


async def cancel(task):
    task.cancel()
    await asyncio.wait([task])


# --- a node that would found a cluster alone --------------------------------------------------------


async def test_join_waits_until_founder_has_restarted_with_join_wait(
    cluster, founding, caplog, monkeypatch
):
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.0)
    await cluster.start("n1", founding)
    joining = asyncio.create_task(cluster.join("n2", through="n1"))
    await until(lambda: joining.done() or "--join wait" in caplog.text)
    assert votes(cluster, "n1") == {"n1": True}
    assert "--join wait" in cluster.backends["n1"].status().failures[0]
    await cluster.end("n1")
    await cluster.start("n1", WAIT)
    await joining
    assert votes(cluster, "n1") == {"n1": True, "n2": True}


async def test_add_member_is_refused_by_founder(cluster, founding, caplog):
    caplog.set_level("INFO")
    await cluster.start("n1", founding)
    waiting = asyncio.create_task(cluster.start("n2", WAIT))
    await until(lambda: "waiting to be added" in caplog.text)
    with pytest.raises(BackendError, match=r"node n1 .* --join wait"):
        await cluster.backends["n1"].change_members(AddMember(cluster.addresses["n2"], voter=False))
    await cancel(waiting)


async def test_member_refuses_to_start_with_flags_of_founder(cluster, founding):
    await cluster.grow_from("n1")
    await cluster.join("n2", through="n1")
    await cluster.end("n1")
    with pytest.raises(StartError, match=r"node n1 .* --join wait") as refusal:
        await cluster.start("n1", founding)
    assert refusal.value.exit_code == EXIT_USAGE


# --- a second site ----------------------------------------------------------------------------------

FIRST_SITE = ("n1", "n2", "n3")


@pytest_asyncio.fixture
async def sites(cluster):
    """Three voters and the learner ``far``. All have the addresses of both sites in ``--join``."""
    everyone = tuple(cluster.addresses.values())
    voter = InitialCluster({id_: cluster.addresses[id_] for id_ in FIRST_SITE}, everyone)
    cluster.plans = dict.fromkeys(FIRST_SITE, voter)
    cluster.plans["far"] = JoinCluster(everyone, is_learner=True)
    await asyncio.gather(*map(cluster.start, cluster.plans))
    await cluster.until_ready()
    await cluster.do("far", put("before"))
    return cluster


async def end_all(cluster, *node_ids):
    for node_id in node_ids:
        await cluster.end(node_id)


async def fail_over(cluster, node_id, seed=1):
    """Stop all nodes, and make this one a new cluster."""
    await end_all(cluster, *cluster.backends)
    survivor = read_survivor(cluster.disks[node_id], DIRECTORY)
    cluster.disks[node_id] = VirtualDisk()
    write_new_cluster(cluster.disks[node_id], DIRECTORY, survivor, Random(seed))
    await cluster.start(node_id)


async def test_learner_joins_without_a_vote(sites):
    assert votes(sites, "far") == {"n1": True, "n2": True, "n3": True, "far": False}


async def test_replace_member_keeps_role_of_learner(sites, caplog):
    caplog.set_level("INFO")
    await sites.end("far")
    waiting = asyncio.create_task(sites.start("far2", WAIT))
    await until(lambda: "waiting to be added" in caplog.text)
    leader = await sites.some_leader()
    await sites.backends[leader].change_members(ReplaceMember("far", sites.addresses["far2"]))
    await waiting
    assert votes(sites, leader) == {"n1": True, "n2": True, "n3": True, "far2": False}


async def test_emptied_founders_form_no_cluster_while_node_of_join_is_down(sites, caplog):
    await end_all(sites, *sites.backends)
    sites.disks.update({id_: VirtualDisk() for id_ in FIRST_SITE})
    caplog.clear()
    starting = [asyncio.create_task(sites.start(id_)) for id_ in FIRST_SITE]
    only_far = f"waiting for {sites.addresses['far']} ("
    await until(lambda: only_far in caplog.text or any(task.done() for task in starting))
    await sites.start("far")
    for task in starting:
        with pytest.raises(StartError, match="its data was lost or replaced"):
            await task


async def test_returning_site_stops_before_it_serves(sites):
    await fail_over(sites, "far")
    for start in [asyncio.create_task(sites.start(id_)) for id_ in FIRST_SITE]:
        with pytest.raises(StartError, match="was replaced by a forced recovery"):
            await start


async def test_running_site_stops_on_contact_with_its_successor(sites):
    await sites.end("far")
    survivor = read_survivor(sites.disks["far"], DIRECTORY)
    sites.disks["far"] = VirtualDisk()
    write_new_cluster(sites.disks["far"], DIRECTORY, survivor, Random(1))
    await sites.start("far")
    await until(lambda: all(sites.fatal[id_] for id_ in FIRST_SITE))
    assert sites.fatal["far"] == []


async def test_fenced_directory_stays_unusable_but_exports_what_survivor_lacks(sites):
    await sites.end("far")
    await sites.do("n1", put("not replicated"))
    await fail_over(sites, "far")
    with pytest.raises(StartError):
        await sites.start("n1")
    await sites.end("far")
    with pytest.raises(StartError, match=r"older_copy\.txt"):
        await sites.start("n1")
    with pytest.raises(StartError, match=r"older_copy\.txt"):
        read_survivor(sites.disks["n1"], DIRECTORY)
    report = sites.disks["n1"].open(DIRECTORY / "older_copy.txt").read(10_000, 0).decode()
    assert f"raftqd recover --data-dir {DIRECTORY} --export" in report
    tasks = salvage(sites.disks["n1"], DIRECTORY, None).state.machine.tasks
    assert set(tasks) == {"before", "not replicated"}


async def test_first_site_is_fenced_after_two_failovers(sites):
    await fail_over(sites, "far")
    await fail_over(sites, "far", seed=2)
    with pytest.raises(StartError, match="was replaced by a forced recovery"):
        await sites.start("n1")


async def test_emptied_first_site_fails_back_with_its_usual_flags(sites):
    await fail_over(sites, "far")
    await sites.do("far", put("during"))
    sites.disks.update({id_: VirtualDisk() for id_ in FIRST_SITE})
    await asyncio.gather(*map(sites.start, FIRST_SITE))
    await until(lambda: len(sites.running("n1").engine.consensus.voters) == 4)
    await sites.backends["n1"].change_members(RemoveMember("far"))
    await sites.end("far")
    sites.disks["far"] = VirtualDisk()
    await sites.start("far")
    await sites.do("far", put("after"))
    assert votes(sites, "far") == {"n1": True, "n2": True, "n3": True, "far": False}
    assert tasks_of(sites, "far") == {"before", "during", "after"}


async def test_banned_node_cannot_fence_nodes_that_still_dial_it(sites):
    await sites.end("far")
    await sites.backends["n1"].change_members(BanMember("far", undo=False))
    await sites.do("n1", put("after the ban"))
    sites.running("n1")._peer_handler.on_rejected("far", ClusterReplacedError("replaced"))
    assert sites.fatal["n1"] == []
    sites.running("n1")._peer_handler.on_rejected("n2", ClusterReplacedError("replaced"))
    assert sites.fatal["n1"] == ["replaced"]


async def test_replace_member_refuses_to_swap_learner_for_voter(sites):
    await sites.join("far2", through="n1")
    with pytest.raises(BackendError, match="start the new node with --learner"):
        await sites.backends["far2"].change_members(ReplaceMember("far", "far2"))
    assert "far" in votes(sites, "far2")
