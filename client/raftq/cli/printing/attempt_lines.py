"""Format the attempts of a job with their logs, for ``raftq get`` and ``raftq history``."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from raftq.cli.printing.terminal import labelled
from raftq.cli.times import local_clock
from raftq.wire.durations import SECOND_MS, format_duration

if TYPE_CHECKING:
    from raftq.wire.history import Attempt


def span_text(started: int, ended: int) -> str:
    """Return the time between two moments; "" if the first is unknown."""
    ms = ended - started
    if not started:
        return ""
    return f"{ms}ms" if ms < 10 * SECOND_MS else format_duration(ms)


def attempt_lines(attempts: "Iterable[Attempt]") -> Iterator[str]:
    """Yield a labelled line for each attempt, followed by its log lines."""
    for attempt in attempts:
        start = local_clock(attempt.started) if attempt.started else "?"
        took, error = span_text(attempt.started, attempt.ended), attempt.error.partition("\n")[0]
        snooze = attempt.reason and f"snoozed: {attempt.reason}"
        parts = filter(None, (start, took, attempt.outcome, attempt.worker, error or snooze))
        log = [f"  {line}" for line in attempt.log.split("\n") if line]
        yield from labelled("attempt", ["  ".join(parts), *log])
