"""End a failed job or workflow that a workflow waits for."""

from dataclasses import replace

import msgspec

from raftq.jobs import job_state
from raftq.jobs.serialization.header import read_header
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.tasks import Change, Task
from raftq.wire.workflows import child_failure_reason
from raftq.worker.exceptions import Reject


class NoCompatibleCode(Reject):
    """Dead-letters a job, even if it is a child. Its workflow must not fail and compensate because of a deploy."""


def end_of_failed_child(task: Task, err: str, error: BaseException | None) -> Change | None:
    """Return the change that hands the failure of a child to its workflow; None if there is none to hand over.

    In the dead-letter queue, the child would block its parent, and someone could requeue it after the compensation.
    """
    if read_header(task.value).parent is None or isinstance(error, NoCompatibleCode):
        return None
    stored = msgspec.to_builtins(store_error(error or RuntimeError(err)))
    fields = {job_state.ERROR: stored}
    change = job_state.move_to_done(task, task.queue, job_state.CHILD_KEEP_MS, **fields)
    return replace(change, cancel=child_failure_reason(err))
