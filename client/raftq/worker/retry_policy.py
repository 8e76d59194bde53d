"""Decide what is committed after a handler has returned or raised: delete, retry, or move the task.

A handler influences the decision by raising the exceptions defined here. The decision is a :class:`Settlement`:

    the handler returns or fails     :class:`RetryPolicy` deletes, retries or moves the task
    it raises ``Later``              :func:`postpone`
    the worker stops first           :func:`release`

:class:`QueueRules` holds the policy and the handler of a queue. :func:`format_error` makes the text that a failed task
keeps in ``err``. ``docs/worker.md`` has the rules. Pure.
"""

import logging
import traceback
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from types import TracebackType
from typing import ClassVar, Final, Literal

from msgspec import UNSET

from raftq.backoff import Backoff
from raftq.errors import InvalidRequest
from raftq.failed_tasks import error_queue
from raftq.tasks import Change, Insert, Modification, Target, Task
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.wire.durations import Duration, duration_ms
from raftq.worker.handlers import HandlerFunction

# The size at which an error text is truncated. A node accepts 64 KiB, but both ends of a traceback are enough.
ERR_BYTES_MAX: Final = 16 * 1024

_log = logging.getLogger("raftq.worker")


# --- exceptions that a handler raises ---------------------------------------------------------


class RetryError(Exception):
    """Raise this to run the task again later. It counts as a failure, and the message is stored in the task.

    ``delay`` replaces the pause of the worker. After ``attempts`` failures, the task moves
    to the error queue. ``then_stop`` also stops the worker.
    """

    def __init__(
        self, err: str = "", *, delay: Duration | None = None, then_stop: bool = False
    ) -> None:
        super().__init__(err)
        self.delay_ms = None if delay is None else duration_ms(delay)
        self.then_stop = then_stop


class MoveError(Exception):
    """Raise this to move the task to the error queue, or to ``queue``, with the message as its error."""

    is_failure: ClassVar[bool] = False
    """Whether the move increments ``attempt``. Not by default, as in EntroQ, because a move can be a normal step."""

    def __init__(self, err: str = "", *, queue: str | None = None, then_stop: bool = False) -> None:
        super().__init__(err)
        self.queue = queue
        self.then_stop = then_stop


class Later(Exception):  # noqa: N818 - not an error: nothing has failed
    """Raise this to run the task or job again after ``delay``, without counting a failure."""

    value: object = UNSET
    """The new value of the task. UNSET keeps the last value that the handler has set."""

    def __init__(self, delay: Duration) -> None:
        super().__init__(f"later: {delay}")
        self.delay_ms = duration_ms(delay)


class Waits(Later):
    """Insert ``inserts``, and run the task again ``delay_ms`` after the tasks in ``after`` have ended."""

    def __init__(
        self, *, after: Sequence[str] = (), inserts: Sequence[Insert] = (), delay_ms: int = 0
    ) -> None:
        Exception.__init__(self, f"later: after {', '.join(after)}")  # not the message of Later
        self.after, self.inserts, self.delay_ms = after, inserts, delay_ms


class OtherCodeNeeded(Later):
    """This worker's version of the code cannot run the task, but that of another worker may. No failure is counted.

    ``err`` is stored as the task's error, and must end with ``OTHER_CODE_SUFFIX``. ``value`` is stored as the task's value.
    """

    def __init__(self, err: str, delay_ms: int, value: object) -> None:
        Exception.__init__(self, err)  # not the message of Later
        self.delay_ms = delay_ms
        self.value = value


class StopWorker(Exception):  # noqa: N818 - an order, not an error
    """Raise this to stop the worker. The task is ready again at once, without a failure counted."""


class FatalWorker(Exception):  # noqa: N818 - an order, not an error
    """Raise this to stop the worker with an error. The task is ready again when its lease expires."""


# --- settlements ------------------------------------------------------------------------------

