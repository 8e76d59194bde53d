"""``scripts/soak``: run the test, check its events, write the report, and exit with the verdict's code."""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Final

from tests.chaos import html_report, report
from tests.chaos.availability import Span, gaps_between
from tests.chaos.guarantees import Verdict
from tests.chaos.report import say
from tests.chaos.rounds import Result
from tests.chaos.timeline import MIB, Sample, Timeline
from tests.checkers.history import HARNESS_ERROR
from tests.soak.checks import GUARANTEES, check
from tests.soak.events import (
    Drained,
    Events,
    Fault,
    LoadEnded,
    LogMeasured,
    Request,
    Started,
    Usage,
)
from tests.soak.options import EVENTS, arguments
from tests.soak.pauses import describe_pauses
from tests.soak.resources import trends
from tests.soak.run import Run
from tests.soak.traffic import SQL

_READS: Final = frozenset({"wait", "update", "receive_message", "search", "read"})  # and long polls


def timeline_of(events: Events) -> Timeline:
    """Return the data of the charts."""
    timeline = Timeline()
    for it in events[Request]:
        if it.outcome == "done":
            timeline.add_request(it.protocol, it.began_s, it.at_s, is_timed=it.verb not in _READS)
    for fault in events[Fault]:
        if not fault.is_skipped:
            timeline.spans.append(Span(int(fault.began_s * 1e9), int(fault.at_s * 1e9), fault.name))
    for usage in events[Usage]:
        timeline.samples += (Sample(usage.at_s, usage.process, *it) for it in usage.used.items())
    return timeline


def result_of(events: Events, spans: list[Span]) -> Result:
    """Return the findings and the statistics."""
    findings, evidence = check(events)
    result = Result(1, findings, counts=evidence)
    if events[Drained]:
        result.healed_s = events[Drained][0].recovery_s
    else:
        findings.append(f"{HARNESS_ERROR}the run has not drained its queues")
    for fault in events[Fault]:
        (result.skipped if fault.is_skipped else result.faults)[fault.name] += 1
    result.attempts.update((it.protocol, it.verb, it.outcome) for it in events[Request])
    writes = (it for it in events[Request] if it.outcome == "done" and it.verb not in _READS)
    gaps = gaps_between((int(it.at_s * 1e9) for it in writes if it.protocol != SQL), spans)
    # After the load, the only writes are claims that wait for a second.
    result.gaps = [it for it in gaps if all(it.began_s < end.at_s for end in events[LoadEnded])]
    return result


def conclude(events: Events, folder: Path, report_path: str) -> int:
    """Print the statistics and the conclusion, write the report, and return the exit code."""
    timeline = timeline_of(events)
    results, statistics = [result_of(events, timeline.spans)], []
    if events[Request]:
        started = events[Started][0]
        seconds = events[Request][-1].at_s - started.at_s
        statistics = ["", f"{started.description}: {seconds / 60:.1f} minutes"]
        statistics += report.tables(results, seconds)
        if logs := events[LogMeasured]:
            longest, bound = max(it.size_bytes for it in logs) / MIB, logs[0].max_bytes / MIB
            statistics += [
                f"longest log after the stored snapshot: {longest:.0f} of {bound:.0f} MiB"
            ]
        statistics += ["", *describe_pauses(results[0].gaps, started, folder)]
    say("\n".join(statistics))
    if levels := [f"  {trend}" for trend in trends(events)]:
        statistics += ["", "resource levels in the three periods after the warm-up", *levels]
    conclusion = report.conclusion(results, GUARANTEES, is_complete=bool(events[Drained]))
    return html_report.publish(report_path, "raftq soak test", conclusion, statistics, timeline)


def main() -> int:
    """Run the test, and return the exit code."""
    options = arguments()
    if options.check:
        folder = Path(options.check)
        return conclude(Events.read(folder / EVENTS), folder, options.report)
    folder = Path(options.out or tempfile.mkdtemp(prefix="raftq-soak-")).resolve()
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / EVENTS).touch()
    except OSError as error:
        say(f"{Verdict.INCONCLUSIVE.name}: {error}")
        return Verdict.INCONCLUSIVE.value
    say(f"seed {options.seed}; files in {folder}")
    asyncio.run(Run(options, folder).run())
    code = conclude(Events.read(folder / EVENTS), folder, options.report)
    if code == Verdict.PASSED.value and not options.out:
        shutil.rmtree(folder, ignore_errors=True)
    return code


if __name__ == "__main__":
    sys.exit(main())
