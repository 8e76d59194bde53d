"""An emptied founder and a returning old site never serve beside the real cluster, whatever the timing."""

from collections.abc import Iterator

import pytest

from raftq_cluster.backends.raft.membership.plans import InitialCluster, JoinCluster, Plan
from raftq_cluster.core import operations as op
from raftq_cluster.core.rules import NEWEST
from tests.simulation.node import SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify
from tests.support.virtual.disk import Loss

pytestmark = pytest.mark.parametrize("seed", range(3))


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    with simulation_environment():
        yield


def add_node(run: Run, name: str, plan: Plan) -> SimNode:
    node = run.cluster.nodes[name] = SimNode(run.cluster, name, plan)
    node.start()
    return node


def insert(run: Run, node: SimNode, id_: str) -> None:
    run.result(node, lambda: node.service.run([modify(inserts=[op.Insert("/a", id_)])]))


def cut_between(run: Run, nodes: list[SimNode], other: SimNode, *, is_cut: bool) -> None:
    for node in nodes:
        run.cluster.fabric.path(node.name, other.name).is_cut = is_cut
        run.cluster.fabric.path(other.name, node.name).is_cut = is_cut


def serves_within(run: Run, nodes: list[SimNode], seconds: float) -> bool:
    run.wait(seconds, lambda: any(node.is_serving for node in nodes))
    return any(node.is_serving for node in nodes)


@pytest.mark.parametrize("is_isolated", [False, True])
def test_emptied_founder_never_serves(seed: int, is_isolated: bool) -> None:
    run = Run(seed, nodes=1).form()
    (founder,) = run.nodes
    others = [add_node(run, name, JoinCluster((founder.address,))) for name in ("n2", "n3")]
    assert not serves_within(run, others, 5.0)
    founder.kill("restarted with --join wait")
    founder.start()
    run.wait(30.0, lambda: len(run.cluster.staying_voters()) == 3)
    insert(run, founder, "before")
    cut_between(run, others, founder, is_cut=is_isolated)
    founder.replace_disk()
    founder.start()
    assert not serves_within(run, [founder], 20.0)
    insert(run, others[0], "after")


def two_sites(seed: int) -> tuple[Run, SimNode]:
    """Return three voters, and their learner 50 ms away. All have the addresses of both sites in ``--join``."""
    # The offline recovery does not read the format of the simulated later version.
    run = Run(seed, configure=lambda cluster: setattr(cluster, "new_log_format", NEWEST)).form()
    far = SimNode(run.cluster, "far", JoinCluster(()))
    everyone = (*[node.address for node in run.nodes], far.address)
    for node in run.nodes:
        assert isinstance(node.plan, InitialCluster)
        node.plan = node.plan._replace(join=everyone)
        for ends in ((node.name, "far"), ("far", node.name)):
            run.cluster.fabric.path(*ends).delay_s = (0.02, 0.03)
    far = add_node(run, "far", JoinCluster(everyone, is_learner=True))
    assert serves_within(run, [far], 10.0)
    insert(run, far, "before")
    return run, far


def fail_over(run: Run, far: SimNode) -> None:
    run.cluster.fail_over(far)
    assert serves_within(run, [far], 10.0)
    insert(run, far, "during")


def test_returning_site_never_serves_and_fails_back_once_emptied(seed: int) -> None:
    run, far = two_sites(seed)
    for node in run.nodes:
        node.cut_power(Loss.EVERYTHING)
    fail_over(run, far)
    for node in run.nodes:
        node.start_later(node.rng.random())
    assert not serves_within(run, run.nodes, 10.0)

    cut_between(run, run.nodes, far, is_cut=True)
    assert not serves_within(run, run.nodes, 20.0)  # the fence holds without contact
    for node in run.nodes:
        node.replace_disk()
        node.start_later(node.rng.random())
    assert not serves_within(run, run.nodes, 20.0)  # and the empty nodes form no cluster

    cut_between(run, run.nodes, far, is_cut=False)
    run.wait(60.0, lambda: len(run.cluster.staying_voters()) == 4)
    for node in run.nodes:
        assert set(node.running.applier.machine.tasks) == {"before", "during"}


def test_site_that_was_only_cut_off_stops_on_contact(seed: int) -> None:
    run, far = two_sites(seed)
    cut_between(run, run.nodes, far, is_cut=True)
    fail_over(run, far)
    assert all(node.is_serving for node in run.nodes)
    cut_between(run, run.nodes, far, is_cut=False)
    run.wait(4.0)
    assert not serves_within(run, run.nodes, 20.0)
    insert(run, far, "after")
