"""Find the state of a job from its queue and its fields, and read and write what raftq stores in its value.

A job waits in the queue of its function. A failed job is in the error queue, and a finished or cancelled one in the
*done queue*, which the cluster empties. The job's value holds its arguments by name. The field ``#`` of the value is
the *header*, which holds everything else, such as the result.

A *silent end* is a run whose lease expired without a commit, for example because its worker crashed. A job is *unfit*
if its arguments or steps do not match a worker's code (:mod:`raftq.jobs.changed_code`).

A job that runs cannot just be moved or replaced, because it must keep its key until its function has ended. So another
client only leaves a request in the header, and :func:`replacement` tells the worker what to commit instead of the result:

- :func:`cancel_running` sets ``CANCELLED``. The worker stops the function, and ends the job.
- :func:`request_rerun` stores new arguments, and sets ``AGAIN`` to the number of the run, which is ``task.claims``. The
  worker lets the function end, and then makes the job ready again. If the worker dies, the next claim has another
  number, so that claim is the rerun. If the run was cancelled before, ``STOP`` takes the place of ``CANCELLED``.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final, Literal, TypeAlias

from msgspec import UNSET

from raftq.failed_tasks import QUEUE_BYTES_MAX, error_queue
from raftq.jobs.arguments import HEADER, Arguments
from raftq.tasks import Change, Insert, Task
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.worker.settlements import Replacement

State: TypeAlias = Literal[
    "waiting", "scheduled", "blocked", "running", "failed", "finished", "cancelled"
]

# The cluster deletes a task in a gc=0 queue at its arrival time, which is set to the end of the job's keep time.
DONE_SUFFIX: Final = "/done/gc=0"
QUEUE_OF_JOBS_BYTES_MAX: Final = QUEUE_BYTES_MAX - len(DONE_SUFFIX)
# Marks the queues of questions. ``raftq_cluster.core.patterns`` has the same text.
QUESTION: Final = "/ask="
_UNIQUE_BYTES: Final = 16

# Header fields that are set when the job is enqueued.
KEEP_MS: Final = "keep_ms"  # overrides the ``keep`` of the function
JOBS: Final = "jobs"  # the ids of the jobs among the arguments
BEGIN_BY: Final = "begin_by"  # start deadline, in ms since the epoch by the enqueuer's clock
LIFE: Final = "life"  # how many earlier jobs with the same key have used this task
# The W3C trace context of the program that enqueued the job, if it traces its jobs.
TRACE_CONTEXT: Final = ("traceparent", "tracestate")

# Header fields with the job's progress and outcome.
NOTE: Final = "note"  # the progress note
STEPS: Final = "steps"  # the results of the steps that are done
RESULT: Final = "result"
RESULT_ZONES: Final = "result_zones"  # zone names, because JSON stores only UTC offsets
CANCELLED: Final = "cancelled"

# Header fields about a single run. A run that writes the value does not copy them from earlier runs.
# The number of silent ends in a row before this run. It is stored because each write resets ``task.expired_leases``.
SILENT_ENDS: Final = "silent_ends"
# Since when the job has been unfit, in ms since the epoch. While this field exists, the job counts as not begun, so
# that BEGIN_BY still applies to it. ``cancel_running`` sets it only for that effect.
UNFIT_SINCE: Final = "unfit_since"
AGAIN: Final = "again"  # the number of the run after which the job runs again
STOP: Final = "stop"  # the number of a run that is cancelled, although the job runs again
RUN_AT: Final = "run_at"  # when the run that AGAIN requests is due, in ms since the epoch
_PER_RUN_FIELDS: Final = (SILENT_ENDS, UNFIT_SINCE, AGAIN, STOP, RUN_AT)


# --- the state of a job -------------------------------------------------------------------------


def done_queue(queue: str) -> str:
    """Return the name of the done queue for a function's queue."""
    return queue + DONE_SUFFIX


def state_of(task: Task, queue: str, now_ms: int) -> State:
    """Return the state of a job. ``queue`` is its function's queue, and ``now_ms`` the cluster's time."""
    if task.queue == done_queue(queue):
        return "cancelled" if header_of(task).get(CANCELLED) else "finished"
    if task.queue == error_queue(queue):
        return "failed"
    if header_of(task).get(CANCELLED):  # its function has not ended yet
        return "cancelled"
    if task.after:
        return "blocked"
    if task.at <= now_ms:
        return "waiting"
    # At version 0, the claimant is only the client that inserted the task, and holds no lease.
    return "running" if task.claimant and task.version else "scheduled"


def is_over(task: Task, queue: str) -> bool:
    """Return whether a job has finished or was cancelled."""
    return task.queue == done_queue(queue) or bool(header_of(task).get(CANCELLED))


