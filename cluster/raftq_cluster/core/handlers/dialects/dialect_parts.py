"""The steps of a modification that only EntroQ's protocol needs; see ``dialect_operations``."""

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Modified
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.task_fields import work_of
from raftq_cluster.core.transitions import contents


def in_other_queues(state: State, operation: op.Modify) -> set[str]:
    """Return the ids of the tasks that are not in their ``expected_queue``."""
    parts: list[op.Change | op.Delete] = [*operation.changes, *operation.deletes]
    expected = {part.id: part.options.expected_queue for part in parts if part.options}
    expected |= {depend.id: depend.expected_queue for depend in operation.depends}
    tasks = state.tasks
    return {
        id_
        for id_, queue in expected.items()
        if queue and id_ in tasks and tasks[id_].queue.name != queue
    }


def with_shown_claimants(operation: op.Modify, outcome: Modified) -> Modified:
    """Show the caller as the claimant of each task that was inserted with a lease.

    EntroQ's clients expect to see that claimant. Showing a claimant is harmless at version 0, because a task at that
    version never counts as held. But a task that reuses an id can start at a higher version. Such a task gets no
    claimant, because a claimant would lock out other clients.
    """
    rows = []
    for row, insert in zip(outcome.inserted, operation.inserts, strict=True):
        shows_claimant = insert.arrival in op.WITH_LEASE and row.version == 0
        rows.append(row._replace(claimant=operation.caller) if shows_claimant else row)
    return outcome._replace(inserted=tuple(rows))


def store_shown_claimants(state: State, outcome: Modified) -> None:
    """Copy the claimants that ``with_shown_claimants`` has put into the rows to the inserted tasks.

    New tasks share a single ``Work`` object, which must not be modified. So each task gets a ``Work`` of its own.
    """
    for row in outcome.inserted:
        if row.claimant:
            task = state.tasks[row.id]
            contents.uncount_contents(state, task)
            task.work = work_of(row, task.work.place)
            contents.count_contents(state, task)
