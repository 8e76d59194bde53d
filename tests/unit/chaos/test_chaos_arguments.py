"""What ``scripts/chaos`` is told, and what it refuses: a run without a round would prove nothing."""

import pytest
from tests.chaos.faults.schedule import FAULTS
from tests.chaos.options import FAULT_GROUPS, Options, arguments


def test_arguments_rejects_round_out_of_range(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["chaos", "--minutes", "2", "--round", "4"])
    with pytest.raises(SystemExit):
        arguments()
    assert "rounds 1 to 3" in capsys.readouterr().err


def test_arguments_accepts_last_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["chaos", "--minutes", "2", "--round", "3"])
    assert arguments().only == 3


def test_fault_groups_describe_every_fault() -> None:
    assert sorted(Options(1).fault_names()) == sorted(FAULTS)
    assert not FAULT_GROUPS.keys() & FAULTS.keys()


def test_long_pause_follows_the_rounds_and_needs_none() -> None:
    assert Options(1, faults=("long_pause",)).rounds == 0
    options = Options(1, faults=("kill", "long_pause"))
    assert (options.rounds, options.fault_names()) == (2, ["kill"])


def test_fault_names_expands_groups() -> None:
    options = Options(1, faults=("kill", "partitions", "split"))
    assert options.fault_names() == ["kill", *FAULT_GROUPS["partitions"]]
    assert Options(1, faults=("none",)).fault_names() == []


@pytest.mark.parametrize("flags", [("--faults", "partition"), ("--minutes", "0")])
def test_arguments_rejects_a_run_that_would_test_nothing(
    flags: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.argv", ["chaos", *flags])
    with pytest.raises(SystemExit, match="2"):
        arguments()
