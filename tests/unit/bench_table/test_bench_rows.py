"""``scripts/bench --against`` reports regressions."""

from pathlib import Path

import pytest

from bench_table.rows import Figure, Row, Sample, python_build, regressions, save


def row(*values: float, name: str = "text", better: str = "higher") -> Row:
    return Row(
        [
            Sample(
                Figure(name=name, value=value, unit="cycles/s", better=better, note=f"run {value}"),
                cpu_us_per_cycle=value / 10,
                others_cores=0.5,
            )
            for value in values
        ]
    )


@pytest.mark.parametrize(
    ("better", "value", "slow"),
    [("higher", 70, False), ("higher", 69, True), ("lower", 142, False), ("lower", 144, True)],
)
def test_falls_behind_compares_with_baseline_ratio(better: str, value: float, slow: bool) -> None:
    assert row(value, better=better).falls_behind(100, ratio=0.7) is slow


def test_regressions_reports_only_regressions(
    tmp_path: Path,
) -> None:
    baseline = tmp_path / "baseline.json"
    save([row(100), row(100, name="µ")], baseline)
    now = [row(50), row(100, name="µ"), row(1, name="new")]
    assert regressions(now, baseline, ratio=0.7) == ["text: 50 against 100"]


@pytest.mark.parametrize(
    ("arguments", "prefix", "words"),
    [
        ("'--with-lto' '--enable-optimizations'", "/usr/local", "built with `"),
        ("'--enable-shared'", "/opt/pyenv/versions/3.13.0", "built without `"),
        ("'--enable-shared'", "/usr", "operating system"),  # as Debian 12 reports it
    ],
)
def test_python_build_names_optimization(arguments: str, prefix: str, words: str) -> None:
    assert words in python_build(arguments, prefix)
