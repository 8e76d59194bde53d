"""The option ``pause_on``: tell an outage of a dependency from a job that always fails.

A snooze is the pause, and the first claims after it are the probes, so the nodes know nothing about outages. Each
worker process decides from the jobs that it has run:

- A matching error snoozes its job, and costs no attempt.
- Once ``OUTAGE_JOBS`` different jobs have failed with no success between, it snoozes the whole limit.
- Otherwise the error counts as a failure if the dependency has worked between the job's last two runs: another job
  began after the earlier run, and succeeded before the later one. Overlapping runs prove nothing, because the
  dependency may have gone down or come back during them.

Jobs that always fail can be first in line after every pause, because of their priority or a strict order. Two rules
keep them from pausing the limit forever:

- A job that has been failing since before the last success pauses nothing.
- Other jobs that fail again pause the limit only after 1, 2, 1, 4, 1, 2, 1, 8, … such failures. So a probe gets past
  any number of them, while an outage sees only a few calls for each pause.
"""

from collections.abc import Iterator
from itertools import count
from threading import Lock
from typing import Final, Literal, NamedTuple, Protocol

from raftq.worker.exceptions import (
    FatalWorkerError,
    Reject,
    RetryError,
    Snooze,
    StopWorker,
    errors_in,
    only_error,
)
from raftq.worker.execution import WorkTimeoutError
from raftq.worker.outcomes.error_text import headline

OUTAGE_JOBS: Final = 3
# The last failure of so many jobs is remembered. A forgotten job is snoozed once more.
MAX_REMEMBERED_JOBS: Final = 10_000
# With these, the function or the worker has already chosen the outcome. Not even ``pause_on=Exception`` covers them.
OUTCOMES: Final = (Snooze, Reject, RetryError, StopWorker, FatalWorkerError, WorkTimeoutError)


class _Job(Protocol):
    id: str


class _Failures(NamedTuple):
    first: int
    last: int


class OutageDetector:
    """Watches the jobs of one limit in one process. Thread-safe."""

    def __init__(self, pause_on: tuple[type[Exception], ...], pause_s: float) -> None:
        self._pause_on = pause_on
        self._pause_s = pause_s
        self._lock = Lock()
        self._ticks = count(1)  # orders the starts and failures of runs
        self._worked_at = 0  # the latest start of a run that has succeeded
        self._failed_at: dict[str, _Failures] = {}  # by job, ordered by its last failure
        self._failing: set[str] = set()  # the jobs that have failed since the last success
        self._pauses = 0  # since the last success
        self._repeats = 0  # the failures since the last pause that were not a job's first

    def reset(self) -> None:
        """Forget all runs, so that one test does not affect the next."""
        with self._lock:
            self._failed_at.clear()
            self._end_outage()

    def watch(self, job: _Job) -> Iterator[None]:
        """A middleware that turns the errors of an outage into ``Snooze``."""
        with self._lock:
            began_at, worked_at = next(self._ticks), self._worked_at
        try:
            yield
        except Exception as error:
            if self._matches(error) and (scope := self._note_failure(job.id, worked_at)):
                cause = only_error(errors_in(error)[0])
                # Clients that may read the limit, but not this job, see the reason of a limit's snooze.
                reason = type(cause).__name__ if scope == "limit" else headline(cause)
                raise Snooze(self._pause_s, reason=reason, scope=scope) from error
            raise
        with self._lock:
            self._worked_at = max(self._worked_at, began_at)
            self._failed_at.pop(job.id, None)
            self._end_outage()

    def _end_outage(self) -> None:
        self._failing.clear()
        self._pauses = self._repeats = 0

    def _matches(self, error: Exception) -> bool:
        """Return whether ``pause_on`` covers an error, or all errors of an exception group."""
        return all(
            isinstance(leaf, self._pause_on) and not isinstance(leaf, OUTCOMES)
            for leaf in map(only_error, errors_in(error))
        )

    def _note_failure(self, id_: str, worked_at: int) -> Literal["job", "limit"] | None:
        """Return what to snooze, or None if the failure counts. ``worked_at`` is from the start of the failed run."""
        with self._lock:
            now = next(self._ticks)
            earlier = self._failed_at.pop(id_, _Failures(now, now))
            self._failed_at[id_] = _Failures(earlier.first, now)
            if len(self._failed_at) > MAX_REMEMBERED_JOBS:
                del self._failed_at[next(iter(self._failed_at))]
            if len(self._failing) < OUTAGE_JOBS:
                self._failing.add(id_)
            if len(self._failing) < OUTAGE_JOBS:
                return None if earlier.last < worked_at else "job"
            if earlier.first < self._worked_at:
                return "job"
            if earlier.first < now:
                self._repeats += 1
                # The lowest set bit of 1, 2, 3, … is the series 1, 2, 1, 4, …
                if self._repeats < self._pauses & -self._pauses:
                    return "job"
            self._pauses += 1
            self._repeats = 0
            return "limit"
