"""Measure an earlier version of raftq beside this one, so that a slowdown is noticed.

Both are measured in turns, because the speed of a machine changes from minute to minute. Both get their load from the
programs of this version, which therefore use names that earlier clients know, such as ``wait_ms``.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final
from unittest import mock

from bench_table.programs import Program
from bench_table.rows import Row
from bench_table.running import run

ROOT: Final = Path(__file__).resolve().parents[3]


@contextmanager
def built(commit: str | None, *, is_compiled: bool) -> Iterator[dict[str, str]]:
    """Keep a version for a time; None is this checkout. Give the environment in which Python uses it."""
    with tempfile.TemporaryDirectory(prefix="raftq-bench-") as folder:
        source = ROOT if commit is None else Path(folder)
        if commit is not None:
            archive = ["git", "-C", str(ROOT), "archive", commit]
            packed = subprocess.run(archive, check=True, stdout=subprocess.PIPE).stdout
            subprocess.run(["tar", "-x", "-C", folder], input=packed, check=True)
        paths = [f"{source}/client", f"{source}/cluster"]
        if is_compiled:
            print(f"compiling {commit or 'this version'} …", file=sys.stderr, flush=True)
            paths = [f"{folder}/compiled"]
            install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target"]
            hooks = os.environ | {"HATCH_BUILD_HOOKS_ENABLE": "true"}
            subprocess.run([*install, *paths, str(source)], env=hooks, check=True)
        yield {"PYTHONPATH": os.pathsep.join([*paths, str(ROOT / "scripts/lib")])}


def run_in_turns(
    program: Program, runs: int, earlier: dict[str, str]
) -> tuple[list[Row], list[str]]:
    """Run a program with both versions. Give the rows of this one, and a sentence with the ratio for each of them."""
    ours: defaultdict[str, list[Row]] = defaultdict(list)
    ratios: defaultdict[str, list[float]] = defaultdict(list)
    for _ in range(runs):
        rows = run(program, 1)
        with mock.patch.dict(os.environ, earlier):
            before = {row.name: row.median for row in run(program, 1)}
        for row in rows:
            ours[row.name].append(row)
            if before.get(row.name):
                ratios[row.name].append(row.median / before[row.name])
    told = [
        f"{name}: x{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
        for name, values in ratios.items()
    ]
    return [Row([row.samples[0] for row in rows]) for rows in ours.values()], told
