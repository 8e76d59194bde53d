"""Link a child task to the workflow that waits for it, and end a child that fails.

The child stores its parent's id and *stamp*, a number that distinguishes the parent from later tasks with the same id.
When the child ends, ``endings.announce_end`` sends the outcome to the parent and removes the link.

A failed child goes to the done queue, not to the dead-letter queue. As a dead letter it would block its parent, and
someone could requeue it after the parent has compensated for the failure. Three kinds of children are still
dead-lettered, and wait for an operator:

- A child with the reason code ``incompatible``, because a bad deploy should not make the parent compensate.
- A child workflow with pending undo steps, because an ended workflow cannot run those steps.
- A child whose parent has ended or was deleted, because nobody else would learn of the failure.
"""

from collections.abc import Sequence
from typing import Final

from raftq.wire.names import gc_after_ms, role_of
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import OptionalFields, reason_code_of, with_fields
from raftq_cluster.core.handlers import cancellation
from raftq_cluster.core.outcomes import Modified, Refused, TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, endings

_NO_ERROR: Final = "it was moved to the dead-letter queue"


def refusal(operation: op.Modify) -> Refused | None:
    """Check the child tasks that a modification inserts. Return a refusal, or None if all are valid.

    Each child must meet these conditions:

    - The same modification appends to the journal of the child's parent workflow.
    - The insert creates a new task or fails, even if its key is in use. Otherwise the parent could wait forever.
    - The child's queue is not a done queue or a dead-letter queue, where the child would never run.
    """
    appended = {append.id for append in op.more_of(operation).appends}
    appended -= {insert.id for insert in operation.inserts}
    for insert in operation.inserts:
        queue = insert.queue
        options = insert.options_or_default
        if not options.parent:
            continue
        if options.parent not in appended:
            problem = "the modification must also append to the journal of that existing task"
        elif options.key_rule in (op.KEEP_OLD, op.REPLACE_FAILED, op.REPLACE_ENDED):
            problem = "its if_key_exists must be fail or replace, or there may be no new task"
        elif role_of(queue) in ("done", "dead_letter"):
            problem = f"it would not run in {queue}"
        else:
            continue
        return Refused("invalid", f"a new task cannot have the parent {options.parent}: {problem}")
    return None


def link(state: State, inserts: Sequence[op.Insert], outcome: Modified) -> Modified:
    """Link each newly inserted child task to its parent. Return ``outcome`` with the children's rows updated."""
    linked = list(outcome.inserted)
    for position, insert in enumerate(inserts):
        # Skip a child whose parent no longer exists: the same modification may have deleted the parent.
        if insert.options and (parent := state.tasks.get(insert.options.parent)):
            child = state.tasks[insert.id]
            contents.set_fields(
                state, child, parent=parent.id, parent_stamp=_stamp_of(state, parent)
            )
            if step := insert.options.parent_step:
                contents.set_fields(state, child, parent_step=step)
            linked[position] = child.row()
    return outcome._replace(inserted=tuple(linked))


def _stamp_of(state: State, parent: Task) -> int:
    """Return the parent's stamp: a positive number that distinguishes it from other tasks that reuse its id.

    The stamp is the parent's creation time plus its version at the first call. Neither is enough alone: two tasks can
    be created at the same log time, and a task from another shard can repeat a version.
    """
    stamp = OptionalFields(*parent.shared.optional).stamp
    if not stamp:
        stamp = max(parent.created, 1) + parent.version
        contents.set_fields(state, parent, stamp=stamp)
    return stamp


def with_failure(state: State, task: Task, new: TaskRow) -> TaskRow:
    """Send a workflow's failed child to the done queue, because as a dead letter the child would block its parent.

    The argument ``new`` is the row that ``task`` would have after a move. Return that row, redirected if necessary.

    A child whose parent has ended is dead-lettered like any job, because nobody else would learn of its failure. A
    child that needs an operator (it is incompatible, or may have undo steps to run) is normally dead-lettered too.
    """
    parent = endings.parent_of(state, task)
    if parent is None or parent.has_ended():
        return new
    code = reason_code_of(new.optional)
    has_failed = new.origin or role_of(new.queue) == "dead_letter"
    needs_operator = code == "incompatible" or cancellation.may_owe_undos(state, new)
    if not has_failed or (needs_operator and gc_after_ms(new.queue) != 0):
        return new
    optional = with_fields(
        new.optional,
        cancelled=first_line(new.err) or _NO_ERROR,
        reason_code="leases_expired" if code == "leases_expired" else "failed",
    )
    return cancellation.in_done_queue(state, task.row(), new, new.err, optional)
