"""Move a task to its dead-letter queue when ``max_expired_leases`` of its leases have expired in a row.

Such a task probably crashes its workers, so none of them can report a failure. Two things reset the count:

- The claimant changes the task, for example by releasing it. A change can avoid the reset by setting the count
  explicitly, which a worker does when it saves a task's progress.
- The task moves to another queue, which has different workers.

If ``max_expired_leases`` is not set, jobs and workflows use ``MAX_EXPIRED_LEASES``, and plain tasks have no limit.
"""

from raftq.wire.names import MAX_EXPIRED_LEASES, dead_letter_queue
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import EXPIRED, first_line
from raftq_cluster.core.handlers import modify_parts
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import queue_controls


def _is_last_lease(state: State, task: Task) -> bool:
    """Return whether the task's current or just expired lease is the last that ``max_expired_leases`` allows."""
    max_expired_leases = task.queue.effective.max_expired_leases
    if max_expired_leases is None and state.is_active_job(task):
        max_expired_leases = MAX_EXPIRED_LEASES
    if max_expired_leases is None or not task.last_claimant():
        # Either the queue allows any number of expired leases, or the task has no lease. A task at version 0 was never
        # claimed: its ``claimant`` only shows who inserted it.
        return False
    # Add 1 for the current lease, which is not counted in ``expired_leases`` until the next claim.
    return task.work.expired_leases + 1 >= max_expired_leases


def dead_letter_expired(state: State) -> None:
    """Dead-letter the tasks whose last allowed lease expired in the current log entry."""
    expired = [state.tasks[event.id] for event in state.events if event.kind == EXPIRED]
    # Refresh the queues' cached settings first, because a changed ``max_expired_leases`` may not have reached them yet.
    if state.pending_patterns:
        for task in expired:
            queue_controls.update_settings(state, task.queue)
    for task in [task for task in expired if _is_last_lease(state, task)]:
        destination = dead_letter_queue(task.queue.name)
        change = op.Change(
            task.id,
            task.version,
            destination,
            op.DELAY,
            ms=0,
            err=_reason(task),
            reason_code="leases_expired",
        )
        modify_parts.commit_change(state, change, task.work.claimant)


def _reason(task: Task) -> str:
    count = task.work.expired_leases + 1
    how_often = f"{count} times in a row" if count > 1 else "once"
    reason = (
        f"the lease expired {how_often} before the work was done:"
        " the task may crash its workers, or take longer than its lease"
        " (the limit is the queue's max_expired_leases)"
    )
    return f"{reason}\nlast error: {first_line(task.shared.err)}" if task.shared.err else reason
