"""Copy the output of a child that has a ``parent_step`` to its parent's stream, where it looks like a step's output.

The copy is made in the log entry that writes the original, so the child's worker needs to know nothing about it.
"""

from raftq_cluster.core.field_types import parent_step_of
from raftq_cluster.core.log_records import LogRecord
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import endings, owned_logs


def receiver_of(state: State, task: Task) -> Task | None:
    """Return the parent that gets a copy of a task's output, or None.

    A parent in a done queue gets none. A dead-lettered one does, or its stream would have a gap after a requeue.
    """
    parent = endings.parent_of(state, task) if parent_step_of(task.shared.optional) else None
    return None if parent is None or parent.has_ended() else parent


def copy_to_parent(state: State, task: Task, records: list[LogRecord]) -> Task | None:
    """Append a task's new stream records to the stream of ``receiver_of(task)``, and return that parent."""
    parent = receiver_of(state, task)
    if parent is not None:
        step = parent_step_of(task.shared.optional)
        owned_logs.append_records(state, parent, [record._replace(name=step) for record in records])
        # The parent's worker may be emitting too, and its offsets count only its own records.
        state.logs[parent.id].attempt_start += len(records)
    return parent
