"""Enqueue a job, and handle an existing job with the same key.

The id of a job's task is made from its key, so the insert fails if a job with this key exists. What happens then depends
on that *old job*:

- It is *replaced* if it has failed, waits for a retry or was cancelled, or if the new job has ``rerun=True``.
- Otherwise it is kept, and the new job is not enqueued.

A worker may still hold an old job that is to be replaced: with ``rerun=True``, or because the function of a cancelled
job has not stopped yet. The new arguments are then written into the held task, and its worker makes that task ready
again when the function has ended (``job_state.request_rerun``).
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
POLL_S: Final = 0.5  # how often a follow-up checks whether the old job has stopped


class OldJobStillRuns(DependencyError):  # noqa: N818 - named like the other errors of the client
    """The new job has ``after=``, which cannot be set on the task of the old job while a worker holds it."""


async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Insert the task of a job, or replace the old job with its key. If the old job is kept, clear ``job.is_new``.

    Raises:
        DependencyError: the id belongs to a task that is not a job of this function, or that the token may not read.
            Or the job has ``after=``, and a worker still holds the old job.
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


async def send_follow_up(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Like :func:`send`, but wait for an old job that still runs. An error would repeat the job that has succeeded."""
    while True:
        try:
            return await send(client, job, insert)
        except OldJobStillRuns:
            await client.clock.sleep(POLL_S)


async def _resolve_conflict(client: AsyncClient, job: Job[Any], insert: Insert) -> bool:
    """Keep or replace the old job. Return False if the caller has to try the insert again."""
    queue = job.function.queue
    try:
        old = await client.task(job.id)
    except NotFound:
        return False
    if not _is_job_of(old, queue):
        raise DependencyError(f"{job} is not enqueued: a task in the queue {old.queue} has its id")
    now_ms = await client.time()
    is_held = job_state.is_held(old, queue, now_ms)
    state = job_state.state_of(old, queue, now_ms)
    waits_for_retry = job_state.has_failed(old) and not is_held
    is_replaced = state in {"failed", "cancelled"} or waits_for_retry or job.is_rerun
    if not is_replaced:
        job.is_new = False
        return True
    # A held task cannot be made to wait for other jobs. ``rerun=True`` excludes ``after=``, so the old job is cancelled.
    if is_held and job_state.has_after_option(insert):
        raise OldJobStillRuns(
            f"{job} is not enqueued: it has after=, and the cancelled job with its key is still running; try again later"
        )
    try:
        if is_held:
            await _replace_when_ended(client, old, insert, now_ms)
        elif _can_reuse_task(old, insert):
            await client.modify(changes=[job_state.reuse_for_new_job(old, insert)])
        else:
            await client.delete(old)  # if the caller's insert then fails, neither job exists
            return False
    except DependencyError:  # the old job has changed meanwhile
        return False
    return True


def _is_job_of(task: Task, queue: str) -> bool:
    """Return whether a task is a job of the function with this queue, and not an unrelated task with the same id."""
    return (
        task.id.startswith(f"{queue}:")  # QUEUE:KEY; a long key gets a hashed id instead
        or task.queue
        in queues_for_state(queue, None)  # the queue, its error queue and its done queue
        or task.origin == queue  # it has failed there, and was moved to another error queue
    )


async def _replace_when_ended(client: AsyncClient, old: Task, insert: Insert, now_ms: int) -> None:
    """Ask the worker that holds ``old`` to turn it into the new job. The task keeps its priority, group and expiry."""
    at = insert.at or (now_ms + insert.delay_ms if insert.delay_ms else None)
    change = job_state.request_rerun(old, job_state.value_for_reuse(old, insert.value), at)
    if change is not None:
        await client.modify(changes=[change], claimant=old.claimant)


def _can_reuse_task(old: Task, insert: Insert) -> bool:
    """Return whether a single change can turn the task of the old job into that of the new one."""
    if insert.after:  # a cluster with an older log format refuses ``after`` in a change
        return False
    # No change can set these fields.
    wanted = (insert.group, insert.expires_ms or 0, insert.keep_ms or 0)
    return wanted == (old.group, old.expires_ms, old.keep_ms)
