"""The exceptions that a handler raises to control the outcome of its task. ``docs/reference/workers.md`` lists them.

The subclasses of ``Reject`` and ``Snooze`` are internal: only jobs and workflows raise them. ``only_error`` finds any
of these exceptions inside an exception group.
"""

from typing import Final, Literal, TypeAlias, get_args

from raftq.wire.documents import ReasonCode
from raftq.wire.durations import Duration, duration_ms

_Scope: TypeAlias = Literal["job", "group", "limit_group", "queue", "limit"]  # narrowest first
_SCOPES: Final = get_args(_Scope)


class RetryError(Exception):
    """Raise this to run the task again later. It counts as a failure, and the message is stored in the task.

    ``delay`` is the time until the retry (default: by the worker's ``backoff``). ``stop_worker`` also stops the worker.
    A task that has used up the worker's ``attempts`` moves to the dead-letter queue instead.
    """

    def __init__(
        self, err: str = "", *, delay: Duration | None = None, stop_worker: bool = False
    ) -> None:
        super().__init__(err)
        self.delay_ms = None if delay is None else duration_ms(delay)
        self.stop_worker = stop_worker


class NoRoomError(RetryError):
    """A job or step has run, but a full store or queue has refused its outcome."""


class Reject(Exception):  # noqa: N818 - control flow, not an error
    """Raise this to move the task or job to the dead-letter queue at once, or to ``queue``.

    It counts as a failure, and the message is stored as the task's error. ``stop_worker`` also stops the worker.
    """

    def __init__(
        self, err: str = "", *, queue: str | None = None, stop_worker: bool = False
    ) -> None:
        super().__init__(err)
        self.queue = queue
        self.stop_worker = stop_worker


class CannotContinue(Reject):
    """Dead-letters a task with a ``Task.reason_code``.

    The reason code tells operators and the cluster what the task needs to run again, such as a compatible worker.
    """

    def __init__(self, err: str, reason_code: ReasonCode) -> None:
        super().__init__(err)
        self.reason_code = reason_code


class NoCompatibleCode(CannotContinue):
    """Dead-letters a job that no worker's code can run.

    Normally, a workflow's child job passes its error on to the parent workflow. With this error, the child is
    dead-lettered instead, so that an incompatible deploy does not make the parent fail and undo its steps.
    """

    def __init__(self, err: str) -> None:
        super().__init__(err, "incompatible")


class Snooze(Exception):  # noqa: N818 - not an error: nothing has failed
    """Raise this to run the task or job again after ``delay``, without counting a failure.

    The job then goes behind the ready jobs of its queue. It keeps its place if the order is ``strict``, or if ``delay``
    is 0 and the worker is stopping.

    With ``scope="group"``, all jobs of the same group in this queue wait too. They wait at most a day, and an operator
    can resume them earlier. ``scope="queue"`` holds back the whole queue. ``reason`` tells operators why; 200 bytes of
    it are kept. In a workflow's step, ``Snooze`` delays only that step, whatever the ``scope``.

    ``"limit"`` and ``"limit_group"`` are like ``"queue"`` and ``"group"``, but for all queues that share the job's
    limit, if it has one; see :meth:`raftq.App.limit`. Both refund the job's ``cost``, unless it has charged something.
    A job that snoozes the limit again, although another has succeeded since, holds back only itself.
    """

    def __init__(self, delay: Duration, *, reason: str = "", scope: _Scope = "job") -> None:
        if scope not in _SCOPES:
            raise ValueError(
                f'scope= is "job", "group", "queue", "limit_group" or "limit", not {scope!r}'
            )
        super().__init__(f"snooze: {delay}")
        self.delay_ms = duration_ms(delay)
        self.reason = reason
        self.scope = scope


class IncompatibleCode(Snooze):
    """This worker's code cannot run the task, but another worker's may. No failure is counted.

    ``job_header`` is stored as the job's header, and ``err`` as its error, with the reason code ``incompatible``.
    """

    def __init__(self, err: str, delay_ms: int, job_header: dict[str, object]) -> None:
        super().__init__(0)
        self.args = (err,)  # replaces the message that ``Snooze`` has set
        self.delay_ms = delay_ms
        self.job_header = job_header


class ResultsRefused(Snooze):
    """A full store has refused the results of a workflow's steps. ``err`` is stored as the workflow's error."""

    def __init__(self, err: str, delay: Duration) -> None:
        super().__init__(delay)
        self.err = err


class StopWorker(Exception):  # noqa: N818 - control flow, not an error
    """Raise this to stop the worker. The task is ready again at once, without a failure counted."""


class FatalWorkerError(Exception):
    """Raise this to stop the worker with an error. The task is ready again when its lease expires."""


def errors_in(error: BaseException) -> list[BaseException]:
    """Flatten nested ``ExceptionGroup``s into a list of errors. Subclasses of ``ExceptionGroup`` are not unpacked."""
    if type(error) is not ExceptionGroup:
        return [error]
    return [leaf for member in error.exceptions for leaf in errors_in(member)]


def only_error(error: BaseException) -> BaseException:
    """Unwrap an exception group with a single error, because ``asyncio.TaskGroup`` always raises a group.

    If all errors in the group are ``Snooze`` exceptions, return the one with the widest scope, and break ties by the
    longest delay. Such a group is common when several concurrent calls hit the same rate limit.
    """
    errors = errors_in(error)
    if len(snoozes := [leaf for leaf in errors if isinstance(leaf, Snooze)]) == len(errors):
        return max(snoozes, key=lambda snooze: (_SCOPES.index(snooze.scope), snooze.delay_ms))
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error
