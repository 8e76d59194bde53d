"""Handle an incompatible job, whose arguments do not match this worker's code.

During a deploy, another worker may have the right code. So the job is released without counting a failure, and moves to
the dead-letter queue only after an hour. A job with ``attempts=0`` never moves there, and waits for the right code
forever.
"""

from typing import Final

from raftq.jobs import job_state
from raftq.jobs.definition import JobDefinition, spec_of
from raftq.jobs.run_state import RunState
from raftq.model.tasks import Task
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.worker.exceptions import IncompatibleCode, NoCompatibleCode, Reject

# How long a job may stay incompatible; a deploy is over by then.
MAX_INCOMPATIBLE_MS: Final = 3_600_000
# The first retry delay; later ones equal the time spent incompatible.
INCOMPATIBLE_PAUSE_MS: Final = 1_000
MAX_INCOMPATIBLE_PAUSE_MS: Final = 60_000


def refuse_workflow(function: JobDefinition, task: Task) -> None:
    """Raise TypeError if a job function is given the task of a workflow, whose steps it would repeat."""
    if task.kind == "workflow":
        raise TypeError(f"{function.name} was started as a workflow, but is a job here")


def incompatible_pause_ms(incompatible_ms: int) -> int:
    """Return the delay before the next try of a job that has been incompatible for ``incompatible_ms``."""
    return min(max(incompatible_ms, INCOMPATIBLE_PAUSE_MS), MAX_INCOMPATIBLE_PAUSE_MS)


def incompatible_error(job: RunState, function: JobDefinition, error: TypeError) -> Exception:
    """Return the exception that releases or dead-letters an incompatible job. ``error`` is the mismatch."""
    # No version of the code accepts a value that is not a dict, so waiting would not help.
    if not isinstance(job.task.value, dict):
        return Reject(str(error))
    incompatible_ms = job_state.incompatible_ms(job.task)
    if incompatible_ms >= MAX_INCOMPATIBLE_MS and spec_of(function).config.attempts != 0:
        return NoCompatibleCode(f"{error}; for an hour, no worker's code has matched the job")
    pause_ms = incompatible_pause_ms(incompatible_ms)
    header = job_state.incompatible_header(job.task, job.new_fields)
    return IncompatibleCode(f"{error}; the job {OTHER_CODE_SUFFIX}", pause_ms, header)