Kind = Literal["done", "retried", "moved", "released", "lost"]
"""Which counter of ``WorkerStats`` a commit raises. "released" counts no failure; "lost" is for a cancelled task."""
Parts = Modification | Target
"""What a run commits. A ``Target`` is a task to delete: most runs need no more, and it is much cheaper to build."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Replacement:
    """A change that another client has requested for a running task. It is committed when the handler has ended."""

    change: Change | None
    """The change to commit for the task; None deletes the task."""
    is_cancelled: bool
    """Whether to interrupt the handler and discard its result."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Settlement:
    """What to commit for a task. If ``modification`` neither changes nor deletes the task, the commit deletes it."""

    kind: Kind
    modification: Modification
    then_stop: bool = False
    error: BaseException | None = None
    """Why the task has failed."""

    def for_version(self, version: int, id_: str, value: object = UNSET) -> Parts:
        """Return what to commit, updated to the task's version after all renewals.

        ``value`` is from ``Context.change_value`` and not written yet. A value in the task's change overrides it.
        """
        modification = self.modification
        if modification is _EMPTY:
            return Target(id_, version)
        changes = [
            _update_own_change(change, version, value) if change.id == id_ else change
            for change in modification.changes
        ]
        deletes = [
            Target(id_, version) if target.id == id_ else target for target in modification.deletes
        ]
        depends = [target for target in modification.depends if target.id != id_]
        touched = {part.id for part in (*modification.changes, *modification.deletes)}
        if id_ not in touched:
            deletes.append(Target(id_, version))
        return replace(modification, changes=changes, deletes=deletes, depends=depends)

    def replaced_by(self, replacement: Replacement, id_: str) -> "Settlement":
        """Return the settlement to commit instead, because another client has changed the handler's task."""
        # Without a change of its own, the task is deleted.
        own_changes = [] if replacement.change is None else [replacement.change]
        if replacement.is_cancelled:
            return Settlement(kind="lost", modification=Modification(changes=own_changes))
        # Keep the rest of the handler's result, but let the replacement decide what happens to the task itself. So the
        # task does not move to an error queue, and does not count as moved.
        modification = self.modification
        return replace(
            self,
            kind="retried" if self.kind == "moved" else self.kind,
            modification=replace(
                modification,
                changes=[
                    *(change for change in modification.changes if change.id != id_),
                    *own_changes,
                ],
                deletes=[target for target in modification.deletes if target.id != id_],
            ),
        )


_MODIFICATION_FIELDS: Final = tuple(field.name for field in fields(Modification))
_EMPTY: Final = Modification()
_DONE: Final = Settlement(kind="done", modification=_EMPTY)


def _update_own_change(change: Change, version: int, value: object) -> Change:
    """Update a change of the worker's own task. If the change sets no time, the task becomes ready at once."""
    sets_time = (change.at, change.delay_ms, change.lease_ms) != (None, None, None)
    return replace(
        change,
        version=version,
        delay_ms=change.delay_ms if sets_time else 0,
        value=value if change.value is UNSET else change.value,
    )


# --- choosing a settlement --------------------------------------------------------------------


def _keep_value(_task: Task) -> object:
    return UNSET


def _expired_leases(task: Task) -> int:
    return task.expired_leases


