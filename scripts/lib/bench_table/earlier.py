"""Compare this version of raftq with an earlier one, to detect performance regressions.

The two versions run alternately, because the speed of a machine changes from minute to minute. Each runs the benchmark
programs of its own commit, so their APIs may differ, except for portable programs. Figures are paired by name.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from unittest.mock import patch

from bench_table.programs import Program
from bench_table.rows import Row
from bench_table.running import BenchmarkFailedError, run

ROOT: Final = Path(__file__).resolve().parents[3]

# Runs in the earlier commit, with its own ``bench_table``. Its command line may differ from ours.
_MEASURE: Final = """
import dataclasses, json, sys
from bench_table.programs import PROGRAMS
from bench_table.running import run

def scaled(program):
    option = ("--scale", sys.argv[2]) if getattr(program, "takes_scale", False) else ()
    return dataclasses.replace(program, arguments=program.arguments + option)

rows = [row for program in PROGRAMS if program.name == sys.argv[1] for row in run(scaled(program), 1)]
json.dump({row.name: row.median for row in rows}, sys.stdout)
"""


@contextmanager
def unpacked(commit: str | None) -> Iterator[dict[str, str]]:
    """Unpack a commit temporarily, and yield the environment in which Python uses it. None is this checkout."""
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder:
        source = ROOT if commit is None else Path(folder)
        if commit is not None:
            archive = ["git", "-C", str(ROOT), "archive", commit]
            packed = subprocess.run(archive, check=True, stdout=subprocess.PIPE).stdout
            subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
            # Share this checkout's .venv, where the compared systems are installed.
            (source / ".venv").symlink_to(ROOT / ".venv")
        # Search for ``bench_table``, because older commits have it in scripts/ instead of scripts/lib/.
        (table,) = source.glob("scripts/**/bench_table/programs.py")
        scripts = str(table.parents[1])
        yield {"PYTHONPATH": os.pathsep.join([f"{source}/client", f"{source}/cluster", scripts])}


def _measure_earlier(
    programs: Sequence[Program], scale: float, environment: dict[str, str]
) -> dict[str, float]:
    """Run a benchmark once with the earlier version, and return its figures; none if it has no such benchmark."""
    if programs[0].is_portable:
        with patch.dict(os.environ, environment):
            return {row.name: row.median for program in programs for row in run(program, 1)}
    name = programs[0].name
    command = [sys.executable, "-P", "-c", _MEASURE, name, str(scale)]
    ran = subprocess.run(
        command, env=os.environ | environment, capture_output=True, text=True, check=False
    )
    if ran.returncode:
        raise BenchmarkFailedError(f"{name} failed in the earlier version: {ran.stderr[-2000:]}")
    figures: dict[str, float] = json.loads(ran.stdout)
    return figures


def run_alternately(
    programs: Sequence[Program], runs: int, scale: float, earlier: dict[str, str]
) -> tuple[list[Row], list[str]]:
    """Run the programs of one benchmark with both versions. Return this version's rows, and a line for each figure."""
    ours: defaultdict[str, list[Row]] = defaultdict(list)
    ratios: defaultdict[str, list[float]] = defaultdict(list)
    before: dict[str, float] = {}
    for _ in range(runs):
        rows = [row for program in programs for row in run(program, 1)]
        before = _measure_earlier(programs, scale, earlier)
        for row in rows:
            ours[row.name].append(row)
            if before.get(row.name):
                ratios[row.name].append(row.median / before[row.name])
    lines = [
        f"{name}: x{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
        for name, values in ratios.items()
    ]
    lines += [
        f"{name}: no ratio, because it is 0 or missing in the earlier version"
        for name in ours
        if name not in ratios
    ]
    lines += [
        f"{name}: {value:g}, only in the earlier version"
        for name, value in before.items()
        if name not in ours
    ]
    return [Row([row.samples[0] for row in rows]) for rows in ours.values()], lines
