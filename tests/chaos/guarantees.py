"""The guarantees that a chaos run checks, and its verdict.

A *finding* is a message of the form ``KIND: DETAILS``. It is either an error of the test harness, or a violation of the
guarantee that lists its kind. A guarantee passes only with *evidence*: at least one event that could have violated it.
"""

from collections.abc import Sequence
from enum import Enum
from typing import Final, NamedTuple

from tests.chaos.rounds import Result
from tests.checkers.history import HARNESS_ERROR


class Guarantee(NamedTuple):
    """A guarantee in the report.

    ``evidence`` names the counter in ``Result.counts`` that shows whether the guarantee was tested. A violation belongs
    to this guarantee if its message starts with one of ``kinds``.
    """

    text: str
    evidence: str
    kinds: tuple[str, ...]


GUARANTEES: Final = (
    Guarantee("No acknowledged task is lost", "acknowledged inserts", ("lost",)),
    Guarantee("A deleted task is never delivered again", "acknowledged deletes", ("resurrected",)),
    Guarantee("Every delivered value was inserted, and is intact", "deliveries",
              ("unexpected", "corrupt value")),
    Guarantee("A task has one lease holder at a time", "leases",
              ("overlapping leases", "duplicate version", "inconsistent version", "version decreased")),
    Guarantee("A request reported as failed had no effect", "failed inserts", ("failed request applied",)),
    Guarantee("A retry with an idempotency key is applied once", "retries",
              ("applied twice", "different response")),
    Guarantee("Reads and writes are linearizable", "ordered operations", ("stale", "not linearizable")),
    Guarantee("A task waits for its dependencies", "dependent tasks",
              ("claimed too early", "blocked forever")),
    Guarantee("A queue's concurrency limit holds", "limited claims", ("limit exceeded",)),
    Guarantee("Integer ids are unique", "integer ids", ("duplicate integer id", "integer id decreased")),
    Guarantee("All replicas have the same state", "state comparisons", ("replicas differ",)),
    Guarantee("The cluster recovers when faults are healed", "recoveries", ("no progress",)),
    Guarantee("Writes resume within 10 s of a failover", "single faults", ("unavailable",)),
    Guarantee("A stalled node blocks no other (only PostgreSQL)", "stalled nodes", ("blocked by a node",)),
    Guarantee("No call of an App fails under a single fault", "calls under faults", ("call failed",)),
    Guarantee("A single fault delays no job by over 8 s", "jobs under faults", ("call paused",)),
    Guarantee("Work on a healthy worker runs once", "jobs and steps", ("repeated work",)),
    Guarantee("Every job gets its turn", "competing jobs", ("starved",)),
    Guarantee("The jobs of a strict group run in order", "strict groups", ("reordered",)),
    Guarantee("A subscriber gets each message once, across deploys", "published messages",
              ("message missed", "message doubled")),
    Guarantee("A schedule runs each of its times at most once", "scheduled runs",
              ("time run twice", "run without a time", "runs overlap")),
    Guarantee("No schedule stops", "schedules that ran after faults", ("schedule stopped", "time missed")),
    Guarantee("Runs follow the latest change of their schedule", "changes of schedules",
              ("outdated arguments", "paused schedule ran", "deleted schedule ran",
               "schedule change lost", "run lost")),
    Guarantee("A backup can be restored (only with fault restore)", "restores", ("restore failed",)),
    # Violations of an unlisted kind are attributed to this last guarantee, so that the report omits none.
    Guarantee("No node crashes or responds with an internal error", "node starts",
              ("node crashed", "unexpected response")),
)  # fmt: skip


class Verdict(Enum):
    """The outcome of a run. The value is the exit code."""

    PASSED = 0
    FAILED = 1
    INCONCLUSIVE = 3


def guarantee_of(violation: str, guarantees: Sequence[Guarantee] = GUARANTEES) -> Guarantee:
    """Return the guarantee that a violation concerns."""
    kind = violation.partition(":")[0]
    return next((guarantee for guarantee in guarantees if kind in guarantee.kinds), guarantees[-1])


def violations_of(results: Sequence[Result]) -> list[str]:
    """Return the findings that are violations of a guarantee."""
    return [
        finding
        for result in results
        for finding in result.findings
        if not finding.startswith(HARNESS_ERROR)
    ]


def errors_of(results: Sequence[Result]) -> list[str]:
    """Return the findings that are errors of the test harness."""
    return [
        finding
        for result in results
        for finding in result.findings
        if finding.startswith(HARNESS_ERROR)
    ]


def verdict_of(results: Sequence[Result]) -> Verdict:
    """Return the verdict. A violation counts even if the harness has failed too."""
    if violations_of(results):
        return Verdict.FAILED
    return Verdict.INCONCLUSIVE if errors_of(results) else Verdict.PASSED
