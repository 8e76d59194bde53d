"""The statistics of one run, and their totals over a series of runs."""

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Final

from tests.simulation.coverage import Coverage
from tests.simulation.simulation import Result

OPERATIONS: Final = ("modify", "claim", "renew", "settle", "configure", "read")
OUTCOMES: Final = ("done", "refused", "unknown")
_SEPARATOR: Final = " | "  # joins a fault and a state into one JSON key


@dataclass
class Summary:
    """The saved result of a run. ``report`` holds the lines to print, such as the trace of a failure."""

    seed: int
    command: str
    profile: str = ""
    violations: list[str] = field(default_factory=list)
    trace_hash: str = ""
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    wall_s: float = 0.0
    counts: dict[str, int] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    hits: dict[str, int] = field(default_factory=dict)
    report: list[str] = field(default_factory=list)

    def to_json(self) -> str:
        """Serialize the summary as one line of JSON."""
        return json.dumps(asdict(self), separators=(",", ":"))

    @classmethod
    def from_json(cls, line: str) -> "Summary":
        return cls(**json.loads(line))


def summary_of(result: Result) -> Summary:
    """Return the summary of a run's result."""
    coverage = result.coverage
    return Summary(
        seed=result.options.seed,
        command=result.options.command(),
        profile=result.profile,
        violations=list(result.violations),
        trace_hash=result.trace_hash,
        virtual_s=result.seconds,
        counts=dict(result.counts),
        faults=dict(coverage.faults),
        hits={_SEPARATOR.join(pair): count for pair, count in coverage.hits.items()},
    )


class Total:
    """The sum of many runs."""

    def __init__(self, summaries: Iterable[Summary]) -> None:
        self.seeds = 0
        self.virtual_s = self.cpu_s = self.wall_s = 0.0
        self.counts: Counter[str] = Counter()
        self.profiles: Counter[str] = Counter()
        self.coverage = Coverage()
        self.failed_runs: list[Summary] = []
        for summary in summaries:
            self.add(summary)

    def add(self, summary: Summary) -> None:
        self.seeds += 1
        self.virtual_s += summary.virtual_s
        self.cpu_s += summary.cpu_s
        self.wall_s += summary.wall_s
        self.counts.update(summary.counts)
        self.profiles[summary.profile] += 1
        self.coverage.faults.update(summary.faults)
        for pair, count in summary.hits.items():
            fault, _, state = pair.partition(_SEPARATOR)
            self.coverage.hits[fault, state] += count
        if summary.violations:
            self.failed_runs.append(summary)

    def lines(self) -> list[str]:
        """Return the report: the fault coverage table, operations by outcome, totals and violations."""
        lines = ["", *self.coverage.table().split("\n"), "", *self._operations(), ""]
        named = {f"{kind} {outcome}" for kind in OPERATIONS for outcome in OUTCOMES}
        rows = [(name, str(self.counts[name])) for name in sorted(self.counts) if name not in named]
        rows += [(f"seeds of profile {name}", str(self.profiles[name])) for name in self.profiles]
        possible = self.coverage.possible()
        hits = sum(self.coverage.hits[cell] > 0 for cell in possible)
        rows += [("(fault, state) pairs covered", f"{hits} of {len(possible)}"),
                 ("virtual seconds", f"{self.virtual_s:.0f}"), ("CPU seconds", f"{self.cpu_s:.0f}"),
                 ("wall seconds of all runs", f"{self.wall_s:.0f}"),
                 ("seeds", str(self.seeds))]  # fmt: skip
        lines += [f"{name:32} {value:>12}" for name, value in rows]
        return lines + self._failures()

    def _operations(self) -> list[str]:
        lines = [f"{'operation':12}" + "".join(f"{outcome:>10}" for outcome in OUTCOMES)]
        for kind in OPERATIONS:
            counts = (self.counts[f"{kind} {outcome}"] for outcome in OUTCOMES)
            lines.append(f"{kind:12}" + "".join(f"{count:>10}" for count in counts))
        return lines

    def _failures(self) -> list[str]:
        if not self.failed_runs:
            return ["no violations"]
        lines = [f"{len(self.failed_runs)} failed:"]
        for summary in sorted(self.failed_runs, key=lambda item: item.seed):
            lines += [f"  {summary.command}", *(f"    {text}" for text in summary.violations[:3])]
        return lines
