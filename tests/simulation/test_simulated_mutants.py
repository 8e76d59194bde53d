"""For each injected bug (mutant), the test in its ``caught_by`` must fail with the bug, and pass without it."""

import pytest

from tests.simulation.mutants import MUTANTS, mutated
from tests.simulation.options import Options
from tests.simulation.scripts import Script, run_script
from tests.simulation.simulation import simulate

Detector = Options | Script
SCRIPTS = list(
    {bug.caught_by: None for bug in MUTANTS.values() if not isinstance(bug.caught_by, Options)}
)


def violations_of(caught_by: Detector) -> list[str] | str:
    """Execute a random run or a script, and return its violations."""
    return (
        simulate(caught_by).violations if isinstance(caught_by, Options) else run_script(caught_by)
    )


def name_of(caught_by: Detector) -> str:
    return caught_by.command() if isinstance(caught_by, Options) else caught_by.__name__


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MUTANTS))
@pytest.mark.weekly
def test_simulate_catches_the_mutant(name: str) -> None:
    with mutated(name):
        assert violations_of(MUTANTS[name].caught_by), (
            f"{name} is not caught by {name_of(MUTANTS[name].caught_by)}"
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    sorted({bug.caught_by for bug in MUTANTS.values() if isinstance(bug.caught_by, Options)}),
    ids=str,
)
@pytest.mark.weekly
def test_simulate_passes_without_the_mutant(options: Options) -> None:
    assert simulate(options).violations == []


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.__name__)
def test_script_passes_without_the_mutant(script: Script) -> None:
    assert run_script(script) == ""
