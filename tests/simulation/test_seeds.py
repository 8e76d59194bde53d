"""Short simulations for CI, and tests of determinism and shrinking.

``scripts/simulate`` runs any number of longer simulations.
"""

import asyncio
import os
import subprocess
import sys

import pytest

from raftq_cluster.core.tables.indexes.rate_tokens import RateLimits
from tests.simulation import scenarios
from tests.simulation.__main__ import arguments, requested_runs
from tests.simulation.clients import RECORDED_CLIENTS, BurstProducer
from tests.simulation.coverage import Coverage
from tests.simulation.faults.schedule import PlannedFault
from tests.simulation.options import Options
from tests.simulation.shrinking import Shrinker
from tests.simulation.simulation import Result, simulate
from tests.support.samples import bounded

SECONDS = bounded(4.0, 12.0)
SEEDS = bounded([3], range(1, 11))

ONE_HASH = """
from tests.simulation.options import Options
from tests.simulation.simulation import simulate
print(simulate(Options({seed}, 3, {seconds})).trace_hash)
"""


@pytest.mark.slow
# The reduced test run skips three-node clusters, because test_simulated_mutants.py already simulates them.
@pytest.mark.parametrize("nodes", bounded([5], [3, 5]))
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.proof
def test_simulate_finds_no_violation(seed: int, nodes: int) -> None:
    result = simulate(Options(seed, nodes, SECONDS))
    assert result.violations == [], result.options.command()


@pytest.mark.slow
def test_simulate_finds_no_violation_on_single_node() -> None:
    for seed in SEEDS:
        result = simulate(Options(seed, 1, SECONDS))
        assert result.violations == [], result.options.command()


@pytest.mark.slow
def test_simulate_finds_no_violation_across_rules_upgrade() -> None:
    result = simulate(Options(41, 3, 8.0))
    assert result.violations == []
    assert result.counts["raised log formats"] == 1


@pytest.mark.slow
@pytest.mark.weekly
def test_simulate_is_deterministic_under_any_hash_seed() -> None:
    other = "1" if os.environ.get("PYTHONHASHSEED") != "1" else "2"
    process = subprocess.run(
        [sys.executable, "-c", ONE_HASH.format(seed=5, seconds=3.0)],
        env={**os.environ, "PYTHONHASHSEED": other, "PYTHONPATH": os.pathsep.join(sys.path)},
        check=True,
        capture_output=True,
        text=True,
    )
    assert simulate(Options(5, 3, 3.0)).trace_hash == process.stdout.strip()


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize(
    ("of_leader", "stops_clocks"), [(False, True), (True, False), (True, True)]
)
def test_pause_that_outlasts_the_keys_doubles_no_write(of_leader: bool, stops_clocks: bool) -> None:
    assert scenarios.a_pause_outlasts_the_keys(of_leader=of_leader, stops_clocks=stops_clocks) == ""


@pytest.mark.slow
def test_backlog_of_tiny_tasks_drains_from_five_unequal_disks() -> None:
    assert scenarios.tiny_tasks_fill_three_of_five_disks() == ""


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize(
    "seed", [152_006, 152_009, 161_003], ids=["slow disks", "long backlog", "full follower"]
)
def test_simulate_accepts_slow_but_steady_progress(seed: int) -> None:
    assert simulate(Options(seed, 3, 60.0)).violations == []


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize("seed", [161_008, 161_191], ids=["short log", "long log"])
def test_full_follower_catches_up_under_writes_if_the_state_has_hardly_shrunk(seed: int) -> None:
    assert simulate(Options(seed, 3, 60.0)).violations == []


@pytest.mark.slow
@pytest.mark.weekly
def test_pause_of_the_fault_schedule_does_not_end_the_long_pause() -> None:
    assert simulate(Options(161_055, 3, 60.0)).violations == []


@pytest.mark.slow
def test_follower_that_fills_up_during_each_transfer_gets_newer_snapshot() -> None:
    """The leader must stop resending a snapshot that is too large for the follower's disk.

    With this seed, each transfer makes progress until the disk is full, so the leader never sees it as stalled.
    """
    assert simulate(Options(93_019, 3, 60.0, faults=(), clients=())).violations == []


