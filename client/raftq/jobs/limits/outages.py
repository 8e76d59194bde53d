"""Tell an outage of a dependency from a job that always fails, for ``pause_on`` and ``Snooze(scope="limit")``.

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

A ``Snooze`` of the limit needs no ``OUTAGE_JOBS`` failures, because the API has asked for the pause. But these two
rules apply to it: a request that is too large for the API's rate limit gets that answer forever.
"""

from collections.abc import Iterator, Sequence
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


class Outage(Snooze):
    """Replaces an error that ``pause_on`` covers."""


class _Job(Protocol):
    id: str


class _Failures(NamedTuple):
    first: int
    last: int


class OutageDetector:
    """Watches the jobs of one limit in one process. Thread-safe."""

    def __init__(self, pause_on: tuple[type[Exception], ...], pause_s: float) -> None:
        self.pause_on = pause_on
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
                raise Outage(self._pause_s, reason=reason, scope=scope) from error
            raise
        self.note_success(job.id, began_at)

    def note_start(self) -> int:
        """Return the start of a run, for :meth:`note_success`."""
        with self._lock:
            return next(self._ticks)

    def note_success(self, id_: str, began_at: int) -> None:
        """Note that the dependency has worked. Idempotent."""
        with self._lock:
            self._worked_at = max(self._worked_at, began_at)
            self._failed_at.pop(id_, None)
            self._end_outage()

    def note_refusal(self, ids: Sequence[str]) -> Literal["job", "limit"]:
        """Return what to snooze, after the call for these jobs has asked to snooze the limit."""
        with self._lock:
            now = next(self._ticks)
            first = min((self._remember(id_, now).first for id_ in ids), default=now)
            return self._scope_in_outage(first, now)

    def _end_outage(self) -> None:
        self._failing.clear()
        self._pauses = self._repeats = 0

    def _matches(self, error: Exception) -> bool:
        """Return whether ``pause_on`` covers an error, or all errors of an exception group."""
        return all(
            isinstance(leaf, self.pause_on) and not isinstance(leaf, OUTCOMES)
            for leaf in map(only_error, errors_in(error))
        )

    def _note_failure(self, id_: str, worked_at: int) -> Literal["job", "limit"] | None:
        """Return what to snooze, or None if the failure counts. ``worked_at`` is from the start of the failed run."""
        with self._lock:
            now = next(self._ticks)
            earlier = self._remember(id_, now)
            if len(self._failing) < OUTAGE_JOBS:
                self._failing.add(id_)
            if len(self._failing) < OUTAGE_JOBS:
                return None if earlier.last < worked_at else "job"
            return self._scope_in_outage(earlier.first, now)

    def _remember(self, id_: str, now: int) -> _Failures:
        """Add a failure of a job, and return its earlier ones; ``now`` for both if it has none."""
        earlier = self._failed_at.pop(id_, _Failures(now, now))
        self._failed_at[id_] = _Failures(earlier.first, now)
        if len(self._failed_at) > MAX_REMEMBERED_JOBS:
            del self._failed_at[next(iter(self._failed_at))]
        return earlier

    def _scope_in_outage(self, first: int, now: int) -> Literal["job", "limit"]:
        """Apply the two rules for jobs that always fail. ``first`` is the job's first failure."""
        if first < self._worked_at:
            return "job"
        if first < now:
            self._repeats += 1
            # The lowest set bit of 1, 2, 3, … is the series 1, 2, 1, 4, …
            if self._repeats < self._pauses & -self._pauses:
                return "job"
        self._pauses += 1
        self._repeats = 0
        return "limit"
