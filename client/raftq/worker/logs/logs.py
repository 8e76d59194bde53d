"""Write the worker's log lines about tasks, and send them to stderr if the program has not configured logging."""

import asyncio
import logging
import math
import sys
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any, Final

from raftq.model.tasks import Change, Task
from raftq.safe_text.printable import printable
from raftq.system.log_stream import non_blocking
from raftq.transport.clock import Clock
from raftq.wire.diagnosis import Snoozed
from raftq.wire.durations import MINUTE_MS, format_duration
from raftq.wire.jobs import FUNCTION_HEADER
from raftq.worker.logs.attempt_logs import STDERR_HANDLER, JobLogHandler
from raftq.worker.logs.contexts import run_in_copy
from raftq.worker.outcomes.completions import Completion
from raftq.worker.outcomes.error_text import frames_of, headline, own_message

# The maximum number of finished tasks per second that get their own log line, except at the level DEBUG. Logging more
# would take as much time as running the tasks.
LINES_PER_S: Final = 100
MAX_LOGGED_QUEUES: Final = 20  # how many queue names the log line at startup shows

_log = logging.getLogger("raftq.worker")


def _format_delay(ms: int) -> str:
    return f"{ms / 1_000:g} s" if ms < MINUTE_MS else format_duration(ms)


def _origin(task: Task) -> str:
    function = task.headers.get(FUNCTION_HEADER)
    return f"{task.queue} ({printable(function)})" if function else task.queue


def _exc_info(error: BaseException, *, is_retried: bool) -> Any:
    """Return the ``exc_info`` for logging a failure, or None to omit the traceback.

    The traceback is omitted if the handler itself asked for a retry and said why, as in ``raise RetryError("busy")``.
    Such a retry is routine.
    """
    frames = frames_of(error)
    if not frames or (is_retried and own_message(error)):
        return None
    try:
        traceback.format_exception(type(error), error, None, limit=0)
    except Exception:  # noqa: BLE001 - the log handler would raise this too, and stop the worker
        error = Exception(headline(error))
    return type(error), error, frames


def log_failed_step(
    task: Task, step: str, error: BaseException, attempt: int, pause_ms: int | None
) -> None:
    """Log a failed attempt of a workflow's step. It is retried after ``pause_ms``, unless that is None.

    Even the last failure is only a warning, because the workflow may handle it.
    """
    then = "no retry follows" if pause_ms is None else f"retrying in {_format_delay(pause_ms)}"
    _log.warning(
        "step %s of task %s of %s failed, attempt %s; %s: %s",
        *(printable(step), task.id, task.queue, attempt, then, printable(headline(error))),
        exc_info=_exc_info(error, is_retried=pause_ms is not None),
        extra={"task": task.id, "queue": task.queue, "attempt": attempt, "step": step},
    )


def log_snoozed_step(task: Task, step: str, reason: str, pause_ms: int) -> None:
    """Log why a workflow's step has snoozed."""
    _log.info(
        "step %s of task %s of %s is snoozed for %s: %s",
        *(printable(step), task.id, task.queue, _format_delay(pause_ms), reason),
        extra={"task": task.id, "queue": task.queue, "step": step},
    )


