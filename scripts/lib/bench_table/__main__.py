"""The command line of ``scripts/bench``."""

import argparse
import os
import sys
from contextlib import ExitStack
from pathlib import Path

from bench_table.earlier import run_alternately, unpacked
from bench_table.machine import describe_machine
from bench_table.programs import PROGRAMS, with_options
from bench_table.rows import regressions, save, table
from bench_table.running import BenchmarkFailedError, run

NAMES = tuple(dict.fromkeys(program.name for program in PROGRAMS))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Run the benchmarks and print one table: medians of several runs, CPU time per "
        "cycle (insert + claim + delete) over client and node, and the cores that other processes "
        "used meanwhile. Nodes are real ones, with fdatasync before every response.",
        epilog="To count instructions instead, see scripts/bench instructions --help.",
    )
    parser.add_argument("name", nargs="*", help=f"which ones, default all: {', '.join(NAMES)}")
    parser.add_argument("--runs", type=int, default=3, help="runs of each [3]")
    parser.add_argument(
        "--scale",
        type=float,
        default=1.0,
        help="for the large benchmarks: the fraction of their tasks [1]",
    )
    parser.add_argument("--save", type=Path, metavar="FILE", help="keep the medians as a baseline")
    parser.add_argument("--against", type=Path, metavar="FILE", help="compare with a baseline")
    parser.add_argument(
        "--beside",
        metavar="COMMIT",
        help="also run the benchmarks of that commit, alternating with this version, and print the ratios",
    )
    parser.add_argument(
        "--ratio",
        type=float,
        default=0.7,
        help="with --against: fail below this fraction of the baseline [0.7]",
    )
    given = parser.parse_args()
    unknown = sorted(set(given.name) - set(NAMES))
    if unknown:
        parser.error(f"unknown benchmark: {', '.join(unknown)}")
    if given.runs < 1:
        parser.error("--runs must be 1 or more")
    return given


def main() -> int:
    given = arguments()
    rows = []
    ratios = []
    try:
        with ExitStack() as kept:
            earlier = kept.enter_context(unpacked(given.beside)) if given.beside else None
            os.environ.update(kept.enter_context(unpacked(None)))
            for name in NAMES:
                if given.name and name not in given.name:
                    continue
                print(f"{name} …", file=sys.stderr, flush=True)
                programs = [
                    with_options(program, given.scale, given.beside)
                    for program in PROGRAMS
                    if program.name == name
                ]
                if earlier is None or programs[0].takes_beside:
                    rows += [row for program in programs for row in run(program, given.runs)]
                else:
                    found, lines = run_alternately(programs, given.runs, given.scale, earlier)
                    rows += found
                    ratios += lines
    except BenchmarkFailedError as error:
        print(error, file=sys.stderr)
        return 1
    print(table(rows))
    load = ", ".join(f"{average:.2f}" for average in os.getloadavg())
    print(f"\n{given.runs} runs each, 1 if long; {os.cpu_count()} cores, load average {load}")
    if ratios:
        print(f"\nThis version beside {given.beside}:", *ratios, sep="\n")
    if given.save:
        save(rows, given.save, describe_machine())
    slow = regressions(rows, given.against, given.ratio) if given.against else []
    for regression in slow:
        print(f"slower than the baseline allows: {regression}", file=sys.stderr)
    return 1 if slow else 0


if __name__ == "__main__":
    sys.exit(main())
