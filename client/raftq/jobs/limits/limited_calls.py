"""Watch how the calls of a function with a shared limit end. Other functions do not pay for that.

- ``Snooze`` with the scope ``limit`` holds back only its own job if the :class:`OutageDetector` blames that job.
- A call that the API has refused costs nothing, unless the job has charged something. The nodes refund a snooze of
  the limit, but cannot tell one that was narrowed to its job from any other.
- The charges of a batch's jobs together replace the estimates of all of them, because an API bills the whole call.

This wraps the worker's handler, so it also sees a ``Snooze`` that a middleware raises, or that a batch returns.
"""

from collections.abc import Sequence
from types import TracebackType
from typing import Any, Self

from raftq.jobs.limits.limit import Limit, limit_spec
from raftq.jobs.limits.outages import Outage
from raftq.model.tasks import Task
from raftq.worker.batches import BatchCall
from raftq.worker.calls.handlers import (
    Context,
    Handler,
    channel_of,
    is_async_function,
    uses_context_call,
)
from raftq.worker.exceptions import Snooze, only_error


def limited(handler: Any, limit: Limit) -> Handler:
    """Return a handler that calls ``handler``, which is that of a job or of a batch job."""

    async def run_async(task: Task, context: Context | BatchCall) -> Any:
        with _Call(limit, context) as call:
            return call.after_return(await handler(task, context))

    @uses_context_call
    def run_sync(task: Task, context: Context | BatchCall) -> Any:
        with _Call(limit, context) as call:
            return call.after_return(handler(task, context))

    return run_async if is_async_function(handler) else run_sync


class _Call:
    """A context manager around one call of a handler."""

    def __init__(self, limit: Limit, context: Context | BatchCall) -> None:
        self._units = limit_spec(limit).units
        self._outages = limit_spec(limit).outages
        self._context = context
        self._began_at = self._outages.note_start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, _type: object, error: BaseException | None, _traceback: TracebackType | None
    ) -> None:
        if error is not None:
            jobs = self._jobs()
            _share_charges(jobs)
            if (narrowed := self._after_error(jobs, error)) is not error:
                raise narrowed from error

    def after_return(self, returned: Any) -> Any:
        """Return what to commit. The handler of a batch returns a commit or an exception for each job."""
        jobs = self._jobs()
        _share_charges(jobs)
        is_batch = isinstance(self._context, BatchCall)
        outcomes = list(returned) if is_batch else [returned]
        for position, (job, outcome) in enumerate(zip(jobs, outcomes, strict=True)):
            if isinstance(outcome, BaseException):
                outcomes[position] = self._after_error([job], outcome)
            elif channel_of(job).has_function_ended:  # an expired job has made no call
                self._outages.note_success(job.task.id, self._began_at)
        return outcomes if is_batch else returned

    def _jobs(self) -> list[Context]:
        context = self._context
        if isinstance(context, BatchCall):
            return [job for job in context.contexts if job not in context.left]
        return [context]

    def _after_error(self, jobs: Sequence[Context], error: BaseException) -> BaseException:
        """Return the exception with which the jobs of a failed call end."""
        snooze = only_error(error)
        if isinstance(snooze, Outage):
            self._refund(jobs)
        elif (
            isinstance(snooze, Snooze)
            and snooze.scope == "limit"
            and self._outages.note_refusal([job.task.id for job in jobs]) == "job"
        ):
            self._refund(jobs)
            # A new exception, because the function may raise the same object for other jobs.
            return Snooze(snooze.delay_ms / 1_000, reason=snooze.reason)
        return error

    def _refund(self, jobs: Sequence[Context]) -> None:
        for job in jobs:
            if not (charges := channel_of(job).charges):
                charges.append(dict.fromkeys(self._units or job.task.cost, 0))


def _share_charges(jobs: Sequence[Context]) -> None:
    """Let each job of a call charge at least 0 of the units that any of them has charged."""
    if len(jobs) > 1:
        zeros = {unit: 0 for job in jobs for charge in channel_of(job).charges for unit in charge}
        for job in jobs if zeros else ():
            channel_of(job).charges.append(zeros)
