"""Enqueue a job, and handle an existing job with the same ``key=``.

The id of a job's task is derived from its key, so the insert fails if a job with this key exists. This old job is
replaced if it has failed, waits for a retry or was cancelled, or if the new job has ``rerun=True``. Otherwise it is
kept, and the new job is not enqueued.

There are three ways to replace an old job:

1. If a worker still holds it, write the new arguments into its task. The worker makes the task ready again when the
   function has stopped (:mod:`raftq.jobs.cancel_and_rerun`).
2. Otherwise reuse its task: a single change turns it into the new job.
3. If no change can do that, delete the task and repeat the insert. That takes two requests, because a modify may name
   an id only once. If the second fails, the old job is gone and the caller gets the error.
"""

from contextlib import suppress
from typing import Any, Final

from raftq.client.async_client import AsyncClient
from raftq.errors import DependencyError, NotFound
from raftq.jobs import job_state
from raftq.jobs.cancel_and_rerun import request_rerun
from raftq.jobs.handles import Job
from raftq.jobs.listing import queues_for_state
from raftq.model.tasks import Change, Insert, Task

# How often to try while other clients keep changing the task with the job's id. A task that the token may not read
# looks like one that was just deleted, so it uses up all tries too.
MAX_TRIES: Final = 50
POLL_S: Final = 0.5  # how often ``send_follow_up`` checks whether the old job has stopped


class OldJobStillRunning(DependencyError):  # noqa: N818 - named like the other errors of the client
    """The new job has ``after=``, which cannot be set on the task of the old job while a worker holds it."""


async def send(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Insert the task of a job, or replace the old job with its key. If the old job is kept, clear ``job.is_new``.

    Raises:
        DependencyError: the id belongs to a task that is not a job of this function, or that the token may not read.
            Or the job has ``after=``, and the old job was cancelled but still runs.
    """
    for _ in range(MAX_TRIES):
        try:
            await client.modify(inserts=[insert])
        except DependencyError:
            old = await _read_old_job(client, job)
        else:
            return
        if old is None:
            continue
        now_ms = await client.time()
        if not _should_replace(job, old, now_ms):
            job.is_new = False
            return
        is_held = job_state.is_held(old, job.function.queue, now_ms)
        # Then the old job was cancelled, because ``prepare`` refuses ``rerun=True`` together with ``after=``.
        if is_held and _has_after_option(insert):
            raise OldJobStillRunning(
                f"{job} is not enqueued: it has after=, and the cancelled job with its key is still running; try again later"
            )
        with suppress(DependencyError):  # the old job has changed meanwhile, so start over
            if is_held:
                await _replace_when_stopped(client, old, insert, now_ms)
                return
            if _can_reuse_task(old, insert):
                await client.modify(changes=[reuse_for_new_job(old, insert)])
                return
            await client.delete(old)  # the next try inserts the new job
    raise DependencyError(
        f"{job} is not enqueued: a task that this token may not read has its id, or that task keeps changing"
    )


async def send_follow_up(client: AsyncClient, job: Job[Any], insert: Insert) -> None:
    """Send a follow-up from ``current_job().then(…)``. Wait instead of raising ``OldJobStillRunning``.

    The job that has called ``then`` has succeeded by now, and an error would make it run again.
    """
    while True:
        try:
            return await send(client, job, insert)
        except OldJobStillRunning:
            await client.clock.sleep(POLL_S)


async def _read_old_job(client: AsyncClient, job: Job[Any]) -> Task | None:
    """Return the task with the job's id, or None if it is gone. Raise DependencyError if it is an unrelated task."""
    try:
        task = await client.task(job.id)
    except NotFound:
        return None
    queue = job.function.queue
    # The queue, its dead-letter queue and its done queue.
    own_queues = queues_for_state(queue, None)
    has_own_id = task.id.startswith(f"{queue}:")  # QUEUE:KEY; a long key gets a hashed id instead
    has_failed_here = task.origin == queue  # and may be in another dead-letter queue
    if not (task.queue in own_queues or has_own_id or has_failed_here):
        raise DependencyError(f"{job} is not enqueued: a task in the queue {task.queue} has its id")
    return task


def _should_replace(job: Job[Any], old: Task, now_ms: int) -> bool:
    queue = job.function.queue
    state = job_state.state_of(old, queue, now_ms)
    waits_for_retry = job_state.has_failed(old) and not job_state.is_held(old, queue, now_ms)
    return state in {"failed", "cancelled"} or waits_for_retry or job.is_rerun


def _has_after_option(insert: Insert) -> bool:
    """Return whether the user has given ``after=``.

    ``insert.after`` has two sources: that option, and the jobs that are passed as arguments. Replacing an old job may
    drop the second kind, because a worker that claims the job too early delays it until the results of those jobs
    exist.
    """
    argument_ids = job_state.header_of_value(insert.value).get(job_state.JOBS, ())
    return not set(insert.after).issubset(argument_ids)


async def _replace_when_stopped(
    client: AsyncClient, old: Task, insert: Insert, now_ms: int
) -> None:
    """Ask the worker that holds ``old`` to turn it into the new job. The task keeps its priority, group and expiry."""
    at = insert.at or (now_ms + insert.delay_ms if insert.delay_ms else None)
    change = request_rerun(old, _value_for_reuse(old, insert), at)
    if change is not None:
        await client.modify(changes=[change], claimant=old.claimant)


def _can_reuse_task(old: Task, insert: Insert) -> bool:
    """Return whether ``insert`` has no ``after``, and a single change can give the old task all its fields."""
    if insert.after:
        return False
    # No change can set these fields.
    wanted = (insert.group, insert.expires_ms or 0, insert.keep_ms or 0)
    return wanted == (old.group, old.expires_ms, old.keep_ms)


def reuse_for_new_job(old: Task, insert: Insert) -> Change:
    """Return the change that turns the task of an old job into the new job. Its group and expiry stay as they are.

    A job that enqueues a follow-up with its own key calls this too, without asking ``_can_reuse_task``, because its
    task must change in the same commit that finishes it. Only in that case can ``insert`` have ``after``.
    """
    return old.change(
        queue=insert.queue,
        delay=None if insert.at is not None else insert.delay or 0,
        at=insert.at,
        value=_value_for_reuse(old, insert),
        attempt=0,
        priority=insert.priority,
        err="",
        reset_claims=True,
        after=insert.after if _has_after_option(insert) else (),
    )


def _value_for_reuse(old: Task, insert: Insert) -> dict[str, Any]:
    """Return the new job's value. ``GENERATION`` counts the task's reuses, so each job has its own ``unique_id``."""
    generation = job_state.header_of(old).get(job_state.GENERATION, 0) + 1
    header = job_state.header_of_value(insert.value) | {job_state.GENERATION: generation}
    return job_state.with_header(insert.value, header)
