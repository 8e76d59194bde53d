"""Decide what happens to a schedule and its open runs when the schedule is due or is triggered. Pure.

A run is *open* until it has ended or failed. If an earlier run is still open, its state decides whether a new run is
enqueued. (If the schedule allows its runs to overlap, only the latest run is considered.)

- If the run is running, or is a workflow in progress, it continues. A new run is enqueued only if overlap is allowed.
- If the run has outdated arguments, options or headers, it is cancelled, and a new run is enqueued.
- If the run waits for a retry, it is retried now, in place of a new run.
- If the run waits for a worker, its expiry timer restarts. No new run is enqueued.
- If the run is snoozed or waits for compatible code, it keeps waiting. No new run is enqueued.

So a schedule without workers builds up no backlog: it has just one waiting run.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from msgspec import UNSET, Raw, json
from msgspec.structs import replace

from raftq.wire import documents as wire
from raftq.wire.durations import DAY_MS
from raftq.wire.job_header import META
from raftq.wire.names import HISTORY_HEADER, is_for_schedules, role_of, schedules_queue
from raftq.wire.schedule_documents import IN_CODE
from raftq.wire.schedules import NEVER_MS
from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.protocol.requests import Builder, as_run, modify_of
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.schedules.stored import NO_FIELDS, StoredSchedule

MAX_RUNS: Final = 100  # at most this many unfinished runs of one schedule are read
# A schedule that is defined in code is deleted if no worker declares it for this long, because its function may have
# been removed.
UNDECLARED_MS: Final = 7 * DAY_MS
_CORRECTED: Final = "its schedule has changed"


def is_function(queue: str) -> bool:
    """Return whether ``queue`` can be the queue of a job function. Only such queues can have schedules."""
    _app, slash, name = queue.rpartition("/")
    return bool(slash and name) and role_of(queue) == "work" and not is_for_schedules(queue)


def task_key(queue: str, key: str) -> str:
    """Return the key of a schedule's task. It is a hash, because ``queue`` and ``key`` together can be too long."""
    return blake2b(f"{queue} {key}".encode(), digest_size=16).hexdigest()


def open_runs(schedule: StoredSchedule) -> Tasks:
    """Return the query for a schedule's runs that have neither ended nor failed."""
    return Tasks(schedule.queue, "", (), MAX_RUNS, omit_values=True, schedule=schedule.key)


def advance(
    task: wire.Task, schedule: StoredSchedule, runs: Sequence[wire.Task], run_id: str
) -> wire.ModifyRequest:
    """Return the modification that handles a due schedule. The scheduler has just claimed the schedule's ``task``.

    The modification stores the schedule's next due time. It also inserts a new run with the id ``run_id``, except in
    two cases:

    - An unfinished run in ``runs`` prevents a new run.
    - The new run would already have expired.
    """
    # Check that the schedule may enqueue into its target queue. A schedule that was imported from a backup has not been
    # validated yet.
    _check_target(task, schedule)
    document = wire.ModifyRequest()
    now_ms = task.modified
    verdicts = [_gives_way(task, schedule, run, document.changes) for run in runs]
    # A run's expiry counts from its scheduled time, so subtract how late the run is.
    expires_ms = schedule.expires_ms
    if expires_ms:
        expires_ms += schedule.last_due_ms(now_ms) - now_ms
    if all(verdicts) and not (schedule.expires_ms and (expires_ms or 0) <= 0):
        document.inserts = [_run_of(task, schedule, run_id, expires_ms)]
        schedule = replace(schedule, last_job=run_id, is_corrected=False)
    since = (schedule.undeclared_since or now_ms) if schedule.key == IN_CODE else None
    is_abandoned = since is not None and now_ms - since > UNDECLARED_MS
    schedule = schedule.with_due(None) if is_abandoned else schedule.advanced(now_ms)
    return storing(document, task, replace(schedule, undeclared_since=since))


