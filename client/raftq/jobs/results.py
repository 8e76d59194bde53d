"""The ``result`` of the commit that ends a child, which the cluster delivers to its workflow. Pure."""

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET

from raftq.errors import RaftqError, TooLarge
from raftq.jobs.job_state import RESULT, RESULT_META
from raftq.jobs.serialization.stored_errors import store_error
from raftq.model.tasks import Task
from raftq.model.values import encode_json
from raftq.wire.journal.entries import ChildResult
from raftq.worker.exceptions import Reject


def of_success(task: Task, fields: Mapping[str, Any], began: int = 0) -> object:
    """Return the result for these header fields, or UNSET if the task has no parent.

    If the value is too large, the child still succeeds, and the parent gets that error. ``began`` is
    when the child began to run; by default, the time of its claim.
    """
    if not task.parent:
        return UNSET
    try:
        value = encode_json(fields[RESULT])
    except RaftqError as error:
        return of_failure(task, error, began)
    return ChildResult(value, fields.get(RESULT_META), began=began or _claimed_at(task))


def of_failure(
    task: Task, error: BaseException, began: int = 0, *, can_resume: bool = False
) -> object:
    """Return the result for an exception, or UNSET if the task has no parent."""
    if not task.parent:
        return UNSET
    began = began or _claimed_at(task)
    if isinstance(error, Reject) and isinstance(error.__cause__, TooLarge):
        error = (
            error.__cause__
        )  # so the parent catches the same error whether or not the child is kept
    return ChildResult(error=store_error(error), can_resume=can_resume, began=began)


def _claimed_at(task: Task) -> int:
    return task.claimed_at or task.modified  # the task of a claim has only the latter