class TaskLog:
    """Writes the log lines about one task.

    It logs in the context of the task's handler, so that traces and Sentry attribute the lines to the task. Each record
    has the extra fields ``task`` and ``queue``, and some have ``seconds`` or ``attempt``.
    """

    __slots__ = ("_context", "task")

    def __init__(self, task: Task, context: Context) -> None:
        self.task = task
        self._context = context

    def __call__(
        self, level: int, text: str, *args: object, exc_info: Any = None, **fields: object
    ) -> None:
        """Write a line."""
        if _log.isEnabledFor(level):
            extra = {"task": self.task.id, "queue": self.task.queue, **fields}
            run_in_copy(
                self._context,
                _log.log,
                level,
                text,
                *args,
                exc_info=exc_info,
                extra=extra,
                # Skip three frames when naming the record's source: ``run_in_copy``, this method, and this method's
                # caller, which is usually a helper in this module.
                stacklevel=4,
            )

    def committed(self, completion: Completion, took_s: float) -> None:
        """Log that the task was retried, released, restarted, cancelled or moved after an error.

        Call this once that outcome has been committed.
        """
        name = f"task {self.task.id} of {_origin(self.task)}"
        if completion.kind == "lost":
            # The kind "lost" here means that the task was cancelled; see ``release_cancelled``.
            text = "%s was cancelled, and its function has ended"
            self(logging.INFO, text, name, seconds=took_s)
            return
        change = next(part for part in completion.modification.changes if part.id == self.task.id)
        if completion.is_restart:
            self(logging.INFO, "%s has restarted", name, seconds=took_s)
        elif completion.kind == "released":
            self._log_release(name, change, took_s, completion.waits_for)
        else:
            self._log_failure(completion, name, change)

    def _log_release(self, name: str, change: Change, took_s: float, waits_for: str) -> None:
        due_ms = change.delay_ms or (change.at or 0) - self.task.modified - took_s * 1_000
        pause = _format_delay(max(0, round(due_ms)))
        if change.reason_code == "step_failed":
            # Leave out the error, because it was already logged when the step failed.
            self(logging.INFO, "%s is waiting to retry a step", name, seconds=took_s)
        elif change.err and change.suspend:
            # A workflow is deadlocked, cannot enqueue its children, or waits too long for its leftover work. Leave out
            # the pause, because it is only the latest time at which the workflow wakes.
            self(logging.WARNING, "%s is stuck: %s", name, printable(change.err))
        elif change.err:
            # Warn, because the task cannot proceed. For example, this worker's code does not match the task, or the
            # node has refused a workflow's step results.
            text = "%s cannot run here; retrying in %s: %s"
            self(logging.WARNING, text, name, pause, printable(change.err))
        elif waits_for:
            # During a ``flow.map``, the workflow wakes and waits again after every few children. So log a wait for
            # children at INFO only in the first claim.
            is_repeated = waits_for == "its children" and self.task.claims > 1
            level = logging.DEBUG if is_repeated else logging.INFO
            self(level, "%s is waiting for %s", name, waits_for, seconds=took_s)
        elif isinstance(change.status, Snoozed):
            text = "%s is snoozed for %s: %s"
            self(logging.INFO, text, name, pause, change.status.reason, seconds=took_s)
        else:
            text = "%s released after %.3f s; it can run again in %s"
            self(logging.INFO, text, name, took_s, pause, seconds=took_s)

    def _log_failure(self, completion: Completion, name: str, change: Change) -> None:
        """Log a failed attempt.

        The record includes the exception (``exc_info``). Otherwise Sentry would put all failures with the same format
        string into one group.
        """
        error = completion.error
        is_retried = completion.kind == "retried"
        # By default, log the error text that is stored in the task.
        why = printable(change.err or change.cancel)
        exc_info = None
        if error is not None and frames_of(error):
            why = printable(headline(error))
            exc_info = _exc_info(error, is_retried=is_retried)
        if is_retried:
            attempt = change.attempt or self.task.attempt + 1
            text = "%s failed, attempt %s; retrying in %s: %s"
            values = (name, attempt, _format_delay(change.delay_ms or 0), why)
            self(logging.WARNING, text, *values, exc_info=exc_info, attempt=attempt)
        else:
            attempt = change.attempt or self.task.attempt
            text = "%s failed permanently and was moved to %s: %s"
            where = change.queue
            # If the task is a workflow's child, the cluster decides where it goes. So name its parent, not a queue.
            if self.task.parent:
                text = "%s, a child of %s, failed permanently: %s"
                where = self.task.parent
            self(logging.ERROR, text, name, where, why, exc_info=exc_info, attempt=attempt)


