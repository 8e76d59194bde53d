"""Expire tasks whose deadline has passed.

A deadline has one of two causes:

- No worker has claimed a ready task within its ``expires_ms``.
- A task has been in an SQS queue for the queue's ``retention_ms``, since its insertion or its move (``moved_at``). Even
  a claimed task expires then. Otherwise it could block a FIFO queue until the tasks behind it had expired.

``State.expiring`` has the earliest deadline of each queue, unless the queue is paused or is moving to another shard.
One log entry expires only a limited number of tasks, so overdue tasks can remain for a while. They cannot be claimed
meanwhile; see ``Queue.claimable_count``.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftq.wire.names import done_queue
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import modify_parts
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.functions import kept_for_ms
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import (
    contents,
    lifecycle,
    owned_logs,
    placement,
    queue_controls,
)

# How many tasks one log entry may expire (about 10 ms of work). Each insert in the entry raises the limit by one,
# so that tasks can expire as fast as clients insert them.
MAX_EXPIRED_TASKS: Final = 600
# The cancellation reason for a task that no worker claimed within its ``expires_ms``.
EXPIRY_REASON: Final = "no worker started it in time"
# The cancellation reason for a task that has stayed in an SQS queue for the queue's whole ``retention_ms``.
RETENTION_REASON: Final = "its retention period has ended"


def expire_tasks(state: State, segments: Sequence[Sequence[Any]]) -> None:
    """Expire overdue tasks at the start of a log entry. ``segments`` holds the entry's operations.

    At most ``MAX_EXPIRED_TASKS`` tasks expire, plus one for each insert in the entry. This lets expiry keep up with
    producers, which matters because an overdue task can block claims on its queue. The queues get equal shares of the
    limit, so that one queue's large backlog cannot delay the other queues.
    """
    inserts = [
        len(op.inserts_and_changes(operation)[0]) for segment in segments for operation in segment
    ]
    limit = MAX_EXPIRED_TASKS + sum(inserts)
    queues = [state.queues[name] for name in state.expiring.due(state.now_ms, limit)]
    for queue in queues:
        # Changed settings reach the queues gradually. Update this queue now, in case it has just been paused.
        if state.pending_patterns:
            queue_controls.update_settings(state, queue)
        share = 0 if queue.paused else limit // len(queues)
        too_old = queue.expiry.past_retention(state.now_ms, share)
        for task in too_old:
            _expire(state, task, RETENTION_REASON)
        if queue.expiry.deadlines is not None:
            for task in _overdue_tasks(state, queue, share - len(too_old)):
                _expire(state, task, EXPIRY_REASON)


def _overdue_tasks(state: State, queue: Queue, limit: int) -> list[Task]:
    """Return up to ``limit`` tasks that have passed their ``expires_ms``, in the order in which to remove them."""
    assert queue.expiry.deadlines is not None
    earliest = queue.expiry.deadlines.due(state.now_ms, limit + 1)
    if len(earliest) > limit:
        at_end = queue.overdue_tasks_at_end(state.now_ms, limit)
        if len(at_end) == limit:
            return at_end
    return [state.tasks[id_] for id_ in earliest[:limit]]


def _expire(state: State, task: Task, reason: str) -> None:
    """Expire a task: delete it or, if a ``keep_ms`` applies, move it to the done queue, which keeps finished tasks."""
    if reason == EXPIRY_REASON and state.has_journal(task):
        # This workflow has already started, and only looks unclaimed because a requeue has reset its claim count.
        # Expiring it would skip its undo steps, so remove its deadline instead.
        placement.take_out(state, task)
        contents.set_fields(state, task, expires_ms=0)
        placement.place(state, task)
        return
    keep_ms = kept_for_ms(state.docs.functions, task.queue.name, task.shared.optional)
    event = len(state.events)
    contents.set_cancelled(state, task, reason, "expired")
    if keep_ms:
        finished_queue = done_queue(task.queue.name)
        change = op.Change(task.id, task.version, finished_queue, op.DELAY, keep_ms)
        modify_parts.commit_change(state, change, claimant="")
    elif owned_logs.has_stream(state, task) and not task.has_ended():
        modify_parts.end_with_stream(state, task, claimant="")
    else:
        # ``is_proxy`` keeps the delete from counting as a success.
        lifecycle.delete(state, task, "", is_proxy=True)
    # In each branch above, the first new event is about this task. Add the reason to that event, and clear ``by``,
    # because no client caused the expiry.
    state.events[event] = state.events[event]._replace(by="", error=reason)
