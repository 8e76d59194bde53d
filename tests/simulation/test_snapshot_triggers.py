"""Nodes take extra snapshots so that they restart faster. These snapshots must not lose data or cause an outage."""

import errno
from collections.abc import Iterator
from itertools import count

import pytest

from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.core import operations as op
from tests.simulation.node import SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify
from tests.support.virtual.disk import Fault

TASKS = 20


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Disable rolling upgrades, because they restart nodes in the middle of a test.
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    with simulation_environment():
        yield


def formed(nodes: int, cpu_step_s: float, **limits: int) -> Run:
    """Return a cluster in which the size of the log causes no snapshot."""
    run = Run(1, nodes)
    run.cluster.compaction_limits = CompactionLimits(**limits)
    run.cluster.cpu_step_s = cpu_step_s
    return run.form()


def with_long_replay(nodes: int) -> tuple[Run, SimNode]:
    """Return a cluster and its leader, whose log replay is just slow enough to trigger a snapshot at shutdown."""
    run = formed(nodes, 0.0)
    leader = run.leader()
    insert = modify(inserts=[op.Insert("/a", f"t{number}") for number in range(TASKS)])
    run.result(leader, lambda: leader.service.run([insert]))
    leader.running.applier.cpu_s += 0.9
    return run, leader


def await_restart(run: Run, node: SimNode) -> int:
    """Check that a node comes back with all tasks, and return the log index of the snapshot that it has loaded."""
    run.wait(10.0, lambda: node.incarnations == 2 and node.is_serving)
    assert node.incarnations == 2
    assert len(node.running.applier.machine.tasks) == TASKS
    return int(node.running._compactor._last_index)


@pytest.mark.parametrize("changes_leader", [False, True])
def test_follower_catches_up_from_the_log_after_ten_seconds(changes_leader: bool) -> None:
    # A leader keeps the log entries that a lagging follower needs, even if ``bytes_kept`` is 0. Other nodes keep only
    # ``bytes_kept`` of their log. So use the default value if one of those nodes will become the leader.
    bytes_kept = CompactionLimits().bytes_kept if changes_leader else 0
    run = formed(3, 0.05, entries_kept=0, bytes_kept=bytes_kept).start_clients()
    counts = run.cluster.coverage.counts
    run.wait(1.0)
    follower = run.follower()
    follower.kill("away")
    run.wait(10.0)
    assert counts["snapshots by replay time"] >= 4
    index = run.leader().running.applier.index
    if changes_leader:
        run.kill_leader()
    assert not follower.is_alive
    follower.start()
    run.wait(10.0, lambda: follower.is_serving and follower.running.applier.index >= index)
    assert follower.running.applier.index >= index
    assert counts["snapshots installed"] == 0


def test_stop_transfers_leadership_and_disconnects_before_the_snapshot() -> None:
    run, leader = with_long_replay(3)
    index = leader.running.applier.index
    leader.stop()
    run.wait(1.0, lambda: run.cluster.coverage.counts["snapshots at a stop"])
    leader.process.pause()  # as if the snapshot took long
    run.wait(0.1)  # less than an election timeout
    assert run.leader() is not leader
    assert not run.leader().engine.consensus.replication._peers[leader.name].is_up
    leader.process.resume()
    assert await_restart(run, leader) >= index


def test_stop_takes_no_snapshot_after_a_fatal_error() -> None:
    run, node = with_long_replay(1)
    node.engine.stop("the state has diverged")
    node.stop()
    assert await_restart(run, node) == 0


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EIO])
def test_stop_loses_nothing_if_the_snapshot_fails(error: int) -> None:
    run, node = with_long_replay(1)
    node.disk.faults.append(Fault("write", error, name=".snap", times=1))
    node.stop()
    assert await_restart(run, node) == 0
    assert run.cluster.coverage.counts["snapshots at a stop"] == 1


def test_stop_loses_nothing_in_a_power_cut_at_any_file_operation() -> None:
    has_snapshot = set()
    for calls in count(1):
        run, node = with_long_replay(1)
        node.disk.cut_at = node.disk.calls + calls
        node.stop()
        index = await_restart(run, node)
        if not run.cluster.coverage.faults["(power cut during I/O)"]:
            break
        has_snapshot.add(index > 0)
    assert has_snapshot == {False, True}
