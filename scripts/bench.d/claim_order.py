"""Measure how the claim order treats the groups of generated applications, and compare with another commit.

usage: claim_order.py [--scale FRACTION | --seed SEED] [--beside COMMIT]

The applications run in virtual time, so the figures do not depend on the machine. The other commit supplies only the
state machine. ``--seed`` describes one application and each of its groups, to explain a loss.
"""

import argparse
import json
import os
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import msgspec

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
sys.path.append(str(Path(__file__).resolve().parents[2]))

from tests.support.progress.applications import generate
from tests.support.progress.reports import Report, losses
from tests.support.progress.simulator import Simulator

from bench_table.earlier import unpacked
from bench_table.rows import Figure

SEEDS: Final = 150

Reports = dict[int, list[Report]]  # by seed, in the order of the application's groups


def simulate(seeds: Sequence[int]) -> Reports:
    return {seed: Simulator(generate(seed)).run() for seed in seeds}


def simulate_commit(commit: str, seeds: Sequence[int]) -> Reports:
    command = [sys.executable, __file__, "--reports", *map(str, seeds)]
    with unpacked(commit) as environment:
        output = subprocess.check_output(command, env=os.environ | environment)
    return msgspec.json.decode(output, type=Reports)


def count_of_groups(name: str, groups: int, note: str) -> Figure:
    return Figure(name=name, value=groups, unit="groups", better="lower", note=note)


def broken_bounds(reports: Reports) -> Iterator[Figure]:
    """Yield how many groups had jobs run out of order, and how many waited too long."""
    total = sum(map(len, reports.values()))
    for bound in ("out_of_order", "excessive_waits"):
        seeds = [seed for seed in reports for report in reports[seed] if getattr(report, bound)]
        note = f"of {total:,}" + (f", in seeds {sorted(set(seeds))}" if seeds else "")
        yield count_of_groups(f"groups with {bound}", len(seeds), note)


def worse_off(before: Reports, after: Reports) -> Iterator[Figure]:
    """Yield a figure for each metric that has got worse in a function. Its note names the worst-hit group."""
    cases = defaultdict[str, list[tuple[int, str]]](list)
    for seed, reports in after.items():
        for group, old, new in zip(generate(seed).groups, before[seed], reports, strict=True):
            for measure in losses(old, new):
                old_value = getattr(old, measure)
                new_value = getattr(new, measure)
                name = f"seed {seed}, {group.function.queue}: {measure} of {group.health} groups"
                note = f"{group.name}: from {old_value} to {new_value}"
                cases[name].append((abs(new_value - old_value), note))
    for name, found in cases.items():
        yield count_of_groups(name, len(found), max(found)[1])


def count_losers(before: Reports, after: Reports) -> int:
    pairs = [pair for seed in after for pair in zip(before[seed], after[seed], strict=True)]
    return sum(bool(losses(old, new)) for old, new in pairs)


def figures(seeds: Sequence[int], commit: str | None) -> Iterator[Figure]:
    before = simulate_commit(commit, seeds) if commit else None
    after = simulate(seeds)
    yield from broken_bounds(after)
    if before is not None:
        yield count_of_groups(
            f"groups much worse off than on {commit}",
            count_losers(before, after),
            f"{count_losers(before=after, after=before)} are much better off",
        )
        yield from worse_off(before, after)


def describe(seed: int, commit: str | None) -> None:
    application = generate(seed)
    versions = {commit: simulate_commit(commit, [seed])} if commit else {}
    versions["now"] = simulate([seed])
    print(f"{application.slots} slots for {application.duration_ms // 1_000} s")
    if application.worker_dies_after_ms is not None:
        print(f"A worker dies after {application.worker_dies_after_ms // 1_000} s")
    print(*application.functions, sep="\n")
    for position, group in enumerate(application.groups):
        jobs = sum(arrival.jobs for arrival in group.arrivals)
        print(f"{group.function.queue} {group.name}: {group.health}, {jobs} jobs")
        for version, reports in versions.items():
            print(f"  {version:>10}: {reports[seed][position]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help=f"the fraction of {SEEDS} seeds")
    parser.add_argument("--seed", type=int, help="describe this application")
    parser.add_argument("--beside", metavar="COMMIT", help="compare with this commit")
    parser.add_argument("--reports", type=int, nargs="+", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.reports:
        print(json.dumps(msgspec.to_builtins(simulate(given.reports))))
    elif given.seed is not None:
        describe(given.seed, given.beside)
    else:
        seeds = range(max(1, round(SEEDS * given.scale)))
        print(json.dumps(msgspec.to_builtins(list(figures(seeds, given.beside)))))


if __name__ == "__main__":
    main()
