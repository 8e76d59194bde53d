"""Enqueue a job, and handle an existing job with the same key.

The id of a job's task is made from its key, so the insert fails if a job with this key exists.
"""

from typing import Any, Final

from raftq.client import AsyncClient
from raftq.errors import DependencyError, NotFound
from raftq.jobs import job_state
from raftq.jobs.handles import Job
from raftq.jobs.listing import queues_for_state
from raftq.tasks import Insert, Task

# How often to try while other clients keep changing the task with the job's id. A task that the token may not read looks
# like one that was just deleted, so it uses up all tries too.
TRIES_MAX: Final = 50


async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Insert the task of a job. If a job with the same key exists, keep or replace that job.

    It is replaced if it has failed, waits for a retry or was cancelled, or if ``job.is_rerun`` is true. If it is still
    running then, the new job runs after it. In all other cases it is kept, and the new job is not enqueued.

    Raises:
        DependencyError: the id belongs to a task that is not a job of this function, or that the token may not read.
            Or the job has ``after=``, and the job that it replaces is still running.
    """
    for _ in range(TRIES_MAX):
        try:
            await client.modify(inserts=[insert])
        except DependencyError:
            if await _resolve_conflict(client, job, insert):
                return
        else:
            return
    raise DependencyError(
        f"{job} is not enqueued: a task that this token may not read has its id, or that task keeps changing"
    )


async def _resolve_conflict(client: AsyncClient, job: Job[Any], insert: Insert) -> bool:
    """Keep or replace the existing job with the key. Return False if the caller has to try the insert again.

    If the existing job is kept, ``job.is_new`` becomes False.
    """
    queue = job.function.queue
    try:
        task = await client.task(job.id)
    except NotFound:
        return False
    # A task whose id begins with the queue's name is a job of this function, even if it was moved to another queue. A
    # hashed id, which long keys get, could also belong to an unrelated task.
    is_same_function = task.id.startswith(f"{queue}:") or task.origin == queue
    if not is_same_function and task.queue not in queues_for_state(queue, None):
        raise DependencyError(f"{job} is not enqueued: a task in the queue {task.queue} has its id")
    now_ms = await client.time()
    is_held = job_state.is_held(task, queue, now_ms)
    state = job_state.state_of(task, queue, now_ms)
    waits_for_retry = job_state.has_failed(task) and not is_held
    is_replaceable = state in {"failed", "cancelled"} or waits_for_retry
    if not is_replaceable and not job.is_rerun:
        job.is_new = False
        return True
    if is_held:
        _check_can_run_afterwards(job, insert)
    try:
        if is_held:
            await _rerun_afterwards(client, task, insert, now_ms)
            return True
        return await _replace(client, task, insert)
    except DependencyError:  # the task has changed meanwhile
        return False


def _check_can_run_afterwards(job: Job[Any], insert: Insert) -> None:
    """Refuse ``after=``, which a rerun would ignore. Jobs among the arguments are fine: the worker checks those."""
    if set(insert.after).difference(
        job_state.header_of_value(insert.value).get(job_state.JOBS, ())
    ):
        raise DependencyError(
            f"{job} is not enqueued: it has after=, and the cancelled job with its key is still running; try again later"
        )


async def _rerun_afterwards(client: AsyncClient, task: Task, insert: Insert, now_ms: int) -> None:
    """Ask the worker of ``task`` to run the new job next. The task keeps its priority, group and expiry."""
    at = insert.at or (now_ms + insert.delay_ms if insert.delay_ms else None)
    change = job_state.request_rerun(task, job_state.value_for_reuse(task, insert.value), at)
    if change is not None:
        await client.modify(changes=[change], claimant=task.claimant)


async def _replace(client: AsyncClient, task: Task, insert: Insert) -> bool:
    """Turn ``task`` into the new job. If a change cannot do that, delete it and return False: the caller inserts."""
    # Only an insert can set these fields. If the insert after the delete fails, neither job exists.
    insert_only_fields = (insert.group, insert.expires_ms or 0, insert.keep_ms or 0)
    if insert.after or insert_only_fields != (task.group, task.expires_ms, task.keep_ms):
        await client.delete(task)
        return False
    await client.modify(changes=[job_state.reuse_for_new_job(task, insert)])
    return True
