"""The operation ``Settle``, which completes, renews or releases a task.

It finds the task by its queue and its serial number. That number is the integer id of the TaskQ protocol.
"""

from typing import Final

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core.events import RELEASED, Event
from raftq_cluster.core.handlers import cancellation, claim, live_workflows, modify_parts
from raftq_cluster.core.handlers.guards import authorization
from raftq_cluster.core.outcomes import Outcome, Refused, Settled, TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, lifecycle, owned_logs, placement

_NO_SUCH_TASK: Final = Refused("task_not_found", "no dequeued task of this queue has this id")


def settle(state: State, operation: dialect.Settle) -> Outcome:  # noqa: PLR0911 - one for each action and refusal
    """Delete (ack), renew (touch) or release (nack) a task.

    The task must have been claimed at least once. An ack or a nack works even after the lease has expired.
    """
    queue = state.queues.get(operation.queue)
    task = None if queue is None else queue.serials.get(operation.serial)
    if queue is None or task is None or not task.work.claims:
        return _NO_SUCH_TASK
    if operation.header and (refused := authorization.settle_refusal(state, operation, task)):
        return refused
    token = operation.header.token_name if operation.header else ""
    if operation.action == dialect.ACK:
        # Refuse to ack a started workflow, because only the worker that runs the workflow may delete it. An ack does
        # not identify its sender, and comes from a client of the TaskQ protocol, which cannot run workflows.
        if task.id in state.logs and live_workflows.is_live(state, task):
            return live_workflows.protection(task)
        outcome = Settled(task.row())
        lifecycle.delete(state, task, task.work.claimant, token=token)
        return outcome
    if operation.action == dialect.TOUCH:
        return _touch(state, task)
    if operation.action == dialect.NACK:
        # The task may have been given dependencies since it was claimed. Refuse the nack then, because a release would
        # let the task run before its dependencies have ended.
        return (
            _NO_SUCH_TASK
            if task.shared.after
            else Settled(_release(state, task, operation.ms, token))
        )
    return Refused("invalid", "unknown way to settle a task")


def _touch(state: State, task: Task) -> Outcome:
    if not task.is_held():
        return _NO_SUCH_TASK
    return Settled(claim.extend(state, task, task.work.claimant, task.queue.lease_ms))


def _release(state: State, task: Task, delay_ms: int, token: str) -> TaskRow:
    placement.take_out(state, task, ends_run=True)
    owned_logs.end_suspension(state, task)
    task.version += 1
    if delay_ms:
        task.work.place = task.last_place(state.now_ms, is_delayed=True)
    else:
        task.work.place = task.current_place(state.now_ms)
    task.at = state.now_ms + delay_ms
    work = task.work
    state.events.append(
        Event(RELEASED, task.queue.name, task.id, task.version, work.claimant, task.at, token=token)
    )
    work.claimant = ""
    # A nack shows that the worker has survived the task, so reset the count of suspected crashes.
    work.expired_leases = 0
    contents.set_modified(state, task)
    placement.place(state, task)
    if cancellation.must_end(state, task):
        modify_parts.end_cancelled(state, task)
    return task.row()
