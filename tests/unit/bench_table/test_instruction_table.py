"""The output of ``scripts/bench instructions``."""

import sys
from pathlib import Path

import pytest

from bench_table.instructions.__main__ import arguments, table
from bench_table.instructions.rows import Count


def test_ratio_covers_both_sides_and_needs_the_same_row() -> None:
    ours = {"enqueue": Count(600_000, 200_000), "step": Count(0, 9_000_000)}

    lines = table(ours, {"floor": {"enqueue": Count(50_000, 50_000)}}).splitlines()

    assert [" ".join(line.split()) for line in lines if line.startswith(" ")] == [
        "this version 600.0 200.0 800.0",
        "floor 50.0 50.0 100.0 this version: x8.000",
        "this version 0.0 9,000.0 9,000.0",
    ]


def test_missing_tools_are_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["bench"])

    with pytest.raises(SystemExit):
        arguments()

    assert "install valgrind and cc first" in capsys.readouterr().err
