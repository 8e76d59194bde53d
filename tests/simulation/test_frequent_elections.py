"""``raftq check`` reports frequent elections, although the cluster has a leader whenever it is asked."""

from collections.abc import Iterator

import pytest

from raftq_cluster.backends.raft.health import election_rate
from raftq_cluster.backends.raft.health.election_rate import MAX_TERMS
from tests.simulation.simulation import simulation_environment
from tests.simulation.steady_run import Run


@pytest.fixture(autouse=True)
def _virtual_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr("tests.simulation.cluster.UPGRADE_SHARE", 0.0)  # upgrades restart nodes
    with simulation_environment():
        yield


@pytest.mark.slow
def test_problems_report_frequent_elections_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Run(1).form()
    run.wait(2.0)
    for _ in range(MAX_TERMS + 1):
        assert not any("elections" in what for _, what in run.problems(run.leader()))
        run.cluster.run_as_operator(run.cluster.transfer)
        run.wait(2.0)
    ((severity, what),) = run.problems(run.leader())
    assert severity == "warning"
    assert what.startswith("Elections are frequent")
    monkeypatch.setattr(election_rate, "WINDOW_S", 5.0)
    run.wait(5.0)
    assert run.problems(run.leader()) == []
