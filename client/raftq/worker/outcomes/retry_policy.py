"""Decide the outcome of a task after its handler has returned or failed: delete it, retry it, or move it.

For example, with ``attempts=3`` a task whose handler always raises is retried twice, each time after a jittered
backoff. The third failure moves it to its dead-letter queue. A task that crashes its workers cannot report a failure,
so ``before_work`` counts its expired leases instead. For jobs and workflows, the node does that.

Each decision is a ``Completion``, which the caller commits. ``docs/reference/workers.md`` has the rules for users.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import msgspec

from raftq.errors import InvalidRequest, MisuseError
from raftq.model.tasks import Modification, Task, next_attempt
from raftq.transport.backoff import Backoff
from raftq.wire.durations import Duration, duration_s
from raftq.wire.names import SUSPECT_EXPIRED_LEASES
from raftq.wire.names import dead_letter_queue as default_dead_letter_queue
from raftq.worker.calls.handlers import refuse_async
from raftq.worker.exceptions import (
    CannotContinue,
    NoRoomError,
    Reject,
    RetryError,
    Snooze,
    errors_in,
)
from raftq.worker.outcomes.completions import DONE, Completion, with_lists
from raftq.worker.outcomes.error_text import format_error, truncate

MAX_ATTEMPTS: Final = (
    20  # the default; with the default backoff, a task is retried for about six hours
)
RETRY_S: Final = 1  # the default ``backoff``
_MAX_DOUBLED_S: Final = 3_600
_MAX_DELAY_S: Final = 10 * 365 * 86_400  # a node refuses longer delays
# The jitter that applies if ``backoff`` is a list of delays. It is small, because users often promise those exact
# delays to their own customers.
_LISTED_JITTER: Final = 0.1

_log = logging.getLogger("raftq.worker")


def is_last_attempt(attempts: int, attempt: int, error: BaseException | None) -> bool:
    """Return whether ``error``, as failure number ``attempt``, uses up the limit ``attempts``.

    A store can stay full for longer than the default attempts last, and must still finish its work. So a lack of room
    ends only a task whose limit the user has chosen.
    """
    is_exempt = attempts == MAX_ATTEMPTS and isinstance(error, NoRoomError)
    return 0 < attempts <= attempt and not is_exempt


def _keep_header(_task: Task) -> None:
    return None


@dataclass(frozen=True, kw_only=True, slots=True)
class RetryPolicy:
    """How often and how soon a failed task is retried, and which queue it moves to after its last attempt."""

    attempts: int  # how many times a task can fail; 0 means no limit
    max_expired_leases: int  # how many leases in a row can expire; 0 means no limit
    backoff: Backoff
    dead_letter_queue: Callable[[str], str]  # maps a queue to its dead-letter queue
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    """The exceptions after which a task is retried. Any other one moves it to the dead-letter queue at once."""
    retry_if: Callable[[BaseException], bool] = lambda _error: True
    """Gets an exception that matches ``retry_on``, and returns whether to retry the task. It must not raise."""
    failed_header: Callable[[Task], dict[str, Any] | None] = _keep_header
    """Returns the ``job_header`` to store when a task is retried or dead-lettered, or None to keep its header."""
    failed_result: Callable[[Task, BaseException], object] | None = None
    """Returns the result that a task's parent workflow gets if the task fails permanently, or UNSET for no result."""

    def __post_init__(self) -> None:
        """Check that the limits are numbers, and that no hook is an ``async def``.

        A string, such as an environment variable, would otherwise crash the worker later, when a task fails.
        """
        numbers = (self.attempts, self.max_expired_leases)
        if not all(isinstance(number, int | float) for number in numbers):
            raise TypeError("attempts and max_expired_leases are numbers")
        for name in ("dead_letter_queue", "retry_if", "failed_header", "failed_result"):
            refuse_async(getattr(self, name), f"{name}=")

    def after_result(self, task: Task, result: object) -> Completion:
        """Return what to commit after the handler has returned ``result``."""
        if result is None:
            return DONE
        if isinstance(result, Completion):
            # raftq's built-in handlers return a finished ``Completion``, which needs no conversion.
            return result
        if isinstance(result, Modification):
            try:
                return Completion(kind="done", modification=with_lists(result))
            except MisuseError as error:
                return self.give_up(task, error)
            except Exception as error:  # noqa: BLE001 - a generator of the handler has raised
                return self.after_raise(task, error)
        kind = type(result).__name__
        invalid = InvalidRequest(
            f"the handler returned a {kind}; it may return None or a Modification"
        )
        return self.give_up(task, invalid)

    def after_raise(self, task: Task, error: BaseException) -> Completion:
        """Return what to commit after the handler has raised any error but Snooze, StopWorker or FatalWorkerError."""
        if isinstance(error, RetryError | Reject) or (
            all(map(self._is_retryable, errors_in(error))) and self.retry_if(error)
        ):
            return self.retry_or_move(task, error)
        return self.give_up(task, error)

    def _is_retryable(self, error: BaseException) -> bool:
        return isinstance(error, (RetryError, Snooze, *self.retry_on)) and not isinstance(
            error, Reject
        )

    def give_up(self, task: Task, error: BaseException) -> Completion:
        """Dead-letter a task at once, because a retry would repeat the work and fail in the same way."""
        queue = self._dead_letter_queue_for(task)
        err = format_error(error)
        return self.move(task, queue, err, attempt=next_attempt(task), error=error)

    def give_up_unchanged(self, task: Task, error: BaseException) -> Completion:
        """Dead-letter a task, but leave its job header and result unchanged.

        This is the fallback after the node has refused a commit that set a new header or result.
        """
        plain = replace(self, failed_header=_keep_header, failed_result=None)
        return plain.give_up(task, error)

    def retry_or_move(self, task: Task, error: BaseException) -> Completion:
        """Return what to commit after a failed run or commit: a retry, or a move to another queue."""
        if task.reason_code == "step_failed":
            # With this reason code, ``task.attempt`` counts the failures of a workflow's steps. Steps have their own
            # limits, so count the failures of the workflow itself from 0.
            task = msgspec.structs.replace(task, attempt=0)
        err = format_error(error)
        attempt = next_attempt(task)
        if isinstance(error, Reject):
            queue = error.queue or self._dead_letter_queue_for(task)
            return self.move(
                task, queue, err, stop_worker=error.stop_worker, attempt=attempt, error=error
            )
        delay_ms = error.delay_ms if isinstance(error, RetryError) else None
        stop_worker = isinstance(error, RetryError) and error.stop_worker
        if is_last_attempt(self.attempts, attempt, error):
            queue = self._dead_letter_queue_for(task)
            return self.move(
                task, queue, err, stop_worker=stop_worker, attempt=attempt, error=error
            )
        pause_s = self.backoff.delay_s(task.attempt) if delay_ms is None else delay_ms / 1_000
        change = task.change(
            delay=pause_s, attempt=attempt, err=err, job_header=self.failed_header(task)
        )
        modification = Modification(changes=[change])
        return Completion(
            kind="retried", modification=modification, stop_worker=stop_worker, error=error
        )

    def is_suspect(self, task: Task) -> bool:
        """Return whether a task must run alone, because its expired leases suggest that it crashes workers.

        Return False if the task is to be dead-lettered instead.
        """
        return task.expired_leases >= SUSPECT_EXPIRED_LEASES and self.before_work(task) is None

    def before_work(self, task: Task) -> Completion | None:
        """Return a move to the dead-letter queue if the task seems to crash its workers, or None if it may run."""
        expired_leases = task.expired_leases
        if not 0 < self.max_expired_leases <= expired_leases or task.kind != "task":
            return None
        err = (
            f"{expired_leases} consecutive leases expired before a worker finished this task:"
            " it may crash its workers, or block them for longer than a lease"
        )
        if task.err:
            err = f"{err}; last error: {task.err}"
        return self.move(task, self._dead_letter_queue_for(task), truncate(err))

    def move(
        self,
        task: Task,
        queue: str,
        err: str,
        *,
        stop_worker: bool = False,
        attempt: int | None = None,
        error: BaseException | None = None,
    ) -> Completion:
        """Return a completion that moves a task to ``queue`` with the error ``err``, and makes it ready at once.

        ``attempt`` is the task's new count of failed attempts. None leaves the count unchanged.
        """
        header = self.failed_header(task)
        change = task.change(queue=queue, delay=0, attempt=attempt, err=err, job_header=header)
        if self.failed_result is not None and error is not None:
            change = replace(change, result=self.failed_result(task, error))
        if isinstance(error, CannotContinue):
            change = replace(change, reason_code=error.reason_code)
        modification = Modification(changes=[change])
        return Completion(
            kind="moved", modification=modification, stop_worker=stop_worker, error=error
        )

    def _dead_letter_queue_for(self, task: Task) -> str:
        """Return the task's dead-letter queue. If the user's function raises, fall back to the default."""
        try:
            return self.dead_letter_queue(task.queue) or default_dead_letter_queue(task.queue)
        except Exception:  # noqa: BLE001 - the user's function may raise anything
            _log.exception(
                "dead_letter_queue failed for %s: its tasks go to %s",
                task.queue,
                default_dead_letter_queue(task.queue),
            )
            return default_dead_letter_queue(task.queue)


