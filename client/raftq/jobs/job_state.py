"""Read and write the header of a job's task. The node reports the job's state (``Task.state``).

A job is a task, and the task's queue shows most of its state. For the function ``mail`` of the app ``/shop``:

- ``/shop/mail`` has the jobs that wait or run.
- ``/shop/mail/err``, the dead-letter queue, has those that have failed.
- ``/shop/mail/done/gc=0``, the done queue, keeps those that have finished or were cancelled.

The task's value holds only the arguments by name, such as ``{"to": "ada"}``. Beside it, ``job_header`` has raftq's own
fields, such as ``{"progress": 3}``, and a finished job has its ``result`` (:mod:`raftq.jobs.results`).
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any, Final, TypeAlias

from msgspec import UNSET

from raftq.model.tasks import Change, Task
from raftq.wire.documents import JobState, ReasonCode
from raftq.wire.job_header import decode_header
from raftq.wire.names import RESERVED_HEADER_PREFIX, done_queue

State: TypeAlias = JobState

_UNIQUE_BYTES: Final = 16
JOB: Final = "#job"  # in the encoded form of a job argument: the field with the job's id
# Reasons for ``Task.cancelled``.
EXPIRED: Final = "no worker started it in time"

# Header fields that are set when the job is enqueued.
JOBS: Final = "jobs"  # the ids of the jobs among the arguments

PROGRESS: Final = "progress"  # the header field that the job's function sets

# Temporary header fields. They are removed when a run writes its progress, and when the job fails or is over.
INCOMPATIBLE_SINCE: Final = "incompatible_since"  # in ms since the epoch
TEMPORARY_FIELDS: Final = (INCOMPATIBLE_SINCE,)


# --- the state of a job -------------------------------------------------------------------------


def is_failed_child(task: Task) -> bool:
    """Return whether a job has failed and has passed its error to its workflow. Only reads set ``task.state``."""
    return bool(task.cancelled) and task.state == "failed"


def is_decided(task: Task, queue: str) -> bool:
    """Return whether a job has finished or was cancelled. A dead letter can still be requeued."""
    return task.queue == done_queue(queue) or bool(task.cancelled)


def has_failed(task: Task) -> bool:
    """Return whether a job has the error of a failed run. Being incompatible does not count, nor does a failed step."""
    return bool(task.err) and task.reason_code not in ("incompatible", "step_failed")


def is_kept(task: Task, function_keep_ms: int | None) -> bool:
    """Return whether a job's result can be read after its end."""
    return task.keep_ms > 0 or function_keep_ms is not None


def app_headers(task: Task) -> dict[str, str]:
    """Return the task headers that the application has set."""
    return {
        k: value for k, value in task.headers.items() if not k.startswith(RESERVED_HEADER_PREFIX)
    }


def unique_id(task: Task) -> str:
    """Return an id that is the same for all runs of a job, even if a program has chosen the task's id and reuses it."""
    text = f"{task.id}\n{task.created}"
    return blake2b(text.encode(), digest_size=_UNIQUE_BYTES).hexdigest()


# --- the header ---------------------------------------------------------------------------------


def without_fields(header: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return a copy of a header without these fields."""
    return {name: field for name, field in header.items() if name not in names}


def base_header(task: Task) -> dict[str, Any]:
    """Return the header to which a run adds its progress: the claimed one without the temporary fields."""
    return without_fields(task.job_header, *TEMPORARY_FIELDS)


def final_header(task: Task) -> dict[str, Any] | None:
    """Return the header for a job that fails or is over, without temporary fields; None if it can stay as it is."""
    return None if task.job_header.keys().isdisjoint(TEMPORARY_FIELDS) else base_header(task)


def completion(task: Task, result: object = UNSET, function_keep_ms: int | None = None) -> Change:
    """Return the change that finishes a job.

    The node uses ``function_keep_ms`` only if no worker could store the function's ``keep`` in the cluster.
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
    """Return the change with which its worker ends a job as cancelled."""
    return task.change(delay=0, cancel=reason, reason_code=code, job_header=final_header(task))


def incompatible_ms(task: Task) -> int:
    """Return for how long a job has been incompatible. ``task`` must be the task as it was claimed."""
    since_ms = decode_header(task.job_header).incompatible_since
    return 0 if since_ms is None else task.modified - since_ms


def incompatible_header(task: Task, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the header for an incompatible job. ``fields`` has those that this run has set."""
    return {**task.job_header, INCOMPATIBLE_SINCE: task.modified - incompatible_ms(task), **fields}
