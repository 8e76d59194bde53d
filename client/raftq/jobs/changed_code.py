"""Handle a job that is *unfit*: its arguments or stored steps do not match this worker's code.

During a deploy, another worker may have the right code. So the job is released without counting a failure, and moves to
the dead-letter queue only after an hour. A job with ``attempts=0`` never moves there, and waits for the right code forever.
"""

from typing import Final

from raftq.jobs import job_state
from raftq.jobs.definition import JobDefinition
from raftq.jobs.run_state import RunState
from raftq.wire.diagnosis import OTHER_CODE_SUFFIX
from raftq.worker.exceptions import OtherCodeNeeded, Reject

MAX_UNFIT_MS: Final = 3_600_000  # how long a job may stay unfit; a deploy is over by then
UNFIT_PAUSE_MS: Final = 1_000  # the first pause; later ones equal the time spent unfit
MAX_UNFIT_PAUSE_MS: Final = 60_000


def unfit_error(job: RunState, function: JobDefinition, error: TypeError) -> Exception:
    """Return the exception that releases an unfit job or moves it to the dead-letter queue. ``error`` is the mismatch."""
    # No version of the code accepts a value that is not a dict, so waiting would not help.
    if not isinstance(job.task.value, dict):
        return Reject(str(error))
    unfit_ms = job_state.unfit_ms(job.task)
    if unfit_ms >= MAX_UNFIT_MS and function.rules.attempts != 0:
        return Reject(f"{error}; for an hour, no worker's code has matched the job")
    pause_ms = min(max(unfit_ms, UNFIT_PAUSE_MS), MAX_UNFIT_PAUSE_MS)
    value = job_state.unfit_value(job.task, job.new_fields)
    # Nodes and clients do not count an error as a failure if its text ends with OTHER_CODE_SUFFIX.
    return OtherCodeNeeded(f"{error}; the job {OTHER_CODE_SUFFIX}", pause_ms, value)