def is_held(task: Task, queue: str, now_ms: int) -> bool:
    """Return whether a worker holds the lease of a job, even if the job was cancelled."""
    is_claimed = bool(task.claimant and task.version) and task.at > now_ms
    return task.queue == queue and is_claimed and not task.after


def has_failed(task: Task) -> bool:
    """Return whether a job has the error of a failed run. Being unfit does not count as a failure."""
    return bool(task.err) and not task.err.endswith(OTHER_CODE_SUFFIX)


def has_begun(task: Task) -> bool:
    """Return whether a worker has started the job before this claim. Claims that found it unfit do not count."""
    return task.claims > 1 and UNFIT_SINCE not in header_of(task)


def unique_id(task: Task) -> str:
    """Return an id that is the same for all runs of a job, and different for the next job with the same key."""
    text = f"{task.id}\n{task.created}\n{header_of(task).get(LIFE, 0)}"
    return blake2b(text.encode(), digest_size=_UNIQUE_BYTES).hexdigest()


# --- the header ---------------------------------------------------------------------------------


def header_of(task: Task) -> dict[str, Any]:
    """Return the header of a job. If the cluster has expired the job, the header marks it as cancelled."""
    header = header_of_value(task.value)
    # A job that has finished always has RESULT, even if that is None.
    if task.expires_ms and task.queue.endswith(DONE_SUFFIX) and RESULT not in header:
        return {**header, CANCELLED: True}  # the cluster does not write into values
    return header


def header_of_value(value: object) -> dict[str, Any]:
    """Return the header in a job's value, or an empty dict."""
    header = value.get(HEADER) if isinstance(value, dict) else None
    return header if isinstance(header, dict) else {}


def without_steps(value: object) -> object:
    """Return the value of a task without the steps of its job, if it has some."""
    header = header_of_value(value)
    return _with_header(value, _without(header, STEPS)) if STEPS in header else value


def _with_header(value: object, header: dict[str, Any]) -> dict[str, Any]:
    """Return the value of a job with another header."""
    arguments = value if isinstance(value, dict) else {}
    return _without(arguments, HEADER) | ({HEADER: header} if header else {})


def _without(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: field_value for name, field_value in fields.items() if name not in names}


# --- what a run writes --------------------------------------------------------------------------


def base_value(task: Task) -> dict[str, Any]:
    """Return the base for the values that a run writes: the claimed value without the fields of earlier runs."""
    header = _without(header_of(task), *_PER_RUN_FIELDS)
    if ends := silent_ends(task):
        header[SILENT_ENDS] = ends
    return {**task.value, HEADER: header}


def silent_ends(task: Task) -> int:
    """Return how many runs in a row have ended with an expired lease, which suggests that their workers crashed."""
    if not task.expired_leases:  # the last run committed, or the job was requeued since
        return 0
    earlier: int = header_of(task).get(SILENT_ENDS, 0)
    return task.expired_leases + earlier


def with_result(arguments: Arguments, result: object) -> dict[str, Any]:
    """Return the header fields that store a result. Raise TypeError if the result could not be decoded again."""
    encoded, zones = arguments.encode_result(result)
    return {RESULT: encoded} | ({RESULT_ZONES: zones} if zones else {})


def move_to_done(task: Task, queue: str, keep_ms: int, **header: object) -> Change:
    """Return the change that moves a job to the done queue for ``keep_ms``, with ``header`` added to its header."""
    value = task.value if isinstance(task.value, dict) else {}
    value = {**value, HEADER: {**_without(header_of(task), *_PER_RUN_FIELDS), **header}}
    return task.change(queue=done_queue(queue), delay=keep_ms / 1_000, value=value, err="")


def failed_value(task: Task) -> object:
    """Return the value for a failed job, without start deadline and per-run fields; UNSET if it can stay as it is."""
    header = header_of(task)
    if header.keys().isdisjoint({BEGIN_BY, *_PER_RUN_FIELDS}):
        return UNSET
    return {**task.value, HEADER: _without(header, BEGIN_BY, *_PER_RUN_FIELDS)}


def unfit_ms(task: Task) -> int:
    """Return for how long a job has been unfit. ``task`` must be the task as it was claimed."""
    since_ms: int = header_of(task).get(UNFIT_SINCE, task.modified)
    return task.modified - since_ms


