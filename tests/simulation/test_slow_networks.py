"""Readiness and elections under partitions, delay and limited bandwidth."""

from collections.abc import Callable, Iterator

import pytest

from raftq_cluster.core import operations as op
from tests.checkers.history import DONE
from tests.simulation.node import SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify

SEEDS = pytest.mark.parametrize("seed", [1, 2, 3])


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Disable rolling upgrades, because they restart nodes in the middle of a test.
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    # Use the Python client's timeout.
    monkeypatch.setattr("tests.simulation.gateway.CLIENT_TIMEOUT_S", 30.0)
    with simulation_environment():
        yield


def started(seed: int, nodes: int = 3, round_trip_s: float = 0.0) -> Run:
    run = Run(seed, nodes).start_clients()
    run.wait(1.0)
    if round_trip_s:
        for _, path in run.cluster.fabric.paths():
            path.delay_s = (0.49 * round_trip_s, 0.51 * round_trip_s)
        run.wait(7.0)
    return run


def follower(run: Run) -> SimNode:
    return next(node for node in run.nodes if node is not run.leader())


def cut(run: Run, node: SimNode, *, inbound: bool = True, outbound: bool = True) -> None:
    for (source, target), _ in run.cluster.fabric.paths():
        if (outbound and source == node.name) or (inbound and target == node.name):
            run.cluster.fabric.cut(source, target)


def insert(run: Run, node: SimNode, values: list[bytes]) -> list[str]:
    """Start an insert, and return a list to which its status is appended when it completes."""
    gateway = run.simulation.gateway
    statuses = []

    async def send() -> None:
        inserts = [
            op.Insert("/b", f"{gateway.requests}.{n}", value=value)
            for n, value in enumerate(values)
        ]
        statuses.append((await gateway.submit(node.name, lambda _: modify(inserts=inserts))).status)

    gateway.process.spawn(send)
    return statuses


@pytest.mark.parametrize("choose", [Run.leader, follower])
@pytest.mark.parametrize(("inbound", "outbound"), [(True, True), (True, False), (False, True)])
def test_readiness_and_requests_fail_only_at_the_partitioned_node(
    choose: Callable[[Run], SimNode], inbound: bool, outbound: bool
) -> None:
    run = started(1)
    node = choose(run)
    cut(run, node, inbound=inbound, outbound=outbound)
    statuses = insert(run, node, [b"1"])
    run.wait(2.4)
    assert statuses not in ([], [DONE])
    assert [member for member in run.nodes if not member.backend.status().ready] == [node]
    run.cluster.fabric.heal()
    run.wait(1.0)
    assert node.backend.status().ready


@SEEDS
@pytest.mark.parametrize("round_trip_s", [0.0, 0.15])
def test_readiness_outlasts_an_election(seed: int, round_trip_s: float) -> None:
    run = started(seed, round_trip_s=round_trip_s)
    others = [node for node in run.nodes if node is not run.leader()]
    cut(run, run.leader())
    run.wait(4.0, lambda: any(node.engine.outage for node in others))
    assert [node.engine.outage for node in others] == ["", ""]
    assert run.leader() in others


def test_readiness_waits_until_a_node_has_caught_up() -> None:
    run = started(1)
    node = follower(run)
    run.cluster.fabric.path(run.leader().name, node.name).bytes_per_s = 50e3
    insert(run, run.leader(), [bytes(100_000)] * 4)
    run.wait(2.5)
    index = run.leader().backend.status().index
    assert node.engine.outage == "this node has not caught up with the cluster"
    run.wait(30.0, lambda: not node.engine.outage)
    assert node.backend.status().ready
    assert node.backend.status().index >= index


def test_healed_link_delivers_its_queued_frames_at_full_speed() -> None:
    run = started(1)
    node = follower(run)
    path = run.cluster.fabric.path(run.leader().name, node.name)
    path.bytes_per_s = 20e3
    insert(run, run.leader(), [bytes(100_000)] * 4)  # 20 s on the link
    run.wait(1.0)
    path.heal()  # as at the end of a fault: later frames queue behind the slow ones
    run.wait(1.0)
    index = run.leader().backend.status().index
    assert node.backend.status().index < index
    run.cluster.fabric.heal()
    run.wait(0.5)
    assert node.backend.status().index >= index


@pytest.mark.parametrize("choose", [Run.leader, follower])
def test_large_request_causes_no_election_on_slow_links(choose: Callable[[Run], SimNode]) -> None:
    run = started(1)
    term = run.term()
    for _, path in run.cluster.fabric.paths():
        path.bytes_per_s = 250e3
    statuses = insert(run, choose(run), [bytes(17_500)] * 20)  # 1.4 s on each link
    run.wait(4.0)
    assert (statuses, run.term()) == ([DONE], term)


@SEEDS
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize(("round_trip_s", "limit_s"), [(0.0, 0.4), (0.15, 1.5)])
def test_failover_takes_at_most_two_terms(
    seed: int, nodes: int, round_trip_s: float, limit_s: float
) -> None:
    run = started(seed, nodes, round_trip_s)
    term = run.term()
    run.kill_leader()
    run.wait(limit_s)
    assert run.leader().engine.is_serving
    assert run.term() <= term + 2


def test_concurrent_writes_take_one_round_trip() -> None:
    run = started(1, round_trip_s=0.08)
    writes = []
    for _ in range(100):
        writes.append(insert(run, run.leader(), [b"1"]))
        run.wait(0.005)
        # All but the last 23 writes are at least 0.12 s old. That covers one round trip and the disk syncs, so those
        # writes must be done.
        assert all(statuses == [DONE] for statuses in writes[:-23])