class DoneLog:
    """Logs a line for each finished task. Beyond ``LINES_PER_S`` lines in a second, it logs only their count.

    If the logger's level is DEBUG, each task has its line.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since_s = -math.inf
        self._lines = 0  # lines logged since _since_s
        # How many finished tasks got no log line. Once one task is omitted, all further tasks are omitted too, until
        # ``log_omitted`` logs this count and resets it.
        self._omitted = 0
        self._summary_task: asyncio.Task[None] | None = None

    def add(self, log: TaskLog, began_s: float) -> None:
        """Log or count a finished task. ``began_s`` is the monotonic time of its claim."""
        if self._omitted:
            self._omitted += 1
        elif _log.isEnabledFor(logging.INFO):
            self._add_line(log, began_s)

    def log_omitted(self) -> None:
        """Log how many finished tasks got no line of their own, if any."""
        if self._summary_task is not None:
            self._summary_task.cancel()
        if self._omitted:
            _log.info("%d more tasks done, too many for a line each", self._omitted)
        self._omitted = 0

    def _add_line(self, log: TaskLog, began_s: float) -> None:
        now_s = self._clock.monotonic()
        if now_s >= self._since_s + 1:
            self._since_s = now_s
            self._lines = 0
        self._lines += 1
        if self._lines <= LINES_PER_S or _log.isEnabledFor(logging.DEBUG):
            task = log.task
            took_s = now_s - began_s
            text = "task %s of %s done in %.3f s"
            log(logging.INFO, text, task.id, _origin(task), took_s, seconds=round(took_s, 6))
        else:
            self._omitted = 1
            self._summary_task = asyncio.create_task(self._log_omitted_soon())

    async def _log_omitted_soon(self) -> None:
        await self._clock.sleep(1)
        self._summary_task = None
        self.log_omitted()


class _Formatter(logging.Formatter):
    """Escapes control characters and indents continuation lines, so that untrusted text cannot forge a record.

    Times are in UTC, as in the logs of nodes, so that both logs can be merged in order.
    """

    converter = staticmethod(time.gmtime)
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def format(self, record: logging.LogRecord) -> str:
        fields = vars(record)
        # Prefix a job's log lines with the fields that ``add_job_to_log_records`` has set. The worker's own lines (with
        # a field "task") get no prefix, because they already name their task.
        job = "[{raftq_function} {raftq_job_id} attempt {raftq_attempt}] "
        record.raftq_job = (
            job.format_map(fields) if fields.get("raftq_attempt") and "task" not in fields else ""
        )
        return printable(super().format(record), keep="\n\t").replace("\n", "\n    ")


@contextmanager
def logging_to_stderr(level: int = logging.INFO, *, with_process: bool = False) -> Iterator[None]:
    """Log raftq's records and other loggers' warnings to stderr, unless the program has configured log handlers."""
    logger = logging.getLogger("raftq")
    # By default, ``logging.config`` disables all existing loggers. Programs rarely intend that for raftq's loggers, so
    # enable them again.
    for name, other in logging.root.manager.loggerDict.items():
        if name.partition(".")[0] == "raftq" and isinstance(other, logging.Logger):
            other.disabled = False
    handlers = logger.handlers + (logging.root.handlers if logger.propagate else [])
    # Keep the program's own logging setup. A ``JobLogHandler`` does not count, because it prints nothing.
    if not all(isinstance(handler, JobLogHandler) for handler in handlers):
        yield
        return
    handler = logging.StreamHandler(non_blocking(sys.stderr))
    handler.name = STDERR_HANDLER
    process = "[%(process)d] " if with_process else ""
    handler.setFormatter(_Formatter(f"%(asctime)s {process}%(raftq_job)s%(message)s"))
    old_level = logger.level
    # Add the handler to the root logger. Otherwise the first logging.warning(…) in a job would add its own handler
    # there, and each line would appear twice.
    logging.root.addHandler(handler)
    logger.setLevel(old_level or level)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
        logger.setLevel(old_level)


def abbreviate_queues(queues: tuple[str, ...]) -> str:
    """Return the first ``MAX_LOGGED_QUEUES`` names for a log line, and how many others there are."""
    names = ", ".join(queues[:MAX_LOGGED_QUEUES])
    omitted = len(queues) - MAX_LOGGED_QUEUES
    return f"{names} and {omitted} others" if omitted > 0 else names
