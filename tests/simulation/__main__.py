"""``scripts/simulate``: run a range of seeds, and print one report.

The exit code is 1 if a run found a violation, and 2 if the series was interrupted.
"""

import argparse
import gc
import signal
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from tests.simulation.mutants import MUTANTS, mutated
from tests.simulation.options import Options
from tests.simulation.series import ROOT, Results, Series, version
from tests.simulation.shrinking import Shrinker
from tests.simulation.simulation import Result, simulate
from tests.simulation.summary import Summary, Total, summary_of

TRACE_LINES: Final = 60  # how many of the trace's last lines are printed
STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
MIN_SAVED_SEEDS: Final = (
    50  # a series of at least this many seeds saves its results even without --results
)


def numbers(text: str) -> tuple[int, ...]:
    return () if text == "none" else tuple(int(part) for part in text.split(","))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/simulate", description="Simulate clusters under faults, in virtual time."
    )
    add = parser.add_argument
    add("--seed", "--from", type=int, default=1, help="the first seed (default 1)")
    add("--seeds", type=int, default=1, help="the number of consecutive seeds (default 1)")
    add("--jobs", type=int, default=1, help="the number of parallel runs (default 1)")
    add("--nodes", type=int, default=3, choices=(1, 3, 5, 7), help="voters (default 3)")
    add("--minutes", type=float, default=1.0, help="virtual minutes of faults (default 1)")
    add("--faults", type=numbers, help="inject only these faults, such as 3,7 or none")
    add("--clients", type=numbers, help="run only these clients, such as 0,4 or none")
    add(
        "--mutant",
        metavar="NAME",
        default="",
        choices=sorted(MUTANTS),
        help="inject this bug into all nodes",
    )
    add("--scenario", default="", choices=("clearing",), help="aim the faults at followers that clear their"
        " value files, in place of the usual faults and clients")  # fmt: skip
    add("--results", type=Path, help="save results to this file, and resume from it"
        f" (default for {MIN_SAVED_SEEDS} or more seeds: build/simulation/NODES.results)")  # fmt: skip
    add("--no-shrink", action="store_true", help="do not shrink a failing run")
    add("--trace", action="store_true", help="print the trace of each run")
    add("--stop", action="store_true", help="stop at the first violation")
    options = parser.parse_args()
    if options.scenario and options.nodes == 1:
        parser.error("--scenario needs followers, so --nodes must be at least 3")
    return options


def log(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def violation_lines(result: Result) -> list[str]:
    lines = [f"VIOLATION with seed {result.options.seed} ({result.profile}):"]
    lines += [f"  {message}" for message in result.violations[:10]]
    return [*lines, f"reproduce with: {result.options.command()}"]


def trace_lines(result: Result, count: int) -> list[str]:
    chosen = result.options.faults
    faults = [
        f"  {fault.at_s:10.6f} {fault.number}: {fault}"
        for fault in result.planned
        if fault.at_s < result.seconds and (chosen is None or fault.number in chosen)
    ]
    return ["faults:", *faults, "trace:", *(f"  {line}" for line in result.tail[-count:])]


def run_seed(options: Options, *, should_shrink: bool, should_trace: bool) -> Summary:
    """Run one simulation. If it finds a violation, optionally shrink it, and add its trace to the report."""
    result = simulate(options, is_last=True)
    summary = summary_of(result)
    if result.violations:
        summary.report = violation_lines(result)
        if should_shrink and not options.scenario:
            result = Shrinker(simulate, log).shrink(result)
            summary.report += violation_lines(result)
        summary.report += trace_lines(result, TRACE_LINES)
    elif should_trace:
        summary.report = trace_lines(result, len(result.tail))
    return summary


def results_of(options: argparse.Namespace) -> Results:
    """Return the results file of the series. Only results of the same code and options are reused."""
    path = options.results
    if path is None and options.seeds >= MIN_SAVED_SEEDS:
        path = ROOT / "build" / "simulation" / f"{options.nodes}.results"
    kind = (version(), options.nodes, f"{options.minutes:g}", options.faults, options.clients,
            options.mutant, options.scenario)  # fmt: skip
    return Results(path, "/".join(str(part).replace(" ", "") for part in kind))


def requested_runs(options: argparse.Namespace) -> list[Options]:
    """Return the options of each run. Seconds are rounded, so that ``Options.command`` reproduces a run exactly."""
    seconds = round(options.minutes * 60, 3)
    return [
        Options(
            seed,
            options.nodes,
            seconds,
            options.faults,
            options.clients,
            options.mutant,
            options.scenario,
        )
        for seed in range(options.seed, options.seed + options.seeds)
    ]


def run(options: argparse.Namespace) -> int:
    runs = requested_runs(options)
    series = Series(
        lambda run_options: run_seed(
            run_options, should_shrink=not options.no_shrink, should_trace=options.trace
        ),
        results_of(options),
        log,
        jobs=options.jobs,
    )
    # Freeze the loaded objects, so that the garbage collectors of the forked processes do not scan them.
    gc.freeze()
    for number in STOP_SIGNALS:
        if signal.getsignal(number) is not signal.SIG_IGN:  # keep ignoring SIGHUP under nohup
            signal.signal(number, lambda _number, _frame: series.interrupt())
    is_complete = series.run_all(runs, stop_at_violation=options.stop)
    total = Total(series.summaries)
    for line in total.lines():
        log(line)
    if len(series.summaries) == 1:
        log(f"{'trace hash':32} {series.summaries[0].trace_hash}")
    if not is_complete:
        log(f"interrupted: {len(runs) - total.seeds} seeds were not run")
    if total.failed_runs:
        return 1
    return 0 if is_complete else 2


def main() -> int:
    options = arguments()
    with mutated(options.mutant) if options.mutant else nullcontext():
        return run(options)


if __name__ == "__main__":
    sys.exit(main())
