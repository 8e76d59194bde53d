"""A node that restarts without a quorum must not serve older data than before. It may refuse to answer instead."""

from collections.abc import Iterator

import pytest

from raftq_cluster.apis.diagnostics.problems import find_problems
from raftq_cluster.backends.raft.messages import AppendEntries, encode
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Queues
from raftq_cluster.service.refusals import Refusal
from tests.simulation.node import SimNode
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run
from tests.support.state_machine.task_table import modify
from tests.support.virtual.disk import Loss

TASKS = 5


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    # Disable rolling upgrades, because they restart nodes in the middle of a test.
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)
    with simulation_environment():
        yield


def survivor(*, idle_s: float, is_leader: bool = True) -> tuple[Run, SimNode]:
    """Insert tasks through a node, cut the power of all nodes ``idle_s`` later, and restart only that node."""
    run = Run(1).form()
    node = run.leader() if is_leader else run.follower()
    for number in range(TASKS):
        insert = modify(inserts=[op.Insert("/a", f"t{number}")])
        run.result(node, lambda insert=insert: node.service.run([insert]))  # type: ignore[misc]
    run.wait(idle_s)
    for member in run.nodes:
        member.may_start = member is node
        member.cut_power(Loss.EVERYTHING)
    node.start()
    run.wait(10.0, lambda: node.is_serving)
    return run, node


def stale_count(run: Run, node: SimNode) -> int:
    answer = run.result(node, lambda: node.service.read(Queues((), (), 1), stale=True))
    return sum(queue.tasks for queue in answer.value)


@pytest.mark.parametrize("is_leader", [True, False])
def test_restart_without_quorum_restores_the_committed_state(is_leader: bool) -> None:
    assert stale_count(*survivor(idle_s=2.5, is_leader=is_leader)) == TASKS


@pytest.mark.parametrize("is_leader", [True, False])
def test_restart_that_lost_the_commit_index_refuses_reads_until_there_is_a_quorum(
    is_leader: bool,
) -> None:
    run, node = survivor(idle_s=0.0, is_leader=is_leader)
    with pytest.raises(Refusal, match="raftqd force-new-cluster"):
        stale_count(run, node)
    with pytest.raises(Refusal, match="raftqd force-new-cluster"):
        run.result(node, lambda: anext(node.service.export(stale=True)))
    for other in run.nodes:
        other.may_start = True
        other.start()
    run.wait(10.0, lambda: node.backend.status().ready)
    assert stale_count(run, node) == TASKS


@pytest.mark.parametrize("idle_s", [0.0, 2.5])
def test_find_problems_names_the_recovery_procedure_without_a_quorum(idle_s: float) -> None:
    run, node = survivor(idle_s=idle_s)
    _, (problem, *_) = run.result(node, lambda: find_problems(node.service))
    assert problem.severity == "critical"
    assert "raftqd force-new-cluster" in f"{problem.why} {problem.do}"


def test_restarted_node_stops_if_a_leader_lacks_its_committed_entries() -> None:
    run, node = survivor(idle_s=2.5)
    running = node.running
    log = node.probe.wal.memory
    term = log.last_term + 1
    before = log.last_index - 1
    append = AppendEntries(term, 1, 0, 0, before, log.term_at(before), True, ((term, b"\1"),))
    peer = next(other.name for other in run.nodes if other is not node)
    node.process.deliver(lambda: running.engine.on_frame(peer, encode(append)))
    run.simulation.until(run.cluster.world.now_s + 0.1)
    (violation,) = run.cluster.checker.violations
    assert "stopped unexpectedly" in violation
    assert running.statuses.has_lost_commits
    assert log.last_term == term - 1