@dataclass(frozen=True, kw_only=True, slots=True)
class RetryPolicy:
    """How often and how soon a task is retried, and where it goes then."""

    attempts: int  # how often a task can fail; 0 means no limit
    claims_max: int  # how many of its leases can expire in a row; 0 means no limit
    backoff: Backoff
    error_queue: Callable[[str], str]
    retry_on: tuple[type[BaseException], ...] = (BaseException,)
    """The exceptions after which a task is retried. Any other one moves it to the error queue at once."""
    failed_value: Callable[[Task], object] = _keep_value
    """Returns the value to store in a task that has failed."""
    expired_leases: Callable[[Task], int] = _expired_leases
    """Returns how many leases of a task have expired in a row."""

    def __post_init__(self) -> None:
        """Check the types now, because a string, say from the environment, would crash the worker at a failure."""
        numbers = (self.attempts, self.claims_max)
        if not all(isinstance(number, int | float) for number in numbers):
            raise TypeError("attempts and claims_max are numbers")

    def after_result(self, task: Task, result: object) -> Settlement:
        """Return what to commit after the handler has returned ``result``."""
        if result is None:
            return _DONE
        if isinstance(result, Modification):
            try:
                return Settlement(kind="done", modification=with_lists(result))
            except Exception as error:  # noqa: BLE001 - a field is not iterable, or a generator raises
                return self.after_raise(task, error)
        kind = type(result).__name__
        invalid = InvalidRequest(
            f"the handler returned a {kind}; it may return None or a Modification"
        )
        return self.give_up(task, invalid)

    def after_raise(self, task: Task, error: BaseException) -> Settlement:
        """Return what to commit after the handler has raised any error but Later, StopWorker or FatalWorker."""
        if isinstance(error, (RetryError, MoveError, *self.retry_on)):
            return self.retry_or_move(task, error)
        return self.give_up(task, error)

    def give_up(self, task: Task, error: BaseException) -> Settlement:
        """Move a task to its error queue at once, because a retry would repeat the work and fail in the same way."""
        queue, err = self._error_queue(task), format_error(error)
        return self.move(task, queue, err, attempt=task.attempt + 1, error=error)

    def retry_or_move(self, task: Task, error: BaseException) -> Settlement:
        """Return what to commit after a failed run or commit: a retry, or a move to another queue."""
        err = format_error(error)
        attempt = task.attempt + 1
        if isinstance(error, MoveError):
            queue = error.queue or self._error_queue(task)
            new_attempt = attempt if error.is_failure else None
            return self.move(
                task, queue, err, then_stop=error.then_stop, attempt=new_attempt, error=error
            )
        delay_ms = error.delay_ms if isinstance(error, RetryError) else None
        then_stop = isinstance(error, RetryError) and error.then_stop
        is_last_attempt = 0 < self.attempts <= attempt
        if is_last_attempt:
            queue = self._error_queue(task)
            return self.move(task, queue, err, then_stop=then_stop, attempt=attempt, error=error)
        pause_s = self.backoff.pause_s(task.attempt) if delay_ms is None else delay_ms / 1_000
        change = task.change(delay=pause_s, attempt=attempt, err=err, value=self.failed_value(task))
        modification = Modification(changes=[change])
        return Settlement(
            kind="retried", modification=modification, then_stop=then_stop, error=error
        )

    def before_work(self, task: Task) -> Settlement | None:
        """Return a move to the error queue if the task seems to crash its workers, or None if it may run."""
        expired_leases = self.expired_leases(task)
        if not self.claims_max or expired_leases < self.claims_max:
            return None
        err = (
            f"{expired_leases} leases in a row ran out before a worker was done with this task:"
            " it may crash its workers, or block them for longer than a lease"
        )
        if task.err:
            err = f"{err}; last error: {task.err}"
        return self.move(task, self._error_queue(task), _truncate(err))

    def move(
        self,
        task: Task,
        queue: str,
        err: str,
        *,
        then_stop: bool = False,
        attempt: int | None = None,
        error: BaseException | None = None,
    ) -> Settlement:
        """Move a task to ``queue`` with the error ``err``, ready at once. ``attempt=None`` counts no failure."""
        value = self.failed_value(task)
        change = task.change(queue=queue, delay=0, attempt=attempt, err=err, value=value)
        modification = Modification(changes=[change])
        return Settlement(kind="moved", modification=modification, then_stop=then_stop, error=error)

    def _error_queue(self, task: Task) -> str:
        """Return the task's error queue. If the user's function raises, fall back to the default error queue."""
        try:
            return self.error_queue(task.queue) or error_queue(task.queue)
        except Exception:  # noqa: BLE001 - the user's function may raise anything
            _log.exception(
                "error_queue failed for %s: its tasks go to %s", task.queue, error_queue(task.queue)
            )
            return error_queue(task.queue)