def unfit_value(task: Task, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value for a job that is unfit for this worker. ``fields`` has the header fields that this run set."""
    header = header_of(task)
    if has_begun(task):  # it has met its start deadline, which UNFIT_SINCE would apply again
        header = _without(header, BEGIN_BY)
    since_ms = header.get(UNFIT_SINCE, task.modified)
    return {**task.value, HEADER: {**header, UNFIT_SINCE: since_ms, **fields}}


# --- cancel a job, or run it again --------------------------------------------------------------


def cancel_running(task: Task) -> Change:
    """Return the change that cancels a running job.

    The job keeps its queue, its key and its lease until its function has ended. If its worker dies, the next worker
    ends the job. Older workers do so too, because to them it looks like a job that has missed its start deadline.
    """
    # BEGIN_BY is a deadline that has passed. UNFIT_SINCE makes has_begun false, so that the deadline applies.
    fields = {CANCELLED: True, BEGIN_BY: 0, UNFIT_SINCE: 0}
    return task.change(
        value=_with_header(task.value, _without(header_of(task), *_PER_RUN_FIELDS) | fields)
    )


def request_rerun(task: Task, value: object, at: int | None = None) -> Change | None:
    """Return the change that reruns a running job with ``value`` when it has ended; None if that is already set."""
    header = header_of_value(value) | {AGAIN: task.claims}
    before = header_of(task)
    # The new header replaces the old one, but a run that was cancelled must stay cancelled.
    if before.get(CANCELLED) or before.get(STOP) == task.claims:
        header[STOP] = task.claims
    if at is not None:
        header[RUN_AT] = at
    # Compare without LIFE, because each enqueue increments it.
    requested = _with_header(task.value, _without(before, LIFE))
    if _with_header(value, _without(header, LIFE)) == requested:
        return None
    return task.change(value=_with_header(value, header), attempt=0, err="")


def replacement(task: Task, queue: str, keep_ms: int | None) -> Replacement | None:
    """Return what to commit if another client has cancelled a running job or requested a rerun; otherwise None.

    ``keep_ms`` is the ``keep`` of the function. If neither it nor the job has one, a cancelled job is deleted.
    """
    header = header_of(task)
    if header.get(CANCELLED):
        keep_ms = header.get(KEEP_MS, keep_ms)
        change = None if keep_ms is None else move_to_done(task, queue, keep_ms)
        return Replacement(change=change, is_cancelled=True)
    if header.get(AGAIN) != task.claims:
        return None
    at = header.get(RUN_AT)
    change = task.change(
        at=at,
        delay=0 if at is None else None,
        value=_with_header(task.value, _without(header, *_PER_RUN_FIELDS)),
        attempt=0,
        err="",
        reset_claims=True,
    )
    return Replacement(change=change, is_cancelled=header.get(STOP) == task.claims)


def reuse_for_new_job(task: Task, job: Insert) -> Change:
    """Return the change that reuses a task for a new job with the same key. Its group and expiry cannot change."""
    return task.change(
        queue=job.queue,
        delay=None if job.at is not None else job.delay or 0,
        at=job.at,
        value=value_for_reuse(task, job.value),
        attempt=0,
        priority=job.priority,
        err="",
        reset_claims=True,
        after=job.after if has_after_option(job) else (),
    )


def has_after_option(job: Insert) -> bool:
    """Return whether the user has given ``after=``, as opposed to only passing jobs as arguments.

    ``job.after`` has both kinds. For the arguments it only saves polling: a worker that claims the job too early delays
    it until it can read their results.
    """
    argument_ids = header_of_value(job.value).get(JOBS, ())
    return not set(job.after).issubset(argument_ids)


def value_for_reuse(task: Task, value: object) -> dict[str, Any]:
    """Return the value for a new job that reuses ``task``. ``LIFE`` is incremented to tell the two jobs apart."""
    return _with_header(value, header_of_value(value) | {LIFE: header_of(task).get(LIFE, 0) + 1})


def requeued(task: Task, queue: str, now_ms: int, step: int | None = None) -> Change | None:
    """Return the change that runs a job again with ``attempt`` reset, or None if there is nothing to change.

    With ``step``, any job resumes at that step, counted from 1. Without it, a job that has failed or waits for a retry
    resumes after its last stored step, a finished or cancelled job starts from the beginning, and others are left alone.
    """
    has_ended = is_over(task, queue)
    waits_for_retry = task.err and not task.claimant
    if task.queue == queue and not has_ended and not waits_for_retry and step is None:
        return None
    value = task.value
    if isinstance(value, dict):
        value = _with_header(value, _requeued_header(task, step, has_ended=has_ended))
    if is_held(task, queue, now_ms):  # its function has not ended yet
        return request_rerun(task, value)
    if value == task.value:  # omit it, because a value with steps needs the right ``change``
        value = UNSET
    return task.change(queue=queue, delay=0, value=value, attempt=0, err="")


def _requeued_header(task: Task, step: int | None, *, has_ended: bool) -> dict[str, Any]:
    """Return the header without what earlier runs have left in it, except the steps that are not to be repeated."""
    header = _without(header_of(task), BEGIN_BY, *_PER_RUN_FIELDS)
    if has_ended:
        header = _without(header, RESULT, RESULT_ZONES, CANCELLED, NOTE)
    if STEPS in header and (has_ended or step is not None):
        first_repeated = max(step or 1, 1)
        header[STEPS] = header[STEPS][: first_repeated - 1]
    return header