@pytest.mark.slow
@pytest.mark.weekly
def test_simulate_ends_a_long_run_with_a_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.simulation.BACKLOG_FROM_S", 3.0)
    result = simulate(Options(5, 3, 3.0, clients=(0, 4)))
    assert result.violations == []
    assert result.counts["tasks in backlogs that filled the disks"] > 0


@pytest.mark.slow
@pytest.mark.weekly
def test_simulate_can_run_without_faults() -> None:
    # Avoid seed 5, whose upgrade restarts the nodes.
    result = simulate(Options(6, 3, 8.0, faults=(), clients=(0, 4)))
    assert result.violations == []
    assert result.counts["faults"] == 0
    assert result.counts["elected leaders"] == 1


@pytest.mark.slow
@pytest.mark.weekly
def test_simulate_progresses_with_each_client_kind_alone() -> None:
    for clients in ((13, 14, 15, 16), (19, 20, 21, 16), (8, 9, 10, 11)):
        assert simulate(Options(1, 3, 4.0, faults=(), clients=clients)).violations == []


@pytest.mark.slow
@pytest.mark.weekly
def test_feature_clients_catch_a_snapshot_without_used_rate_tokens(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(RateLimits, "items", lambda _self: iter(()))
    clients = tuple(range(len(RECORDED_CLIENTS), len(RECORDED_CLIENTS) + 4))
    # Try many seeds, because each new API field changes the generated requests, and so which seeds catch the bug.
    runs = (simulate(Options(seed, 3, 15.0, clients=clients)) for seed in range(80, 150))
    violation = next(violation for run in runs for violation in run.violations)
    assert any(text in violation for text in ("digest", "differs", "divergent state"))


@pytest.mark.slow
@pytest.mark.weekly
def test_simulate_reports_client_that_never_gets_response(monkeypatch: pytest.MonkeyPatch) -> None:
    async def wait_for_ever(_client: BurstProducer) -> None:
        await asyncio.get_running_loop().create_future()

    monkeypatch.setattr(BurstProducer, "step", wait_for_ever)
    (message,) = simulate(Options(1, 3, 4.0, faults=())).violations
    assert "['c0', 'c1', 'c2', 'c3'] are still waiting for a response" in message


@pytest.mark.weekly
def test_shrink_does_not_turn_lost_task_into_stall() -> None:
    def run(options: Options) -> Result:
        """Fake a run that never makes progress, and also loses a task if fault 3 is included."""
        chosen = range(10) if options.faults is None else options.faults
        violations = ["no progress: none", *(["lost: v1"] if 3 in chosen else [])]
        planned = [PlannedFault(number, 1.0, "kill") for number in range(10)]
        return Result(options, "", violations, "", [], 100.0, planned, 5, Coverage())

    smaller = Shrinker(run, lambda _line: None).shrink(run(Options(9, 3, 60.0)))
    assert smaller.options.faults == (3,)


def test_options_command_reproduces_run(monkeypatch: pytest.MonkeyPatch) -> None:
    for seconds in (14.0, 8.0, 20.0, 60.0, 100.0):
        options = Options(7, 5, seconds, (1, 2), ())
        monkeypatch.setattr("sys.argv", options.command().split())
        assert requested_runs(arguments()) == [options]


@pytest.mark.weekly
def test_shrink_minimizes_failing_run() -> None:
    def run(options: Options) -> Result:
        """Fake a run that fails if it includes faults 3 and 7 and client 2."""
        chosen = range(10) if options.faults is None else options.faults
        clients = range(5) if options.clients is None else options.clients
        violations = ["a violation"] if {3, 7} <= {*chosen} and 2 in clients else []
        planned = [PlannedFault(number, 1.0, "kill") for number in range(10)]
        return Result(options, "", violations, "", [], 100.0, planned, 5, Coverage())

    lines: list[str] = []
    smaller = Shrinker(run, lines.append).shrink(run(Options(9, 3, 60.0)))
    assert smaller.options == Options(9, 3, 60.0, faults=(3, 7), clients=(2,))
    assert lines[-1] == (
        "still fails: scripts/simulate --seed 9 --nodes 3 --minutes 1 --faults 3,7 --clients 2"
    )