@dataclass(frozen=True, kw_only=True, slots=True)
class QueueRules:
    """The handler and the rules for the tasks of a queue. With ``timeout_s`` None a handler can take any time."""

    handler: HandlerFunction
    policy: RetryPolicy
    timeout_s: float | None
    replacement: Callable[[Task], Replacement | None] | None = None
    """Returns what to commit if another client changes a running task. Without this rule, the task counts as lost."""


def postpone(task: Task, later: Later) -> Settlement:
    """Release a task as the handler has requested with ``Later``, without counting a failure."""
    change = replace(_release_change(task, later.delay_ms), value=later.value)
    inserts: Sequence[Insert] = []
    if isinstance(later, OtherCodeNeeded):
        change = replace(change, err=_truncate(str(later)))
    if isinstance(later, Waits):
        change, inserts = replace(change, after=later.after), later.inserts
    return Settlement(kind="released", modification=Modification(changes=[change], inserts=inserts))


def release(
    task: Task, *, delay_ms: int = 0, then_stop: bool = False, was_started: bool = True
) -> Settlement:
    """Release a task without counting a failure. One that was not started is ready at once: see ``Task.unclaim``."""
    change = _release_change(task, delay_ms) if was_started else task.unclaim()
    modification = Modification(changes=[change])
    return Settlement(kind="released", modification=modification, then_stop=then_stop)


def _release_change(task: Task, delay_ms: int) -> Change:
    # Keep the task's error (None), unless it is only the note that an earlier ``OtherCodeNeeded`` has left.
    return task.change(
        delay=delay_ms / 1_000, err="" if task.err.endswith(OTHER_CODE_SUFFIX) else None
    )


def with_lists(modification: Modification) -> Modification:
    """Copy each field into a list, because a commit reads it several times and a generator can be read once."""
    lists = {name: list(getattr(modification, name)) for name in _MODIFICATION_FIELDS}
    return Modification(**lists)


def error_queue_of(option: Mapping[str, str] | Callable[[str], str] | None) -> Callable[[str], str]:
    """Return a function that maps a queue to its error queue. The default is ``QUEUE/err``."""
    if option is None:
        return error_queue
    if isinstance(option, Mapping):
        mapping = option
        return lambda queue: mapping.get(queue) or error_queue(queue)
    if not callable(option):
        raise TypeError(
            f"error_queue= must be a dict from queues to error queues, or a function, not {option!r}"
        )
    return option


# --- the text of an error ---------------------------------------------------------------------


def only_error(error: BaseException | None) -> BaseException | None:
    """Unwrap an exception group with a single error, because ``asyncio.TaskGroup`` always raises a group."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def format_error(error: BaseException) -> str:
    """Format an error for the task's ``err``. Only a RetryError or MoveError with a message has no traceback."""
    head = headline(error)
    if own_message(error):
        return head
    stack = "".join(traceback.format_exception(type(error), error, frames_of(error))).strip()
    return _truncate(head if stack == head else f"{head}\n\n{stack}")


def headline(error: BaseException) -> str:
    """Format an error without its traceback. For a RetryError or MoveError, the type is left out, too."""
    return _truncate(own_message(error) or "".join(traceback.format_exception_only(error)).strip())


def frames_of(error: BaseException) -> TracebackType | None:
    """Return the traceback of an error without the leading frames of raftq, which do not help to debug a handler."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__name__", "").startswith("raftq."):
        frames = frames.tb_next
    return frames


def own_message(error: BaseException) -> str:
    """Return the message that a handler has given its RetryError or MoveError. Return "" for any other error."""
    try:
        return str(error) if isinstance(error, RetryError | MoveError) else ""
    except Exception:  # noqa: BLE001 - the user's class may raise anything
        return ""


def _truncate(text: str) -> str:
    """Keep the beginning and the end of a long text."""
    data = text.encode(errors="replace")
    if len(data) <= ERR_BYTES_MAX:
        return data.decode()
    half = ERR_BYTES_MAX // 2 - 8  # leave room for the marker in the middle
    return f"{data[:half].decode(errors='ignore')}\n[…]\n{data[-half:].decode(errors='ignore')}"
