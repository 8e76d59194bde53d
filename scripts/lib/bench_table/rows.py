"""Combine the runs of each benchmark figure into a row, and print the rows or compare them with a baseline."""

import json
import platform
import statistics
import sys
import sysconfig
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import msgspec

HEADINGS: Final = ("what", "median", "unit", "lowest", "highest", "CPU µs/cycle", "others", "note")


class Figure(msgspec.Struct, kw_only=True, forbid_unknown_fields=True):
    """What a program prints, see ``scripts/bench.d/README.md``."""

    name: str
    value: float
    unit: str
    better: Literal["higher", "lower"] = "higher"
    cycles: int = 0
    cpu_s: float = 0.0
    note: str = ""


@dataclass(frozen=True, slots=True)
class Sample:
    """A figure, the CPU time per cycle of all our processes, and the cores that others used meanwhile."""

    figure: Figure
    cpu_us_per_cycle: float
    others_cores: float


@dataclass(frozen=True, slots=True)
class Row:
    """The samples of one figure from several runs."""

    samples: Sequence[Sample]

    @property
    def name(self) -> str:
        return self.samples[0].figure.name

    @property
    def median(self) -> float:
        return statistics.median(sample.figure.value for sample in self.samples)

    def cells(self) -> tuple[str, ...]:
        values = [sample.figure.value for sample in self.samples]
        middle = min(self.samples, key=lambda sample: abs(sample.figure.value - self.median))
        cpu_us = statistics.median(sample.cpu_us_per_cycle for sample in self.samples)
        return (
            self.name,
            number(self.median),
            middle.figure.unit,
            number(min(values)),
            number(max(values)),
            f"{cpu_us:.1f}" if cpu_us else "",
            f"{statistics.median(sample.others_cores for sample in self.samples):.2f}",
            middle.figure.note,
        )

    def falls_behind(self, baseline: float, ratio: float) -> bool:
        """Return whether performance is below ``ratio`` times the baseline, whichever direction is better."""
        if self.samples[0].figure.better == "higher":
            return self.median < baseline * ratio
        return self.median * ratio > baseline


def number(value: float) -> str:
    """Three significant digits, or a whole number."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.3g}"


def table(rows: Iterable[Row]) -> str:
    """Aligned columns, numbers to the right."""
    lines = [HEADINGS, *(row.cells() for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(HEADINGS))]
    left = {0, 2, 7}
    return "\n".join(
        "  ".join(
            cell.ljust(width) if column in left else cell.rjust(width)
            for column, (cell, width) in enumerate(zip(line, widths, strict=True))
        ).rstrip()
        for line in lines
    )


class Baseline(msgspec.Struct, kw_only=True):
    """The file of ``--save``: the interpreter and the machine of a run, and its medians by name."""

    python: str
    machine: str = ""
    medians: dict[str, float]


def python_build(configure_arguments: str, prefix: str) -> str:
    """Say whether an interpreter has profile-guided optimization, given its ``CONFIG_ARGS`` and ``sys.base_prefix``."""
    if "--enable-optimizations" in configure_arguments:
        return "built with `--enable-optimizations`"
    if (
        prefix == "/usr"
    ):  # Debian's interpreter is optimized, but reports the arguments of another build
        return "as the operating system ships it"
    return "built without `--enable-optimizations`"


def save(rows: Iterable[Row], path: Path, machine: str = "") -> None:
    """Keep the medians as a baseline."""
    build = python_build(sysconfig.get_config_var("CONFIG_ARGS"), sys.base_prefix)
    python = f"Python {platform.python_version()}, {build}"
    medians = {row.name: row.median for row in rows}
    baseline = msgspec.to_builtins(Baseline(python=python, machine=machine, medians=medians))
    path.write_text(json.dumps(baseline, indent=2, ensure_ascii=False) + "\n", encoding="utf-8")


def regressions(rows: Iterable[Row], path: Path, ratio: float) -> list[str]:
    """Return a message for each row that is worse than the baseline. Rows without a baseline pass."""
    baseline = msgspec.json.decode(path.read_bytes(), type=Baseline).medians
    return [
        f"{row.name}: {number(row.median)} against {number(baseline[row.name])}"
        for row in rows
        if row.name in baseline and row.falls_behind(baseline[row.name], ratio)
    ]
