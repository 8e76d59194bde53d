"""The leader keeps its log for a member that is away, within limits on time, disk space and memory."""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import count
from unittest import mock

import pytest

from raftq_cluster.backends.member_changes import BanMember, ReplaceMember
from raftq_cluster.backends.raft.node.environment import NodeEnvironment
from raftq_cluster.backends.raft.snapshots import compaction
from raftq_cluster.backends.raft.snapshots.compaction import ABSENT_S, LAGGING_S, CompactionLimits
from raftq_cluster.backends.values.source import SpillLimits
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified, Outcome
from tests.simulation.node import DIRECTORY, SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify, target

# The sizes are about a thousandth of the real ones.
RESERVE_BYTES = 64 << 10
SEGMENT_BYTES = RESERVE_BYTES // 4
LIMITS = CompactionLimits(
    min_bytes_between=32 << 10,
    entries_kept=0,
    bytes_kept=8 << 10,
    bytes_lagging=64 << 10,
    min_early_bytes=SEGMENT_BYTES,
    min_disk_free_bytes=RESERVE_BYTES,
)
VALUE_BYTES = 4 << 10
BACKLOG_BYTES = 400 << 10
IDS = (f"t{number}" for number in count())

pytestmark = pytest.mark.slow


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Three nodes with a backlog in value files."""
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    with simulation_environment():
        run = Run(1)
        cluster = run.cluster
        cluster.compaction_limits, cluster.segment_bytes = LIMITS, SEGMENT_BYTES
        cluster.spill_limits = SpillLimits(512, 16 << 10, 0)
        cluster.limits = replace(cluster.limits, min_disk_free_bytes=RESERVE_BYTES)
        run.form()
        for _ in range(BACKLOG_BYTES // VALUE_BYTES):
            insert(run)
        run.wait(2.0)
        yield run


def submit(run: Run, operation: op.Operation) -> Outcome:
    leader = run.leader()
    outcome: Outcome = run.result(leader, lambda: leader.service.run([operation]))[1][0]
    return outcome


def insert(run: Run, size_bytes: int = VALUE_BYTES) -> Modified:
    task = op.Insert("/q", next(IDS), value=bytes(size_bytes), encoding=op.BYTES)
    outcome = submit(run, modify(inserts=[task]))
    assert isinstance(outcome, Modified), outcome
    return outcome


def pass_through(run: Run, size_bytes: int) -> None:
    """Let the log grow by this much, without letting the state grow."""
    for _ in range(size_bytes // VALUE_BYTES):
        submit(run, modify(deletes=[*map(target, insert(run).inserted)]))
        run.wait(0.1)


def stop(run: Run, node: SimNode) -> SimNode:
    """Stop a node gracefully, and keep it down."""
    node.may_start = False
    node.stop()
    run.wait(5.0, lambda: not node.is_alive and run.cluster.leader)
    return node


def snapshots_on_return(run: Run, node: SimNode) -> int:
    """Start a node, and return how many snapshots it needs to catch up."""
    index = run.leader().running.applier.index
    node.may_start = True
    node.start()
    run.wait(20.0, lambda: node.is_serving and node.running.applier.index >= index)
    assert node.running.applier.index >= index
    return run.cluster.coverage.counts["snapshots installed"]


def restart_with_little_memory(run: Run, monkeypatch: pytest.MonkeyPatch, max_entries: int) -> None:
    """Restart all nodes with a memory limit that allows this many log entries for an absent member."""
    max_memory_bytes = 100 << 10
    monkeypatch.setattr(compaction, "MEMORY_PER_LAGGING_ENTRY", max_memory_bytes // max_entries)
    small = partial(NodeEnvironment, max_memory_bytes=max_memory_bytes)
    monkeypatch.setattr("tests.simulation.node.NodeEnvironment", small)
    monkeypatch.setattr(compaction, "MIN_ENTRIES_LAGGING", 0)
    for node in run.nodes:
        snapshots_on_return(run, stop(run, node))


def log_bytes(node: SimNode) -> int:
    return sum(node.disk.sizes(".log"))


def test_follower_catches_up_from_the_log_after_ten_minutes(run: Run) -> None:
    follower = stop(run, run.follower())
    run.wait(600.0)
    pass_through(run, BACKLOG_BYTES // 2)
    assert snapshots_on_return(run, follower) == 0


@pytest.mark.parametrize("closing_s", [0.0, 0.1])
def test_stopped_leader_catches_up_from_the_log(run: Run, closing_s: float) -> None:
    """While the leader closes its connections, its successor may send it an entry that it no longer accepts."""
    leader = run.leader()
    disconnect = leader.network.stop

    async def disconnect_later() -> None:
        await asyncio.sleep(closing_s)
        await disconnect()

    with mock.patch.object(leader.network, "stop", disconnect_later):
        stop(run, leader)
    pass_through(run, BACKLOG_BYTES // 2)
    assert snapshots_on_return(run, leader) == 0


def test_log_for_a_dead_member_is_dropped_after_the_time_limit(run: Run) -> None:
    stop(run, run.follower())
    pass_through(run, BACKLOG_BYTES)
    assert log_bytes(run.leader()) > BACKLOG_BYTES
    run.wait(LAGGING_S)
    assert log_bytes(run.leader()) < BACKLOG_BYTES // 4


def test_log_for_a_dead_member_is_dropped_at_twice_the_size_of_the_state(run: Run) -> None:
    stop(run, run.follower())
    sizes = []
    for _ in range(12):
        pass_through(run, BACKLOG_BYTES // 4)
        sizes.append(log_bytes(run.leader()))
    assert BACKLOG_BYTES < max(sizes) < 3 * BACKLOG_BYTES
    # From then on, the log grows only from one snapshot to the next.
    assert min(sizes[-3:]) < BACKLOG_BYTES // 4
    assert max(sizes[-3:]) < BACKLOG_BYTES // 2


def test_log_for_a_dead_member_is_limited_by_the_memory_for_tasks(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    max_entries = 100
    restart_with_little_memory(run, monkeypatch, max_entries)
    stop(run, run.follower())
    run.wait(ABSENT_S)
    lengths = []
    for _ in range(max_entries):
        pass_through(run, VALUE_BYTES)  # two entries
        lengths.append(len(run.leader().running._wal.memory))
    assert max_entries < max(lengths) < 1.5 * max_entries


@pytest.mark.parametrize("free_bytes", [3 * RESERVE_BYTES, 7 * RESERVE_BYTES])
def test_log_for_a_dead_member_does_not_fill_a_small_disk(run: Run, free_bytes: int) -> None:
    stop(run, run.follower())
    leader = run.leader()
    leader.disk.resize(leader.disk.used_bytes() + free_bytes)
    for _ in range(2 * BACKLOG_BYTES // VALUE_BYTES):
        pass_through(run, VALUE_BYTES)
        assert leader.disk.free_bytes(DIRECTORY) > RESERVE_BYTES
    assert run.leader() is leader


def test_log_for_a_dead_member_leaves_space_for_a_large_insert(run: Run) -> None:
    stop(run, run.follower())
    leader = run.leader()
    leader.disk.resize(leader.disk.used_bytes() + 12 * RESERVE_BYTES)
    pass_through(run, 8 * RESERVE_BYTES)
    run.wait(3.0)
    insert(run, 4 * RESERVE_BYTES)
    insert(run)


def test_log_for_a_dead_member_counts_as_room_for_new_tasks(run: Run) -> None:
    """Storage quotas and the warning about a filling disk are computed from the room."""
    stop(run, run.follower())
    leader = run.leader()
    leader.disk.resize(leader.disk.used_bytes() + 4 * BACKLOG_BYTES)
    run.wait(2.0)
    room_bytes = leader.running.capacity.load().disk_room.size_bytes
    pass_through(run, BACKLOG_BYTES)
    run.wait(2.0)
    assert log_bytes(leader) > BACKLOG_BYTES
    assert leader.running.capacity.load().disk_room.size_bytes > room_bytes - BACKLOG_BYTES // 4


def test_dropped_log_counts_as_room_until_it_is_deleted(run: Run) -> None:
    stop(run, run.follower())
    leader = run.leader()
    leader.disk.resize(leader.disk.used_bytes() + 4 * BACKLOG_BYTES)
    run.wait(2.0)
    rooms, log_sizes = [], []
    for _ in range(3 * BACKLOG_BYTES // VALUE_BYTES):
        pass_through(run, VALUE_BYTES)
        rooms.append(leader.running.capacity.load().disk_room.size_bytes)
        log_sizes.append(log_bytes(leader))
    assert log_sizes[-1] < max(log_sizes) - BACKLOG_BYTES
    assert max(rooms) - min(rooms) < 1.5 * BACKLOG_BYTES  # the dropped log has twice that size


@pytest.mark.parametrize("shortage", ["memory", "disk"])
def test_limits_for_a_dead_member_do_not_restart_a_snapshot_transfer(
    run: Run, monkeypatch: pytest.MonkeyPatch, shortage: str
) -> None:
    """The link is twice as fast as the writes, so the follower catches up while they go on."""
    if shortage == "memory":
        restart_with_little_memory(run, monkeypatch, 20)
    follower, leader = stop(run, run.follower()), run.leader()
    pass_through(run, 3 * BACKLOG_BYTES)
    if shortage == "disk":
        leader.disk.resize(leader.disk.used_bytes() + 9 * RESERVE_BYTES)
    run.cluster.fabric.path(leader.name, follower.name).bytes_per_s = 2 * 10 * VALUE_BYTES
    follower.may_start = True
    follower.start()
    pass_through(run, 2 * BACKLOG_BYTES)
    assert run.cluster.coverage.counts["snapshots installed"] == 1
    assert follower.running.applier.index > leader.running.applier.index - 10


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_running_voter_is_replaced_only_after_the_lost_one_has_returned(role: str) -> None:
    with simulation_environment():
        run = Run(1).form()
        cluster, leader = run.cluster, run.leader()
        lost, follower = (node for node in run.nodes if node is not leader)
        stop(run, lost)
        old = leader if role == "leader" else follower
        cluster.run_as_operator(lambda: cluster.replace(old.name))
        run.wait(30.0)
        assert (cluster.member_ids(), cluster.leader) == (["n1", "n2", "n3", "n4"], leader)
        snapshots_on_return(run, lost)
        cluster.run_as_operator(lambda: cluster.change(ReplaceMember(old.name, "n4")))
        run.wait(30.0, lambda: old.is_removed)
        assert old.is_removed


def test_member_that_knows_no_remaining_member_finds_the_cluster_with_join() -> None:
    with simulation_environment():
        run = Run(1).form()
        cluster = run.cluster
        n1, n2, n3 = run.nodes
        n2.kill("killed")
        run.wait(3.0)
        cluster.run_as_operator(lambda: cluster.replace("n1"))  # adds n4, but cannot remove n1
        run.wait(10.0)
        cluster.run_as_operator(lambda: cluster.change(BanMember("n1", undo=False)))
        run.wait(30.0, lambda: n1.is_removed)
        n3.kill("its disk has failed")
        n3.is_damaged = True
        n2.start()
        run.wait(15.0)
        assert (cluster.member_ids(), cluster.leader) == (["n2", "n3", "n4"], None)
        cluster.help_stranded_members()
        run.wait(15.0, lambda: n2.is_serving and n2.backend.status().ready)
        assert n2.backend.status().ready
