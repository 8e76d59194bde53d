"""Define the role of a queue and the state of a task, once for the state machine, all protocols and all clients.

Roles follow from names, because EntroQ's clients address these queues directly. For the work queue ``/shop/mail``:

- ``/shop/mail/err`` is its dead-letter queue.
- ``/shop/mail/done/gc=0`` is its done queue. A task in any queue with ``gc=0`` has ended, and is only kept.
- ``/shop/schedules`` has the schedules of its app.
"""

from typing import Final, Literal, TypeAlias

from raftq_cluster.core.field_types import OptionalFields, is_suspended
from raftq_cluster.core.outcomes import Role, TaskRow
from raftq_cluster.core.patterns import DEAD_LETTER_SUFFIX, FINISHED_SUFFIX, SCHEDULES_SUFFIX
from raftq_cluster.core.tables.gc_names import gc_after_ms

JobState: TypeAlias = Literal[
    "waiting", "scheduled", "retrying", "blocked", "running", "suspended", "failed", "finished", "cancelled"
]  # fmt: skip
# A failed child of a workflow ends like a cancelled task, with one of these reason codes.
_FAILURE_CODES: Final = ("failed", "leases_expired", "needs_fork", "undo_failed")


def role_of(queue: str) -> Role:
    """Return what a queue is for. ``Queue.role`` has the result."""
    if gc_after_ms(queue) == 0:
        return "done"
    if queue.endswith(DEAD_LETTER_SUFFIX):
        return "dead_letter"
    return "schedules" if queue.endswith(SCHEDULES_SUFFIX) else "work"


def work_queue_of(queue: str, origin: str = "") -> str:
    """Return the queue from which workers claim a task, given its current queue and its ``origin``."""
    while not origin and queue.endswith((FINISHED_SUFFIX, DEAD_LETTER_SUFFIX)):
        queue = queue.removesuffix(FINISHED_SUFFIX).removesuffix(DEAD_LETTER_SUFFIX)
    return origin or queue


def is_worker_queue(queue: str) -> bool:
    """Return whether workers trust all tasks in a queue. Adding one then needs ``change`` as well as ``insert``.

    A queue with ``gc=0`` that belongs to no function is not one of them: EntroQ's clients put expiring tasks there.
    """
    role = role_of(queue)
    return role == "schedules" or (role == "done" and role_of(work_queue_of(queue)) != "done")


def is_dead_lettered(role: Role, origin: str) -> bool:
    """Return whether a task with this ``origin`` is dead-lettered, given the role of its queue.

    Workers and SQS can use any queue for that. So a task is also dead-lettered if an error has moved it.
    """
    return role == "dead_letter" or (origin != "" and role != "done")


def state_of(row: TaskRow, now_ms: int) -> JobState:
    """Return the state of a task, job or workflow at a log time. A cancelled one may still be held."""
    if row.optional:
        fields = OptionalFields(*row.optional)
        if fields.cancelled:
            return "failed" if fields.reason_code in _FAILURE_CODES else "cancelled"
    is_due = row.at <= max(now_ms, row.modified)  # the row may come from a node that is ahead
    # At version 0, the claimant has only inserted it.
    if row.claimant and row.version and not is_due:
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
