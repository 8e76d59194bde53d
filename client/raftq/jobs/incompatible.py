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

# A job whose arguments match no worker's code is dead-lettered after this long, unless its function has
# ``attempts=0``. Any deploy should be over by then.
MAX_INCOMPATIBLE_MS: Final = 3_600_000
# A job is incompatible if its arguments do not match the worker's code. These are the bounds of the delay before it is
# tried again. Within them, the delay equals the time since the first mismatch, so it doubles with each try.
INCOMPATIBLE_PAUSE_MS: Final = 1_000
MAX_INCOMPATIBLE_PAUSE_MS: Final = 60_000


def refuse_workflow(function: JobDefinition, task: Task) -> None:
    """Raise TypeError if the task was started as a workflow.

    Running it as a plain job would repeat its finished steps.
    """
    if task.kind == "workflow":
        raise TypeError(f"{function.name} was started as a workflow, but is a job here")


def incompatible_pause_ms(incompatible_ms: int) -> int:
    """Return the delay before the next try of a job that has been incompatible for ``incompatible_ms``."""
    return min(max(incompatible_ms, INCOMPATIBLE_PAUSE_MS), MAX_INCOMPATIBLE_PAUSE_MS)


def incompatible_error(job: RunState, function: JobDefinition, error: TypeError) -> Exception:
    """Return the exception to raise when a job's arguments do not match this worker's code.

    ``error`` describes the mismatch. The returned exception either puts the job back in its queue for another worker,
    or dead-letters the job.
    """
    # Arguments are always stored as a dict. No deploy can make another value valid, so reject the job at once.
    if not isinstance(job.task.value, dict):
        return Reject(str(error))
    incompatible_ms = job_state.incompatible_ms(job.task)
    if incompatible_ms >= MAX_INCOMPATIBLE_MS and spec_of(function).config.attempts != 0:
        return NoCompatibleCode(f"{error}; for an hour, no worker's code has matched the job")
    pause_ms = incompatible_pause_ms(incompatible_ms)
    header = job_state.incompatible_header(job.task, job.new_fields)
    return IncompatibleCode(f"{error}; the job {OTHER_CODE_SUFFIX}", pause_ms, header)
