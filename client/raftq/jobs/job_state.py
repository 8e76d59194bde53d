"""Read and write the header in the value of a job's task. The node reports the job's state (``Task.state``).

A job is a task, and the task's queue shows most of its state. For the function ``mail`` of the app ``/shop``:

- ``/shop/mail`` has the jobs that wait or run.
- ``/shop/mail/err``, the dead-letter queue, has those that have failed.
- ``/shop/mail/done/gc=0``, the done queue, keeps those that have finished or were cancelled.

The task's value holds the arguments by name, and the header with raftq's own fields under ``#``. So a finished job
may have the value ``{"to": "ada", "#": {"result": 7}}``.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from msgspec import UNSET

from raftq.jobs.serialization.arguments import Arguments
from raftq.model.tasks import Change, Task
from raftq.model.values import NewHeader
from raftq.wire.documents import JobState
from raftq.wire.job_header import HEADER, read_header
from raftq.wire.names import done_queue

State: TypeAlias = JobState

_UNIQUE_BYTES: Final = 16
JOB: Final = "#job"  # in the encoded form of a job argument: the field with the job's id
# Reasons for ``Task.cancelled``.
EXPIRED: Final = "no worker started it in time"

# Header fields that are set when the job is enqueued.
JOBS: Final = "jobs"  # the ids of the jobs among the arguments
# The W3C trace context of the program that enqueued the job, if it traces its jobs.
TRACE_CONTEXT: Final = ("traceparent", "tracestate")

# Header fields with the job's progress and outcome.
PROGRESS: Final = "progress"
RESULT: Final = "result"
RESULT_META: Final = "result_meta"  # what JSON cannot express, such as the names of time zones

# Temporary header fields. They are removed when a run writes its progress, and when the job fails or is over.
INCOMPATIBLE_SINCE: Final = "incompatible_since"  # in ms since the epoch
TEMPORARY_FIELDS: Final = (INCOMPATIBLE_SINCE,)


# --- the state of a job -------------------------------------------------------------------------


def is_failed_child(task: Task) -> bool:
    """Return whether a job has failed and has handed its error to its workflow. The task must come from a read."""
    return bool(task.cancelled) and task.state == "failed"


def is_decided(task: Task, queue: str) -> bool:
    """Return whether a job has finished or was cancelled. A dead letter can still be requeued."""
    return task.queue == done_queue(queue) or bool(task.cancelled)


def has_failed(task: Task) -> bool:
    """Return whether a job has the error of a failed run. Being incompatible does not count, nor does a failed step."""
    return bool(task.err) and task.reason_code not in ("incompatible", "step_failed")


def keep_ms_of(task: Task, function_keep_ms: int | None) -> int | None:
    """Return how long a job is kept after its end, or None if it is deleted. The task's own ``keep_ms`` wins."""
    return task.keep_ms or function_keep_ms


def unique_id(task: Task) -> str:
    """Return an id that is the same for all runs of a job, even if a program has chosen the task's id and reuses it."""
    text = f"{task.id}\n{task.created}"
    return blake2b(text.encode(), digest_size=_UNIQUE_BYTES).hexdigest()


# --- the header ---------------------------------------------------------------------------------


def header_of(task: Task) -> dict[str, Any]:
    """Return the header of a job as it is stored, to make a new one. To read a field, use ``read_header``."""
    return header_of_value(task.value)


def header_of_value(value: object) -> dict[str, Any]:
    """Return the header in a job's value, or an empty dict."""
    header = value.get(HEADER) if isinstance(value, dict) else None
    return header if isinstance(header, dict) else {}


def with_header(value: object, header: dict[str, Any]) -> dict[str, Any]:
    """Return the value of a job with another header."""
    arguments = value if isinstance(value, dict) else {}
    changed = without_fields(arguments, HEADER) | ({HEADER: header} if header else {})
    if isinstance(value, NewHeader):
        changed = NewHeader(changed)
        changed.stored_bytes = value.stored_bytes
    return changed


def without_fields(fields: dict[str, Any], *names: str) -> dict[str, Any]:
    """Return a copy of a header or value without these fields."""
    return {name: field_value for name, field_value in fields.items() if name not in names}


# --- what a run writes --------------------------------------------------------------------------


def with_new_header(task: Task, header: dict[str, Any]) -> dict[str, Any]:
    """Return the value of a job with another header, for a change of its task. Large arguments are not sent again."""
    if not isinstance(task.value, dict):
        return {HEADER: header}
    value = NewHeader(task.value)
    value[HEADER], value.stored_bytes = header, len(task.value_json or b"")
    return value


def same_value(task: Task) -> dict[str, Any]:
    """Return the value of a job as it is, for :func:`with_header` and a change of its task."""
    return with_new_header(task, header_of(task))


def base_value(task: Task) -> dict[str, Any]:
    """Return the value to which a run adds its progress: the claimed value without the temporary fields."""
    return with_new_header(task, without_fields(header_of(task), *TEMPORARY_FIELDS))


def with_result(arguments: Arguments, result: object) -> dict[str, Any]:
    """Return the header fields that store a result. Raise TypeError if the result could not be decoded again."""
    encoded, meta = arguments.encode_result(result)
    return {RESULT: encoded} | ({RESULT_META: meta} if meta else {})


def move_to_done(task: Task, queue: str, keep_ms: int, /, **header: object) -> Change:
    """Return the change that moves a job to the done queue for ``keep_ms``, with ``header`` added to its header."""
    value = with_new_header(task, {**without_fields(header_of(task), *TEMPORARY_FIELDS), **header})
    return task.change(queue=done_queue(queue), delay=keep_ms / 1_000, value=value, err="")


def cancellation(task: Task, queue: str, keep_ms: int | None, reason: str) -> Change:
    """Return the change that ends a job as cancelled. ``keep_ms`` is that of its function.

    Without any ``keep``, the cluster keeps the job for an hour.
    """
    keep_ms = keep_ms_of(task, keep_ms)
    if keep_ms is None:
        return task.change(delay=0, cancel=reason)
    return replace(move_to_done(task, queue, keep_ms), cancel=reason)


def failed_value(task: Task) -> object:
    """Return the value for a failed job, without temporary fields; UNSET if it can stay as it is."""
    header = header_of(task)
    if header.keys().isdisjoint(TEMPORARY_FIELDS):
        return UNSET
    return base_value(task)


def incompatible_ms(task: Task) -> int:
    """Return for how long a job has been incompatible. ``task`` must be the task as it was claimed."""
    since_ms = read_header(task.value).incompatible_since
    return 0 if since_ms is None else task.modified - since_ms


def incompatible_value(task: Task, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the value for an incompatible job. ``fields`` has the header fields that this run has set."""
    header = header_of(task)
    since_ms = task.modified - incompatible_ms(task)
    return with_new_header(task, {**header, INCOMPATIBLE_SINCE: since_ms, **fields})
