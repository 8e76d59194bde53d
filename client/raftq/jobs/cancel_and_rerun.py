"""Cancel a job whose task a worker may hold, and run a job again.

A running job cannot just be moved or deleted. Its task must stay until the function has stopped, because otherwise a
new job with the same ``key=`` could run at the same time. So another client only sets ``Task.cancelled``, on behalf of
the worker. The worker notices the change, stops the function, and asks :func:`replacement` what to commit instead of
the result. If the worker dies, the cluster ends the job when the lease expires.

Each renewal by the worker changes the task's version, so :func:`change_held` retries after a conflict.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, TypeAlias

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, InvalidRequest
from raftq.jobs.job_state import (
    PROGRESS,
    RESULT,
    RESULT_ZONES,
    START_DEADLINE,
    TEMPORARY_FIELDS,
    cancellation,
    header_of,
    is_done,
    is_failed_child,
    is_held,
    with_header,
    without_fields,
)
from raftq.model.tasks import Change, Task
from raftq.wire.workflows import failed_child_refusal
from raftq.worker.completions import Replacement

MAX_TRIES: Final = 50  # for a change that conflicts with other clients' changes
RETRY_PAUSE_S: Final = 0.02  # the backoff after a conflict

DELETE: Final = "delete"
Decision: TypeAlias = Change | Literal["delete"] | None
"""What to do with a task: a change, ``DELETE``, or None to leave it alone."""


def replacement(task: Task, queue: str, keep_ms: int | None) -> Replacement | None:
    """Return what to commit if another client has cancelled a running job. ``keep_ms`` is that of the function."""
    if not task.cancelled:
        return None
    return Replacement(change=cancellation(task, queue, keep_ms, task.cancelled))


def refuse_failed_child(task: Task) -> None:
    """Raise InvalidRequest for a failed child, whose workflow may already have compensated for it."""
    if is_failed_child(task):
        raise InvalidRequest(failed_child_refusal(task.id, task.parent))


def requeued(task: Task, queue: str, now_ms: int) -> Change | None:
    """Return the change that runs a job again with ``attempt`` reset, or None if there is nothing to change.

    A job that has failed, waits for a retry, has finished or was cancelled runs again. Others are left alone.

    Raises:
        InvalidRequest: the job was cancelled, and its function is still running; or it is a failed child.
    """
    refuse_failed_child(task)
    was_done = is_done(task, queue)
    waits_for_retry = task.err and not task.claimant and task.at > now_ms and not task.after
    has_stopped = task.queue != queue or was_done or waits_for_retry
    if not has_stopped:
        return None
    value = task.value
    if isinstance(value, dict):  # another program may have inserted any value
        value = with_header(value, _requeued_header(task, was_done=was_done))
    if is_held(task, queue, now_ms):
        raise InvalidRequest(
            f"the job {task.id} cannot be requeued: its function has not ended yet"
        )
    return task.change(queue=queue, delay=0, value=value, attempt=0, err="")


def _requeued_header(task: Task, *, was_done: bool) -> dict[str, Any]:
    """Return the header without what earlier runs have left in it."""
    header = without_fields(header_of(task), START_DEADLINE, *TEMPORARY_FIELDS)
    if was_done:
        header = without_fields(header, RESULT, RESULT_ZONES, PROGRESS)
    return header


async def change_held(
    client: AsyncClient,
    find: Callable[[], Awaitable[Task]],
    decide: Callable[[Task], Decision],
) -> Task | None:
    """Change a task on behalf of its claimant. Return the task as it was before, or None if nothing was changed.

    ``find`` reads the task, and ``decide`` says what to do with it. Both are called again after a conflict.

    Raises:
        DependencyError: the task has changed during each try.
    """
    for _ in range(MAX_TRIES):
        task = await find()
        action = decide(task)
        if action is None:
            return None
        try:
            await client.modify(
                changes=[action] if isinstance(action, Change) else [],
                deletes=[task] if action == DELETE else [],
                claimant=task.claimant,
            )
        except DependencyError:
            await asyncio.sleep(RETRY_PAUSE_S)
        else:
            return task
    raise DependencyError(f"the task {task.id} has changed during each of {MAX_TRIES} tries")