def trigger(
    task: wire.Task, schedule: StoredSchedule, runs: Sequence[wire.Task], run_id: str
) -> wire.ModifyRequest:
    """Return the modification that enqueues an extra run.

    If the schedule forbids overlap, the modification also changes the schedule's task, so that concurrent triggers
    conflict and only one run starts.
    """
    _check_target(task, schedule)
    document = wire.ModifyRequest(inserts=[_run_of(task, schedule, run_id, schedule.expires_ms)])
    if schedule.overlap:
        return document
    for run in runs:
        if not _gives_way(task, schedule, run, document.changes):
            raise Refusal("invalid", f"the last run, {run.id}, has not ended")
    return storing(document, task, replace(schedule, last_job=run_id, is_corrected=False))


def storing(
    document: wire.ModifyRequest, task: wire.Task, schedule: StoredSchedule
) -> wire.ModifyRequest:
    """Extend the request ``document`` so that it also saves ``schedule`` as the value of ``task``.

    If the schedule has ended, the request deletes the task instead. If the schedule is paused, the task never becomes
    ready.
    """
    if schedule.due is None and not schedule.paused:
        document.deletes.append(wire.Delete(id=task.id, version=task.version))
    else:
        change = wire.Change(id=task.id, version=task.version, at=schedule.due or NEVER_MS, err="")
        change.value = Raw(json.encode(schedule))
        change.priority = task.priority
        document.changes.append(change)
    return document


def operation_of(service: Builder, document: wire.ModifyRequest, key: str, at_ms: int) -> op.Modify:
    """Build a modification that is allowed to write schedules.

    If it inserts a job, mark that job as the run of the schedule ``key`` for the time ``at_ms``.
    """
    modify = modify_of(service, document)
    if modify.inserts and is_function(modify.inserts[0].queue):
        modify = as_run(modify, key, at_ms)
    return op.with_header(modify, is_scheduler=True)  # type: ignore[no-any-return] # it keeps its class


def _check_target(task: wire.Task, schedule: StoredSchedule) -> None:
    if not (is_function(schedule.queue) and schedules_queue(schedule.queue) == task.queue):
        raise Refusal("invalid", f"a schedule in {task.queue} cannot enqueue in {schedule.queue}")


def _gives_way(
    task: wire.Task, schedule: StoredSchedule, run: wire.Task, changes: list[wire.Change]
) -> bool:
    """Return whether a new run may be enqueued although the earlier ``run`` has not ended.

    If the earlier run must be cancelled or made due now, append that change to ``changes``.
    """
    is_workflow = run.kind == "workflow"
    # A run is outdated if the schedule's arguments or options have changed since the run was enqueued. A job that is
    # older than the schedule is outdated too, because it belongs to a deleted schedule with the same key.
    is_outdated = (schedule.is_corrected and run.id == schedule.last_job) or (
        run.created < task.created and not is_workflow
    )
    # An outdated run is normally cancelled below. But cancelling a started workflow would undo its completed steps, so
    # count such a workflow as in progress.
    is_in_progress = is_workflow and run.claims > 0 and (is_outdated or not run.err)
    # Treat "cancelled" like "running": a run that is cancelled but has not ended is still held by its worker.
    if is_in_progress or run.state in ("running", "cancelled"):
        return schedule.overlap
    change = wire.Change(id=run.id, version=run.version)
    if is_outdated:
        changes.append(replace(change, cancel=_CORRECTED))
    elif run.reason_code == "step_failed":
        changes.append(replace(change, delay_ms=0, err=""))
    elif (run.state == "retrying" and run.reason_code != "incompatible") or (
        run.state == "waiting" and run.expires_ms and not run.claims
    ):
        changes.append(replace(change, delay_ms=0))
    return is_outdated


def _run_of(
    task: wire.Task, schedule: StoredSchedule, id_: str, expires_ms: int | None
) -> wire.Insert:
    """Return the insert that enqueues one run of a schedule.

    The task's kind, and any option that the schedule does not set, are left unset. They default to what the job
    function has declared.
    """
    return wire.Insert(
        queue=schedule.queue,
        id=id_,
        value=schedule.arguments,
        group=task.group or "",
        priority=task.priority,
        expires_ms=UNSET if expires_ms is None else expires_ms,
        keep_ms=UNSET if schedule.keep_ms is None else schedule.keep_ms,
        headers=schedule.headers | ({} if schedule.history else {HISTORY_HEADER: "off"}),
        job_header=UNSET if schedule.meta == NO_FIELDS else Raw(json.encode({META: schedule.meta})),
    )
