"""The report at the end of a run: statistics, one line for each guarantee, and the verdict."""

import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from tests.chaos.availability import GAP_S, Gap
from tests.chaos.guarantees import (
    GUARANTEES,
    Guarantee,
    Verdict,
    errors_of,
    guarantee_of,
    verdict_of,
    violations_of,
)
from tests.chaos.options import LONG_PAUSE, Options
from tests.chaos.rounds import Result

_MAX_FINDINGS: Final = 20
_MAX_FINDING_LENGTH: Final = 600
_STARVED: Final = "other programs starved the test of CPU"


def say(line: str) -> None:
    """Print a line without buffering."""
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def statistics(
    options: Options, network: str, results: Sequence[Result], seconds: float
) -> Iterator[str]:
    """Yield a line with the parameters of the run, followed by the :func:`tables`."""
    rounds = _plural(sum(result.number > 0 for result in results), "round")
    yield ""
    yield f"{options.node_count} nodes with {network}, seed {options.seed}: {rounds} in {seconds:.0f} s"
    yield from tables(results, seconds)


def tables(results: Sequence[Result], seconds: float) -> Iterator[str]:
    """Yield the lines about faults, requests and availability."""
    faults = sum((result.faults for result in results), Counter[str]())
    skipped = sum((result.skipped for result in results), Counter[str]())
    attempts = sum((result.attempts for result in results), Counter[tuple[str, str, str]]())
    gaps = sorted((gap for result in results for gap in result.gaps), key=lambda gap: -gap.seconds)
    yield ""
    yield from _faults(faults, skipped, gaps, results)
    yield ""
    yield from _attempts(attempts, seconds)
    yield ""
    yield from _availability(gaps, results)


def _faults(
    faults: Counter[str], skipped: Counter[str], gaps: Sequence[Gap], results: Sequence[Result]
) -> Iterator[str]:
    yield f"{'fault':17}{'injected':>8}{'skipped':>9}   longest write outage   longest pause of an App"
    for name in sorted(faults.keys() | skipped.keys()):
        longest = max((gap.seconds for gap in gaps if name in gap.faults), default=0.0)
        shown = f"{longest:.1f} s" if longest else f"under {GAP_S:g} s"
        shown = "-" if name == LONG_PAUSE else shown  # no load runs meanwhile
        pause_s = max(result.pauses_s.get(name, 0.0) for result in results)
        pause = f"{pause_s:.1f} s" if pause_s else "-"
        yield f"{name:17}{faults[name]:>8}{skipped[name]:>9}   {shown:23}{pause}"
    yield f"{'total':17}{faults.total():>8}{skipped.total():>9}"


def _attempts(attempts: Counter[tuple[str, str, str]], seconds: float) -> Iterator[str]:
    outcomes: dict[tuple[str, str], list[str]] = {}
    for (protocol, verb, outcome), count in sorted(attempts.items()):
        outcomes.setdefault((protocol, verb), []).append(f"{outcome} {count}")
    yield "requests by protocol, verb and outcome"
    for (protocol, verb), found in outcomes.items():
        yield f"  {protocol:10}{verb:22}{', '.join(found)}"
    yield f"  {attempts.total()} requests, {attempts.total() / max(seconds, 1):.0f} per second"


def _availability(gaps: Sequence[Gap], results: Sequence[Result]) -> Iterator[str]:
    total_s = sum(gap.seconds for gap in gaps)
    yield f"write outages (no write acknowledged for over {GAP_S:g} s): {len(gaps)}, {total_s:.0f} s in total"
    for gap in gaps[:5]:
        yield f"  {gap.seconds:5.1f} s  during {', '.join(sorted(gap.faults)) or 'no fault'}"
    yield f"longest recovery after healing: {max(result.healed_s for result in results):.1f} s"
    if undecided := sum(result.counts["undecided"] for result in results):
        yield f"histories that were too complex to check for linearizability: {undecided}"


class Conclusion(NamedTuple):
    """The end of a report. ``checks`` has the status, the text and the evidence of each guarantee."""

    findings: list[str]
    checks: list[tuple[str, str, str]]
    verdict: Verdict
    summary: str

    def lines(self) -> Iterator[str]:
        """Yield the findings, one line for each guarantee, and the verdict."""
        yield from self.findings
        yield ""
        width = max(len(text) for _, text, _ in self.checks)
        for status, text, evidence in self.checks:
            yield f"{status:12}{text:{width}}  {evidence}"
        yield f"\n{self.summary}"


def conclusion(
    results: Sequence[Result],
    guarantees: Sequence[Guarantee] = GUARANTEES,
    *,
    is_complete: bool = False,
) -> Conclusion:
    """Return the conclusion. ``is_complete`` says that all checks have run, even if there are findings."""
    violations = violations_of(results)
    errors = errors_of(results)
    inconclusive = [finding for result in results for finding in result.inconclusive]
    findings = []
    for title, found in (
        (f"delays that do not count, because {_STARVED}", inconclusive),
        ("violations", violations),
        ("harness errors", errors),
    ):
        if found:
            findings.append(f"\n{title}: {len(found)}")
            findings += (f"  {finding[:_MAX_FINDING_LENGTH]}" for finding in found[:_MAX_FINDINGS])
    counts = sum((result.counts for result in results), Counter[str]())
    violated = Counter(guarantee_of(finding, guarantees) for finding in violations)
    starved = {guarantee_of(finding, guarantees) for finding in inconclusive}
    # If a violation or error has ended a round before all checks had run, the other guarantees cannot be marked "ok".
    is_cut_short = any(result.findings and not result.is_complete for result in results)
    without_violation = "incomplete" if is_cut_short and not is_complete else "ok"
    checks = []
    for guarantee in guarantees:
        count = counts[guarantee.evidence]
        status = without_violation if count else "not tested"
        detail = f"{guarantee.evidence}: {count}"
        if violated[guarantee]:
            status = "VIOLATED"
            detail = f"violations: {violated[guarantee]}"
        elif guarantee in starved:
            status = "not tested"
            detail = _STARVED
        checks.append((status, guarantee.text, detail))
    tested = sum(status != "not tested" for status, _, _ in checks)
    faults = _plural(sum(result.faults.total() for result in results), "fault")
    verdict = verdict_of(results)
    reasons = {
        Verdict.PASSED: f"{tested} guarantees held under {faults}; {len(guarantees) - tested} not tested",
        Verdict.FAILED: f"{_plural(len(violated), 'guarantee')} violated",
        Verdict.INCONCLUSIVE: "the test harness failed; no violation was found until then",
    }
    return Conclusion(findings, checks, verdict, f"{verdict.name}: {reasons[verdict]}")


def _plural(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
