"""Undo a cancellation: return a task from its done queue as if it had never been cancelled.

A task that is cancelled on request remembers ``was_due``, and keeps its position in the claim order. An *undo* is a
change that moves such a task out of the done queue, and sets no arrival time. The task gets both back, along with its
deadline. A requeue sets a time, and so treats the task as a new one.

A task gets no ``was_due`` if its end has had effects that a move cannot reverse, or has dropped what it would need:

- A blocked task has lost its links, and a dead letter its error.
- A workflow may have compensated, and so may the parent of a child.

A *kept deletion* (``operations.is_kept_deletion``) is a cancellation in place of a delete. It has the reason code
``deleted``, needs the permission of a delete, and yields its key to any insert.
"""

from typing import Final

from raftq.wire.names import done_queue, is_done_queue, is_topic, work_queue_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import (
    WORKFLOW,
    OptionalFields,
    expires_from_of,
    expires_ms_of,
    is_child,
    reason_code_of,
    was_due_of,
    with_fields,
)
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.rules import UNDO
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.job_links import need_name
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_state import has_holder

_ON_REQUEST: Final = ("cancelled", "deleted")  # reason codes


def prepared(state: State, old: TaskRow, ended: TaskRow) -> TaskRow:
    """Prepare a cancelled task for an undo. ``ended`` is its row in the done queue, and ``old`` the one before."""
    if state.rules < UNDO.log_format or reason_code_of(ended.optional) not in _ON_REQUEST:
        return ended
    if old.kind == WORKFLOW:  # it cannot be restored, and holds its key for as long as it is kept
        return ended
    undo_ms = state.settings.resolve(work_queue_of(old.queue)).undo_ms or 0
    ended = ended._replace(at=max(ended.at, state.now_ms + undo_ms))
    if not is_undoable(old):
        return ended
    return ended._replace(optional=with_fields(ended.optional, was_due=_due_ms(state, old)))


def can_return(queue: str, origin: str) -> bool:
    """Return whether a task would find its way back from the done queue. A very long name is shortened there."""
    return not origin and work_queue_of(done_queue(queue)) == queue


def is_undoable(row: TaskRow) -> bool:
    """Return whether an undo could restore a task that is cancelled now."""
    is_linked = row.after or row.kind == WORKFLOW or is_child(row.optional)
    return not is_linked and can_return(row.queue, row.origin)


def _due_ms(state: State, row: TaskRow) -> int:
    """Return the ``was_due`` of a task that is cancelled now.

    A task that waits for a retry may hold back others: its group in the order ``strict``, or a lane of its topic. It
    could not do so after an undo, so it is due at once.
    """
    if not row.claims:
        return expires_from_of(row.optional) or row.at
    holds_back = is_topic(row.queue) or state.settings.resolve(row.queue).order == "strict"
    return state.now_ms if holds_back or has_holder(row) else row.at


def is_undo(task: Task, change: op.Change) -> bool:
    """Return whether a change undoes the cancellation of its task."""
    if not was_due_of(task.shared.optional) or task.shared.after:
        return False
    return change.arrival == op.KEEP and not is_done_queue(change.queue or task.queue.name)


def obstacle(state: State, task: Task) -> str:
    """Return why the cancellation of a task can no longer be undone, or "" if it can."""
    fields = OptionalFields(*task.shared.optional)
    is_overdue = fields.was_due + fields.expires_ms <= state.now_ms
    if fields.expires_ms and not task.work.claims and is_overdue:
        return "it would have expired by now; to run it anyway, requeue it by its id"
    for name in fields.needs.split():
        id_ = name.rpartition("@")[0]
        if id_ not in state.tasks or need_name(state.tasks[id_]) != name:
            return f"its argument, the job {id_}, is no longer kept; enqueue both again"
    return ""


def restored(state: State, old: TaskRow, new: TaskRow) -> TaskRow:
    """Give ``new``, the row that an undo produces from ``old``, its former arrival time and deadline."""
    was_due = was_due_of(old.optional)
    if was_due < state.now_ms and expires_ms_of(old.optional) and not old.claims:
        new = new._replace(optional=with_fields(new.optional, expires_from=was_due))
    return new._replace(at=max(was_due, state.now_ms), claimant="")


def former_place(task: Task) -> int:
    """Return the position in the claim order of a task that is ready after an undo."""
    was_due = was_due_of(task.shared.optional)
    was_delayed = was_due > task.modified
    return was_due if was_delayed else task.work.place


def yields_key(task: Task) -> bool:
    """Return whether a task is kept only for an undo of its deletion, so that any insert can take its key."""
    is_deleted = reason_code_of(task.shared.optional) == "deleted"
    return is_deleted and task.is_cancelled() and task.has_ended()
