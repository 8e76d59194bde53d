"""Fault injection must find a node to hit, whatever state the cluster is in."""

from raftq_cluster.backends.raft.membership.plans import JoinCluster
from tests.simulation.cluster import Cluster
from tests.simulation.faults.context import FaultContext
from tests.simulation.node import SimNode
from tests.simulation.world import World


def test_victim_is_found_when_no_node_runs_and_founders_were_removed() -> None:
    cluster = Cluster(World("any"), 3)
    for node in cluster.nodes.values():
        node.is_removed = True
    cluster.nodes["n4"] = SimNode(cluster, "n4", JoinCluster(()))
    context = FaultContext(cluster)
    assert context.victim(cluster.world.random("any")).name == "n4"
