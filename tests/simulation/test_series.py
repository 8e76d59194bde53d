"""``scripts/simulate`` never reports a failed, stale or incomplete series as a success."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.options import Options
from tests.simulation.series import Results, Series
from tests.simulation.summary import Summary
from tests.support.processes.node import REPOSITORY, RUN_S, run_module

pytestmark = pytest.mark.weekly

# These tests are about the bookkeeping of a series, so the runs are minimal: two clients and no faults.
SHORT = ("--nodes", "3", "--minutes", "0.02", "--faults", "none", "--clients", "0,4")

FAILING = """
import os
from tests.simulation.options import Options
from tests.simulation.series import Results, Series
def run(options):
    if options.seed == 1:
        raise AssertionError("no")
    os._exit(3)
series = Series(run, Results(None, ""), print, jobs=2)
assert series.run_all([Options(1), Options(2)])
for summary in series.summaries:
    print(summary.seed, summary.violations)
"""

# The second run sends SIGTERM to its whole process group, and then again to its parent.
TERMINATED = """
import os, signal, sys
from tests.simulation import __main__ as main
from tests.simulation.summary import Summary
def run_seed(options, **_how):
    if options.seed == 2:
        os.killpg(0, signal.SIGTERM)
        os.kill(os.getppid(), signal.SIGTERM)
        signal.pause()
    return Summary(options.seed, options.command())
main.run_seed = run_seed
sys.argv[1:] = ["--seeds", "4", "--results", os.devnull]
sys.exit(main.main())
"""

# The signal arrives in an at-fork hook of the second run, where Python ignores exceptions.
DURING_FORK = """
import itertools, os, signal
forks = itertools.count(1)
os.register_at_fork(after_in_parent=lambda: next(forks) == 2 and signal.raise_signal(signal.SIGTERM))
"""


def series(*options: str | Path) -> "subprocess.CompletedProcess[str]":
    words = map(str, options)
    return run_module("tests.simulation", *SHORT, *words, cwd=REPOSITORY, timeout_s=RUN_S)


@pytest.mark.slow
def test_series_ignores_results_of_other_options(tmp_path: Path) -> None:
    file = tmp_path / "results"
    assert series("--seeds", "1", "--results", file).returncode == 0
    other = series("--seeds", "1", "--results", file, "--clients", "0,5")
    assert "run before" not in other.stdout


@pytest.mark.slow
def test_series_with_violation_fails_and_prints_repro_command(tmp_path: Path) -> None:
    process = series("--minutes", "0.1", "--seeds", "2", "--mutant", "apply_twice", "--no-shrink",
                  "--results", tmp_path / "results")  # fmt: skip
    assert process.returncode == 1
    assert (
        "scripts/simulate --seed 1 --nodes 3 --minutes 0.1 --faults none --clients 0,4"
        " --mutant apply_twice" in process.stdout
    )
    assert "faults:" in process.stdout


def test_results_count_seed_of_two_series_once(tmp_path: Path) -> None:
    results = Results(tmp_path / "results", "a-kind")
    for seed, violations in ((1, []), (1, ["lost"]), (2, []), (1, []), (2, [])):
        results.append(Summary(seed, "", violations=violations))
    whole = Series(pytest.fail, results, lambda _line: None, jobs=1)  # type: ignore[arg-type]
    assert whole.run_all([Options(1), Options(2)])
    assert [(summary.seed, summary.violations) for summary in whole.summaries] == [
        (1, ["lost"]),
        (2, []),
    ]


@pytest.mark.parametrize("prelude", ["", DURING_FORK], ids=["during a run", "during a fork"])
def test_terminated_series_reports_progress(prelude: str) -> None:
    process = subprocess.run(
        [sys.executable, "-c", prelude + TERMINATED],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        check=False,
        capture_output=True,
        text=True,
        start_new_session=True,
        timeout=RUN_S,
    )
    assert process.returncode == 2, process.stdout + process.stderr
    assert [line.split() for line in process.stdout.splitlines() if "seeds  " in line] == [
        ["seeds", "1"]
    ]
    assert "interrupted: 3 seeds were not run" in process.stdout


def test_series_treats_run_without_result_as_failure() -> None:
    process = subprocess.run(
        [sys.executable, "-c", FAILING],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        check=True,
        capture_output=True,
        text=True,
    )
    assert "1 ['the simulation failed'" in process.stdout
    assert "2 ['its process ended without a result" in process.stdout
