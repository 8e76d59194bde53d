"""A follower clears its value files to make space for a snapshot, and then catches up from a log instead."""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager
from random import Random
from unittest import mock

import pytest

from raftq_cluster.backends.raft.snapshots.compaction import CompactionLimits
from raftq_cluster.backends.raft.storage.errors import StorageFullError
from raftq_cluster.backends.raft.storage.value_files import ValueFiles
from raftq_cluster.backends.raft.values.cleared import ClearedValues
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.queries import Tasks
from tests.simulation.node import DIRECTORY, SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify
from tests.support.virtual.disk import Loss

VALUES = {f"t{number}": Random(number).randbytes(20_000) for number in range(50)}
ROOM_BYTES = 500_000  # too little for a second copy of the values

pytestmark = pytest.mark.slow


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Three nodes whose snapshots refer to ``VALUES`` in value files."""
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    limits = CompactionLimits(min_disk_free_bytes=64 << 10)
    monkeypatch.setattr("tests.simulation.cluster._random_log_limits", lambda _: (limits, 8 << 10))
    monkeypatch.setattr("tests.simulation.node.spill_limits", lambda _: SpillLimits(512, 0, 0))
    monkeypatch.setattr("raftq_cluster.backends.raft.values.cleared.BATCH_BYTES", 30_000)
    with simulation_environment():
        run = Run(1).form()
        for id_, value in VALUES.items():
            insert(run, id_, value)
        run.wait(1.0)
        for node in run.nodes:
            node.take_snapshot()
        run.wait(2.0)
        for node in run.nodes:
            restart(run, node)  # ends the lasting effect of ``take_snapshot``
        yield run


def insert(run: Run, id_: str, value: bytes) -> None:
    leader = run.leader()
    operation = modify(inserts=[op.Insert("/q", id_, value=value, encoding=op.BYTES)])
    _, [outcome] = run.result(leader, lambda: leader.service.run([operation]))
    assert isinstance(outcome, Modified)


def restart(run: Run, node: SimNode) -> None:
    node.kill("killed")
    node.start()
    run.wait(3.0)


def has_cleared_files(node: SimNode) -> bool:
    disk = node.disk
    return any(path.suffix == ".val" and not disk.content(path) for path in disk.paths())


def fall_behind(run: Run, follower: SimNode, leader: SimNode) -> None:
    """Make ``follower`` need a snapshot that does not fit beside its value files. Stop once it has cleared them.

    The third node still has the log entries that the follower needs.
    """
    run.cluster.run_as_operator(lambda: run.cluster.transfer(leader.name))
    run.wait(1.0)
    assert run.leader() is leader
    follower.kill("killed")
    insert(run, f"missed by {follower.name}", b"")
    leader.take_snapshot()
    run.wait(1.0)
    follower.disk.resize(follower.disk.used_bytes() + ROOM_BYTES)
    follower.start()
    run.wait(5.0, lambda: has_cleared_files(follower))


def interrupt_snapshot(run: Run, follower: SimNode, leader: SimNode) -> None:
    """Let ``follower`` clear its files for a snapshot, kill the sender, and let the follower catch up from a log."""
    fall_behind(run, follower, leader)
    assert has_cleared_files(follower)
    leader.kill("killed")
    follower.disk.resize(1 << 30)
    run.wait(5.0)
    restart(run, leader)


def without_fetching() -> AbstractContextManager[object]:
    return mock.patch.object(ClearedValues, "tick")


def values_of(run: Run, node: SimNode) -> dict[str, bytes]:
    query = Tasks("/q", "", tuple(VALUES), len(VALUES), omit_values=False)
    return {row.id: row.data for row in run.result(node, lambda: node.backend.read(query)).value}


def test_values_survive_if_every_node_clears_its_files_in_turn(run: Run) -> None:
    n1, n2, n3 = run.nodes
    for follower, leader in ((n1, n2), (n2, n3), (n3, n1)):
        interrupt_snapshot(run, follower, leader)
    assert values_of(run, n1) == VALUES


@pytest.mark.parametrize("leader", ["n1", "n2"])
def test_follower_clears_its_files_only_when_no_other_node_lacks_values(
    run: Run, leader: str
) -> None:
    n1, n2, n3 = run.nodes
    with without_fetching():
        interrupt_snapshot(run, n1, n2)
        fall_behind(run, n3, run.cluster.nodes[leader])
        assert not has_cleared_files(n3)
    run.wait(30.0)
    assert values_of(run, n3) == VALUES


def test_node_warns_until_it_has_its_own_copy_again(run: Run) -> None:
    """Neither reading the values nor a restart lets the node forget that it lacks them."""
    n1, n2, n3 = run.nodes
    with without_fetching():
        interrupt_snapshot(run, n1, n2)
        assert values_of(run, n1) == VALUES
        restart(run, n1)
        [(severity, problem)] = run.problems(n1)
        assert severity == "warning"
        assert "empty value files" in problem
    run.wait(4.0)
    assert run.problems(n1) == []
    n1.cut_power(Loss.EVERYTHING)
    for node in (n2, n3):
        node.running.rpc.serve("value", lambda *_: pytest.fail("n1 lacks a value"))
    restart(run, n1)
    assert values_of(run, n1) == VALUES


def test_node_fetches_values_only_when_it_has_space(run: Run) -> None:
    n1, n2, _ = run.nodes
    with without_fetching():
        interrupt_snapshot(run, n1, n2)
    n1.disk.resize(n1.disk.used_bytes() + ROOM_BYTES)
    run.wait(30.0)
    assert has_cleared_files(n1)
    assert n1.disk.free_bytes(DIRECTORY) > 0
    assert values_of(run, n1) == VALUES
    n1.disk.resize(1 << 30)
    run.wait(5.0)
    assert not has_cleared_files(n1)


def test_node_fetches_values_if_clearing_has_failed_halfway(run: Run) -> None:
    n1, n2, _ = run.nodes
    clear = ValueFiles.clear

    def fail_halfway(files: ValueFiles, numbers: list[int]) -> None:
        clear(files, numbers[:10])
        raise StorageFullError(DIRECTORY, "no file descriptor is left")

    with mock.patch.object(ValueFiles, "clear", fail_halfway):
        interrupt_snapshot(run, n1, n2)
    run.wait(5.0)
    assert not has_cleared_files(n1)


def test_slow_peers_do_not_delay_the_writes_of_a_node_that_fetches(run: Run) -> None:
    n1, n2, n3 = run.nodes
    with without_fetching():
        interrupt_snapshot(run, n1, n2)
        run.cluster.run_as_operator(lambda: run.cluster.transfer(n1.name))
        run.wait(1.0)
    for node in (n2, n3):
        node.running.rpc.serve("value", lambda *_: asyncio.sleep(60.0))
    run.wait(1.1)
    began_s = run.cluster.world.now_s
    for number in range(5):
        insert(run, f"new{number}", bytes(20_000))
    assert run.cluster.world.now_s < began_s + 0.5