def backoff_of(option: Duration | Sequence[Duration]) -> Backoff:
    """Convert the option ``backoff``: the first retry's delay, or a list with the delay of each retry.

    Raise ValueError if it is invalid.
    """
    if isinstance(option, str) or not isinstance(option, Sequence):
        first_s = _delay_s(option)
        return Backoff(first_s, max(first_s, _MAX_DOUBLED_S))
    if not option:
        raise ValueError('backoff= needs at least one delay, as in ["5s", "5m"]')
    *listed_s, last_s = map(_delay_s, option)
    return Backoff(last_s, last_s, tuple(listed_s), _LISTED_JITTER)


def _delay_s(delay: Duration) -> float:
    if (delay_s := duration_s(delay)) > _MAX_DELAY_S:
        raise ValueError(f"backoff= can be at most ten years, not {delay!r}")
    return delay_s


def dead_letter_queue_of(
    option: Mapping[str, str] | Callable[[str], str] | None,
) -> Callable[[str], str]:
    """Convert the ``dead_letter_queue`` argument of ``Worker`` to a function. The default is ``QUEUE/err``."""
    if option is None:
        return default_dead_letter_queue
    if isinstance(option, Mapping):
        mapping = option
        return lambda queue: mapping.get(queue) or default_dead_letter_queue(queue)
    if not callable(option):
        raise TypeError(
            f"dead_letter_queue= must be a dict from queues to dead-letter queues, or a function, not {option!r}"
        )
    return option
