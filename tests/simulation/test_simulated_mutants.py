"""Each mutant is caught by the run or the script that the table names, and only because of the bug."""

import pytest

from tests.simulation.mutants import MUTANTS, mutated
from tests.simulation.options import Options
from tests.simulation.scripts import Script, play
from tests.simulation.simulation import simulate

Caught = Options | Script
SCRIPTS = list(
    {bug.caught: None for bug in MUTANTS.values() if not isinstance(bug.caught, Options)}
)


def found(caught: Caught) -> list[str] | str:
    """Execute a random run or a script, and return its violations."""
    return simulate(caught).broken if isinstance(caught, Options) else play(caught)


def name_of(caught: Caught) -> str:
    return caught.command() if isinstance(caught, Options) else caught.__name__


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(MUTANTS))
@pytest.mark.weekly
def test_simulate_catches_the_mutant(name: str) -> None:
    with mutated(name):
        assert found(MUTANTS[name].caught), (
            f"{name} is not caught by {name_of(MUTANTS[name].caught)}"
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    sorted({b.caught for b in MUTANTS.values() if isinstance(b.caught, Options)}),
    ids=str,
)
@pytest.mark.weekly
def test_simulate_passes_without_the_mutant(options: Options) -> None:
    assert simulate(options).broken == []


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.__name__)
def test_play_passes_without_the_mutant(script: Script) -> None:
    assert play(script) == ""
