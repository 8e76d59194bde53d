"""Cancel or rerun a job whose task a worker may hold.

A running job cannot just be moved or deleted. Its task must stay until the function has stopped, because otherwise a
new job with the same ``key=`` could run at the same time. So another client only writes a request into the job's header
(:mod:`raftq.jobs.job_state`). The worker notices the change, and asks :func:`replacement` what to commit instead of the
result. A request names a run by its number, ``task.claims``. For a job in its third run:

- ``{CANCELLED: True}``: stop the function, then move the job to the done queue or delete it.
- ``{RERUN: 3}``: let the function return, then make the job ready again, or due at ``RUN_AT`` if that is set.
- ``{RERUN: 3, STOP: 3}``: the same, but stop the function. The job was cancelled first, and then enqueued or requeued.

If the worker dies, the next run has the number 4. It ignores ``RERUN`` and ``STOP``, and so is itself the rerun.

Each renewal by the worker changes the task's version, so :func:`change_held` retries after a conflict.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal, TypeAlias

from msgspec import UNSET

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError
from raftq.jobs.job_state import (
    CANCELLED,
    GENERATION,
    INCOMPATIBLE_SINCE,
    KEEP_MS,
    PROGRESS,
    RERUN,
    RESULT,
    RESULT_ZONES,
    RUN_AT,
    START_DEADLINE,
    STEPS,
    STOP,
    TEMPORARY_FIELDS,
    header_of,
    header_of_value,
    is_done,
    is_held,
    move_to_done,
    with_header,
    without_fields,
)
from raftq.model.tasks import Change, Task
from raftq.worker.completions import Replacement

MAX_TRIES: Final = 50  # for a change that conflicts with other clients' changes
RETRY_PAUSE_S: Final = 0.02  # the backoff after a conflict

DELETE: Final = "delete"
Decision: TypeAlias = Change | Literal["delete"] | None


def cancel_running(task: Task) -> Change:
    """Return the change that cancels a running job. The job keeps its queue and its lease."""
    # If the worker dies, the next one must not run the job. It cancels a job that has not started by START_DEADLINE,
    # and a job with INCOMPATIBLE_SINCE counts as not started (``has_started``).
    fields = {CANCELLED: True, START_DEADLINE: 0, INCOMPATIBLE_SINCE: 0}
    header = without_fields(header_of(task), *TEMPORARY_FIELDS) | fields
    return task.change(value=with_header(task.value, header))


def request_rerun(task: Task, value: object, at: int | None = None) -> Change | None:
    """Return the change that makes a running job run again with ``value``; None if that is already requested."""
    header = header_of_value(value) | {RERUN: task.claims}
    before = header_of(task)
    # The new header replaces the old one, but a run that was cancelled must stay cancelled.
    if before.get(CANCELLED) or before.get(STOP) == task.claims:
        header[STOP] = task.claims
    if at is not None:
        header[RUN_AT] = at
    # GENERATION counts the enqueues that have reused the task, so it differs even between equal requests.
    stored = with_header(task.value, without_fields(before, GENERATION))
    wanted = with_header(value, without_fields(header, GENERATION))
    if wanted == stored:
        return None
    return task.change(value=with_header(value, header), attempt=0, err="")


def replacement(task: Task, queue: str, keep_ms: int | None) -> Replacement | None:
    """Return what to commit if another client has cancelled a running job or requested a rerun; otherwise None.

    ``keep_ms`` is the ``keep`` of the function. If neither it nor the job has one, a cancelled job is deleted.
    """
    header = header_of(task)
    if header.get(CANCELLED):
        keep_ms = header.get(KEEP_MS, keep_ms)
        change = None if keep_ms is None else move_to_done(task, queue, keep_ms)
        return Replacement(change=change, is_cancelled=True)
    if header.get(RERUN) != task.claims:
        return None
    at = header.get(RUN_AT)
    change = task.change(
        at=at,
        delay=0 if at is None else None,
        value=with_header(task.value, without_fields(header, *TEMPORARY_FIELDS)),
        attempt=0,
        err="",
        reset_claims=True,
    )
    return Replacement(change=change, is_cancelled=header.get(STOP) == task.claims)


def requeued(task: Task, queue: str, now_ms: int, step: int | None = None) -> Change | None:
    """Return the change that runs a job again with ``attempt`` reset, or None if there is nothing to change.

    With ``step``, any job resumes at that step, counted from 1. Without it, a job that has failed or waits for a retry
    resumes after its last stored step, a finished or cancelled job starts from the beginning, and others are left
    alone. If a worker holds the job, the change is only a request to that worker.
    """
    was_done = is_done(task, queue)
    waits_for_retry = task.err and not task.claimant
    has_stopped = task.queue != queue or was_done or waits_for_retry
    if step is None and not has_stopped:
        return None
    value = task.value
    if isinstance(value, dict):  # another program may have inserted any value
        value = with_header(value, _requeued_header(task, step, was_done=was_done))
    if is_held(task, queue, now_ms):
        return request_rerun(task, value)
    # Leave out an unchanged value, because only a token with the permission ``change`` may write a value with steps.
    if value == task.value:
        value = UNSET
    return task.change(queue=queue, delay=0, value=value, attempt=0, err="")


def _requeued_header(task: Task, step: int | None, *, was_done: bool) -> dict[str, Any]:
    """Return the header without what earlier runs have left in it, except the steps that are not to be repeated."""
    header = without_fields(header_of(task), START_DEADLINE, *TEMPORARY_FIELDS)
    if was_done:
        header = without_fields(header, RESULT, RESULT_ZONES, CANCELLED, PROGRESS)
    if STEPS in header and (was_done or step is not None):
        first_repeated = max(step or 1, 1)
        header[STEPS] = header[STEPS][: first_repeated - 1]
    return header


"""What to do with a task: a change, ``DELETE``, or None to leave it alone."""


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
