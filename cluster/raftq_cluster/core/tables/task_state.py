"""Derive a task's state from its fields. The state machine, all protocols and all clients use this definition."""

from typing import Literal, TypeAlias

from raftq.wire.names import FAILURE_CODES, Role, role_of, work_queue_of
from raftq_cluster.core.field_types import OptionalFields, is_suspended
from raftq_cluster.core.outcomes import TaskRow

JobState: TypeAlias = Literal[
    "waiting", "scheduled", "retrying", "blocked", "running", "suspended", "failed", "finished", "cancelled"
]  # fmt: skip


def is_worker_queue(queue: str) -> bool:
    """Return whether a queue is a job function's done queue, which keeps the function's finished jobs.

    Workers trust the results in such a queue, so adding a task needs the permission ``change`` as well as ``insert``.

    Checking the role is not enough, because EntroQ's clients keep ordinary expiring tasks in queues that also have the
    role "done". Those queues are excluded because they have no corresponding work queue.
    """
    return role_of(queue) == "done" and role_of(work_queue_of(queue)) != "done"


def is_dead_lettered(role: Role, origin: str) -> bool:
    """Return whether a task with this ``origin`` is dead-lettered, given the role of its queue.

    Workers and SQS can use any queue as a dead-letter queue. So a task is also dead-lettered if it has an ``origin``,
    which is set when a task is moved with an error.
    """
    return role == "dead_letter" or (origin != "" and role != "done")


def failed_in(queue: str, role: Role, origin: str) -> str:
    """Return the queue in which a task has failed, or "".

    A task that has reached ``QUEUE/err`` without an error has no ``origin``, and counts as one of ``QUEUE``.
    """
    return origin or ((work_queue_of(queue) or queue) if role == "dead_letter" else "")


def has_holder(task: TaskRow) -> bool:
    """Return whether a task has a lease, which may have expired.

    At version 0 there is no lease: the claimant is only the client that inserted the task.
    """
    return task.claimant != "" and task.version > 0


def state_of(row: TaskRow, now_ms: int) -> JobState:
    """Return the state of a task, job or workflow at the log time ``now_ms``.

    A task counts as cancelled even while a worker still holds its lease.
    """
    if row.optional:
        fields = OptionalFields(*row.optional)
        if fields.cancelled:
            return "failed" if fields.reason_code in FAILURE_CODES else "cancelled"
    # The row may come from a node whose log time is ahead of ``now_ms``, so use the later of the two times.
    is_due = row.at <= max(now_ms, row.modified)
    if has_holder(row) and not is_due:
        return "running"
    role = role_of(row.queue)
    if role == "done":
        return "finished"
    if is_dead_lettered(role, row.origin):
        return "failed"
    return _pending_state(row, is_due)


def _pending_state(row: TaskRow, is_due: bool) -> JobState:
    if row.after:
        return "blocked"
    if is_due:
        return "waiting"
    if row.err:
        return "retrying"
    return "suspended" if is_suspended(row.optional) else "scheduled"
