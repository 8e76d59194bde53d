"""If all disks are slow, writes are slow, but the cluster stays available."""

from collections.abc import Iterator
from random import Random
from unittest import mock

import pytest

from raftq_cluster.core.operations import Tick
from tests.simulation.faults.disk import ONSET_SYNCS, all_disks_slow
from tests.simulation.node import SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run

SLOW = pytest.mark.parametrize("sync_s", [0.7, 2.0])
SEEDS = pytest.mark.parametrize("seed", [1, 2, 3])


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Disable rolling upgrades, because they restart nodes in the middle of a test.
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    # Use the Python client's timeout.
    monkeypatch.setattr("tests.simulation.gateway.CLIENT_TIMEOUT_S", 30.0)
    with simulation_environment():
        yield


def slow_down(nodes: list[SimNode], sync_s: float) -> None:
    for node in nodes:
        node.disk.sync_s = (0.8 * sync_s, 1.2 * sync_s)


@SLOW
@SEEDS
def test_cluster_keeps_its_leader_and_fails_no_request_if_all_disks_are_slow(
    seed: int, sync_s: float
) -> None:
    run = Run(seed).start_clients()
    term = run.term()
    slow_down(run.nodes, sync_s)
    run.wait(20 * sync_s)
    assert (run.term(), run.failures) == (term, [])
    assert min(run.written.count(node.name) for node in run.nodes) >= 4


def test_node_is_briefly_not_ready_if_its_first_slow_sync_outlasts_its_probe() -> None:
    """Until a majority has completed a slow sync, slow disks look like stalled ones."""
    run = Run(1).start_clients()
    term, follower = run.term(), run.follower()
    follower.disk.sync_s = (2.4, 2.4)
    run.wait(0.1)
    run.result(run.leader(), lambda: run.leader().service.run([Tick()]))
    slow_down([node for node in run.nodes if node is not follower], 2.0)
    run.wait(2.4, lambda: follower.engine.outage)
    assert follower.engine.outage == "the disk of this node is stalled"
    run.wait(ONSET_SYNCS * 2.0)
    run.failures.clear()
    run.written.clear()
    run.wait(40.0)
    assert (run.term(), run.failures) == (term, [])
    assert run.written.count(follower.name) >= 3


@SLOW
@SEEDS
@pytest.mark.parametrize("nodes", [3, 5])
def test_cluster_replaces_a_killed_leader_if_all_disks_are_slow(
    seed: int, nodes: int, sync_s: float
) -> None:
    run = Run(seed, nodes).start_clients()
    slow_down(run.nodes, sync_s)
    run.wait(3 * sync_s)
    term = run.term()
    run.kill_leader()
    run.wait(2 + 8 * sync_s, lambda: run.cluster.leader and run.cluster.leader.engine.is_serving)
    assert run.cluster.leader is not None
    assert run.term() <= term + 2
    run.written.clear()
    run.wait(1 + 4 * sync_s, lambda: run.written)
    assert run.written


@SEEDS
def test_cluster_replaces_a_killed_leader_if_one_of_two_survivors_is_slow(seed: int) -> None:
    run = Run(seed).start_clients()
    slow_down([node for node in run.nodes if node is not run.cluster.leader][:1], 2.0)
    run.wait(1.0)
    run.kill_leader()
    run.wait(15.0, lambda: run.written)
    assert run.written


@SLOW
def test_cluster_forms_if_all_disks_are_slow(sync_s: float) -> None:
    run = Run(1)
    slow_down(run.nodes, sync_s)
    run.start_clients().wait(5 * sync_s, lambda: run.written)
    assert run.written
    assert run.term() <= 2


@SLOW
def test_cluster_replaces_a_leader_whose_disk_stalls_among_slow_ones(sync_s: float) -> None:
    run = Run(1).start_clients()
    slow_down(run.nodes, sync_s)
    run.wait(3 * sync_s)
    leader = run.leader()
    slow_down([leader], 1_000.0)
    run.wait(3 + 12 * sync_s, lambda: run.cluster.leader not in {None, leader})
    assert run.cluster.leader not in {None, leader}


