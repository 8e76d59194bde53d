"""Read and write the header of a job's task. The node reports the job's state (``Task.state``).

A job is a task, and the task's queue shows most of its state. For the function ``mail`` of the app ``/shop``:

- ``/shop/mail`` has the jobs that wait or run.
- ``/shop/mail/err``, the dead-letter queue, has those that have failed.
- ``/shop/mail/done/gc=0``, the done queue, keeps those that have finished or were cancelled. The suffix ``gc=0`` marks
  a queue for garbage collection.

The task's value holds only the arguments by name, such as ``{"to": "ada"}``. Beside it, ``job_header`` has raftq's own
fields, such as ``{"progress": 3}``, and a finished job has its ``result`` (:mod:`raftq.jobs.results`).
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from msgspec import UNSET

from raftq.model.tasks import Change, Task
from raftq.wire.documents import JobState, ReasonCode
from raftq.wire.job_header import OWED, decode_header
from raftq.wire.names import CLEANUP_HEADER, RESERVED_HEADER_PREFIX, SHIELD_HEADER, done_queue

State: TypeAlias = JobState

_UNIQUE_BYTES: Final = 16
# A job that is passed as an argument is encoded as a dict. This key of that dict holds the job's id.
JOB: Final = "#job"
# The value of ``Task.cancelled`` for a job that has expired.
EXPIRED: Final = "no worker started it in time"

# Header fields that are set when the job is enqueued.
JOBS: Final = "jobs"  # this field lists the ids of the jobs that were passed as arguments

PROGRESS: Final = "progress"  # this header field holds the progress that the job reports

# This header field holds the time at which a worker first found that the job's arguments do not match its code, in ms
# since the epoch.
INCOMPATIBLE_SINCE: Final = "incompatible_since"
# These header fields are removed when a run writes its progress, and when the job fails or ends. A job has ``owed`` if
# it is a message that was moved out of its topic, and no worker may write that field back.
TEMPORARY_FIELDS: Final = (INCOMPATIBLE_SINCE, OWED)


# --- the state of a job -------------------------------------------------------------------------


def is_failed_child(task: Task) -> bool:
    """Return whether a job is a workflow's child that has failed and has passed its error to the workflow.

    ``task`` must come from a read request, because other responses do not set ``task.state``.
    """
    return bool(task.cancelled) and task.state == "failed"


def is_decided(task: Task, queue: str) -> bool:
    """Return whether a job has finished or was cancelled. A dead-lettered job does not count, as it can be requeued."""
    return task.queue == done_queue(queue) or bool(task.cancelled)


def has_failed(task: Task) -> bool:
    """Return whether ``task.err`` comes from a failed run of the job.

    The field is also set if the arguments do not match a worker's code, or if a workflow step fails. Neither counts.
    """
    return bool(task.err) and task.reason_code not in ("incompatible", "step_failed")


def is_kept(task: Task, function_keep_ms: int | None) -> bool:
    """Return whether a job's result can be read after its end."""
    return task.keep_ms > 0 or function_keep_ms is not None


def is_cleanup(task: Task) -> bool:
    """Return whether a task cleans up after a workflow. Then so does all work that it starts."""
    return task.headers.get(CLEANUP_HEADER if task.parent else SHIELD_HEADER) == "on"


def app_headers(task: Task) -> dict[str, str]:
    """Return the task headers that the application has set."""
    return {
        k: value for k, value in task.headers.items() if not k.startswith(RESERVED_HEADER_PREFIX)
    }


def unique_id(task: Task) -> str:
    """Return an id that is unique to a job, and the same for all its runs.

    The creation time is included, because a program that chooses its own task ids can reuse an id for a later job.
    """
    text = f"{task.id}\n{task.created}"
    return blake2b(text.encode(), digest_size=_UNIQUE_BYTES).hexdigest()


# --- the header ---------------------------------------------------------------------------------


def without_fields(header: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return a copy of a header without these fields."""
    return {name: field for name, field in header.items() if name not in names}


def base_header(task: Task) -> dict[str, Any]:
    """Return a copy of the task's job header without ``TEMPORARY_FIELDS``."""
    return without_fields(task.job_header, *TEMPORARY_FIELDS)


def final_header(task: Task) -> dict[str, Any] | None:
    """Return the header to store when a job fails or ends: the current header without ``TEMPORARY_FIELDS``.

    Return None if the header has no such field, and so needs no update.
    """
    return None if task.job_header.keys().isdisjoint(TEMPORARY_FIELDS) else base_header(task)


def completion(task: Task, result: object = UNSET, function_keep_ms: int | None = None) -> Change:
    """Return the change that finishes a job.

    ``function_keep_ms`` is the job function's ``keep`` option. Workers store that option in the cluster when they
    start, and the node normally uses the stored value. The value sent here is only a fallback.
    """
    return Change(
        id=task.id,
        version=task.version,
        complete=True,
        err="",
        result=result,
        job_header=final_header(task),
        delay_ms=function_keep_ms,
        task=task,
    )


def cancellation(task: Task, reason: str, code: ReasonCode) -> Change:
    """Return the change that a worker commits to end a job as cancelled."""
    return task.change(delay=0, cancel=reason, reason_code=code, job_header=final_header(task))


def incompatible_ms(task: Task) -> int:
    """Return for how long the job's arguments have not matched the workers' code.

    Pass the task as it was when the worker claimed it, because ``task.modified`` is used as the current time.
    """
    since_ms = decode_header(task.job_header).incompatible_since
    return 0 if since_ms is None else task.modified - since_ms


def incompatible_header(task: Task, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the header for a job whose arguments do not match the workers' code.

    The header records when the mismatch began. It also includes ``fields``, the header fields that this run has set.
    """
    return {
        **base_header(task),
        INCOMPATIBLE_SINCE: task.modified - incompatible_ms(task),
        **fields,
    }