@pytest.mark.parametrize("sync_s", [0.45, 0.7, 2.0])
def test_problems_report_slow_writes_and_no_stall_if_all_disks_are_slow(sync_s: float) -> None:
    run = Run(1).start_clients()
    slow_down(run.nodes, sync_s)
    run.wait(2 + 3 * sync_s)
    for node in 3 * run.nodes:
        assert run.problems(node) == [("warning", "Writes are slow because the disks are slow")]
    slow_down(run.nodes, 0.001)
    run.wait(2 + 3 * sync_s)
    assert [run.problems(node) for node in run.nodes] == [[], [], []]


def test_problems_report_an_outage_if_all_slow_disks_stall() -> None:
    run = Run(1).start_clients()
    slow_down(run.nodes, 0.7)
    run.wait(4.0)
    slow_down(run.nodes, 1_000.0)
    run.wait(8.0)
    assert run.problems(run.leader())[0][0] == "critical"


def test_problems_are_critical_if_slow_disks_make_writes_time_out() -> None:
    run = Run(1).start_clients()
    slow_down(run.nodes, 10.0)
    run.wait(30.0)
    assert run.problems(run.leader()) == [
        ("critical", "Writes are slow because the disks are slow")
    ]


@SLOW
def test_disk_watch_logs_slow_disks_once_and_then_no_stall(sync_s: float) -> None:
    run = Run(1).start_clients()
    with mock.patch("raftq_cluster.backends.raft.health.disk_watch._log") as log:
        slow_down(run.nodes, sync_s)
        run.wait(2 + 3 * sync_s)
        assert sum("writes are slow" in call.args[0] for call in log.warning.mock_calls) == 3
        # Discard the log messages so far, because a node takes its first slow sync for a stalled disk until it
        # completes.
        log.reset_mock()
        run.wait(10 * sync_s)
        assert log.mock_calls == []
        slow_down(run.nodes, 0.001)
        run.wait(2 + 3 * sync_s)
        assert log.info.mock_calls == 3 * [mock.call("the disks are no longer slow")]


def _inject_all_disks_slow() -> Run:
    run = Run(1).start_clients()
    run.wait(1.0)
    all_disks_slow(run.simulation.context, Random(0))  # 2 s per sync
    run.simulation.until(80.0, lambda: not run.simulation.context.are_disks_slow)
    return run


def test_all_disks_slow_sees_a_failover_and_no_violation() -> None:
    cluster = _inject_all_disks_slow().cluster
    assert cluster.checker.violations == []
    assert cluster.coverage.counts["failovers with all disks slow"] == 1


@pytest.mark.parametrize(
    ("target", "mutant", "violation"),
    [
        ("consensus.elections.Elections._awaits_votes", lambda *_: False, "was not replaced"),
        ("engine.engine.Engine.allowance_s", -4, "no progress"),
    ],
)
@pytest.mark.weekly
def test_all_disks_slow_catches_a_mutant(
    monkeypatch: pytest.MonkeyPatch, target: str, mutant: object, violation: str
) -> None:
    monkeypatch.setattr(f"raftq_cluster.backends.raft.{target}", mutant)
    (message,) = _inject_all_disks_slow().cluster.checker.violations
    assert violation in message


@SLOW
def test_transfer_moves_the_leadership_if_all_disks_are_slow(sync_s: float) -> None:
    run = Run(1).start_clients()
    slow_down(run.nodes, sync_s)
    run.wait(3 * sync_s)
    leader = run.leader()
    # Begin the leadership transfer at the worst moment: just after an append, which the next leader has yet to sync.
    log = leader.engine._config_log.memory
    last_index = log.last_index
    run.wait(3 * sync_s, lambda: log.last_index > last_index)
    leader.process.deliver(leader.engine.transfer.begin_to_best)
    run.wait(2 + 8 * sync_s, lambda: run.cluster.leader not in {None, leader})
    assert run.cluster.leader not in {None, leader}
