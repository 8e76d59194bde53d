"""Make tasks wait for other tasks: check and add the links of a modification.

A link says that one task, the dependent, waits for another task to *end*: to be deleted, or moved to a done queue,
which keeps finished tasks. The dependent's field ``after`` has the ids that it waits for. Until the module
``unblocking`` has removed all of them, the dependent is blocked by an arrival time in the year 9900.

Each item of ``links`` (``operations.links_of``) is ``(position, ids)``. Positions count the inserts first, then the
changes. With one insert and one change, ``(1, ("a", "b"))`` makes the changed task wait for "a" and "b", instead of the
tasks that it waited for before. An id is ignored if its task is missing or has ended, or if the link could form a
cycle.

``modify`` takes three steps:

1. ``refusal`` checks that adding the links is not too much work for one log entry.
2. ``block_linked_tasks`` puts the blocking arrival times into the modification, which is then committed.
3. ``add_links`` stores the links. For a dry run, ``preview`` calculates the result instead.

A changed task that gets links also needs a new insertion number; ``renumbering`` explains why.
"""

from collections.abc import Container, Sequence
from typing import Final, TypeAlias

from raftq.wire.names import prefix_of
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import NEEDS_RESULT, after_needs_of
from raftq_cluster.core.handlers.cancellation import must_end
from raftq_cluster.core.handlers.jobs import renumbering
from raftq_cluster.core.handlers.jobs.unblocking import (
    remove_ended_links_of,
    unblock,
    unblocked_at_ms,
)
from raftq_cluster.core.outcomes import Modified, Refused, TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.job_links import BLOCKED_FROM_MS, need_name
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import shared_of
from raftq_cluster.core.transitions import contents, dependencies, endings

_TOO_MANY: Final = Refused(
    "too_large",
    "a changed task cannot wait for others, because too many tasks wait for it, directly or indirectly:"
    f" the limit is {renumbering.MAX_COST:,}, where each task and each id in its field 'after' counts as one",
)

Links: TypeAlias = Sequence[tuple[int, tuple[str, ...]]]


def refusal(state: State, modify: op.Modify) -> Refused | None:
    """Return a refusal if adding a modification's dependencies is too much work for one log entry.

    When an existing task gets dependencies, that task and all its dependents need new insertion numbers (``seq``),
    which can be expensive. See ``renumbering``.
    """
    inserts, changes = modify.inserts, modify.changes
    if changes and renumbering.is_too_costly(state, len(inserts), changes, op.links_of(modify)):
        return _TOO_MANY
    return None


def block_linked_tasks(modify: op.Modify, links: Links, now_ms: int) -> op.Modify:
    """Return a copy of the modification that blocks each task in ``links``, by delaying it until the year 9900."""
    inserts, changes = list(modify.inserts), list(modify.changes)
    for position, _ in links:
        if position < len(inserts):
            insert = inserts[position]
            at_ms = _blocked_at_ms(insert.arrival, insert.ms, now_ms)
            inserts[position] = insert._replace(arrival=op.AT, ms=at_ms)
        else:
            change = changes[position - len(inserts)]
            at_ms = _blocked_at_ms(change.arrival, change.ms, now_ms)
            # Pass the time as a delay, so that the task's old dependencies are dropped. With an absolute time this far
            # in the future, ``modify_parts._changed_row`` would keep the old dependencies.
            changes[position - len(inserts)] = change._replace(arrival=op.DELAY, ms=at_ms - now_ms)
    return modify._replace(inserts=inserts, changes=changes)


def _blocked_at_ms(arrival: int, ms: int, now_ms: int) -> int:
    """Return the arrival time of a blocked task: ``BLOCKED_FROM_MS`` plus the delay that the client asks for."""
    delay_ms = ms - now_ms if arrival in (op.AT, dialect.HOLD_UNTIL) else ms
    return BLOCKED_FROM_MS + max(delay_ms, 0)


def add_links(state: State, outcome: Modified, links: Links) -> Modified:
    """Store which tasks the inserted and changed tasks wait for, and return the updated rows.

    Call this after committing the modification that ``block_linked_tasks`` returned.
    """
    inserted = outcome.inserted
    rows = [*inserted, *outcome.changed]
    insert_count = len(inserted)
    for position, ids in links:
        task = state.tasks[rows[position].id]
        if position < insert_count:
            _link_inserted(state, task, ids, this_and_later=inserted[position:])
        elif task.at >= BLOCKED_FROM_MS:
            # The task is blocked. (A cancelled task does not get here, because the change has ended it.)
            _link_changed(state, task, ids)
        rows[position] = task.row()
    return outcome._replace(inserted=tuple(rows[:insert_count]), changed=tuple(rows[insert_count:]))


def needed_ids(insert: op.Insert) -> Sequence[str]:
    """Return the ids of the tasks whose results a new task needs."""
    needs_results = after_needs_of(insert.optional) == NEEDS_RESULT
    return insert.options_or_default.after if needs_results else ()


def add_needs(
    state: State, modify: op.Modify, duplicates: Container[int], hidden: Container[str]
) -> None:
    """If a new task needs the results of its dependencies, keep those dependencies stored until the new task ends.

    ``duplicates`` has the positions of the inserts that have added no task. ``hidden`` has the ids of the tasks that
    the client may not read. A hidden dependency is kept only if it has the same queue prefix as the new task.
    """
    for insert in [new for at, new in enumerate(modify.inserts) if at not in duplicates]:
        names = [
            need_name(other) + " "
            for other in [state.tasks[id_] for id_ in needed_ids(insert) if id_ in state.tasks]
            if other.id not in hidden or prefix_of(other.queue.name) == prefix_of(insert.queue)
        ]
        if names:
            task = state.tasks[insert.id]
            contents.set_fields(state, task, needs="".join(names))
            state.links.count_needs(task, 1)


def _link_inserted(
    state: State, task: Task, ids: Sequence[str], this_and_later: Sequence[TaskRow]
) -> None:
    """Make an inserted task wait for the tasks ``ids``.

    Ignore the task's own id, and the ids of tasks that the same modification inserts later, to prevent cycles.
    """
    after = " ".join(_live_ids(state, ids, {row.id for row in this_and_later}))
    _cancel_if_dependency_failed(state, task, ids)
    if after and not must_end(state, task):
        _set_after(state, task, after)
    else:
        unblock(state, task)


def _cancel_if_dependency_failed(state: State, task: Task, ids: Sequence[str]) -> None:
    """Mark a new task as cancelled if it depends on the success of a task in ``ids`` that was already cancelled."""
    for id_ in ids:
        other = state.tasks.get(id_)
        if other is not None and other.has_ended() and other.is_cancelled():
            dependencies.cancel_dependent(state, task, endings.failure_of(state, other))


def _link_changed(state: State, task: Task, ids: Sequence[str]) -> None:
    """Make a changed task wait for ``ids``, but not for itself or for its dependents."""
    task_and_dependents = renumbering.with_dependents(state, [task])
    after = " ".join(_live_ids(state, ids, {other.id for other in task_and_dependents}))
    if not after:
        unblock(state, task)
        return
    # Remove links to ended tasks before renumbering, because their ids may have been reused. Suppose that a task still
    # links to an ended task "a", and a new task "a" exists. The link ignores the new "a" only because that task is
    # newer than the waiting task. Renumbering makes the waiting task the newest, so it would wait for the wrong "a".
    for other in task_and_dependents:
        remove_ended_links_of(state, other)
    _set_after(state, task, after)
    for other in task_and_dependents:
        if other.shared.after:  # a task that no longer waits needs no new insertion number
            renumbering.renumber(state, other)


def _set_after(state: State, task: Task, after: str) -> None:
    """Make a task that has no dependencies wait for the space-separated ids in ``after``.

    There is no need to call ``State.save``, which copies a task for the snapshots in progress. The transaction has just
    written this task, so any copy that a snapshot needs already exists.
    """
    task.shared = shared_of(task.row()._replace(after=after))
    task.queue.index_delayed(task)
    dependencies.add_links(state, task)


def _live_ids(state: State, ids: Sequence[str], ignored: Container[str]) -> list[str]:
    """Return the ids of the tasks that exist and have not ended, without the ``ignored`` ids."""
    tasks = state.tasks
    existing = [id_ for id_ in dict.fromkeys(ids) if id_ in tasks and id_ not in ignored]
    return [id_ for id_ in existing if not tasks[id_].has_ended()]


def preview(state: State, outcome: Modified, links: Links) -> Modified:
    """Return the rows that ``add_links`` would return, without changing anything.

    A dry run has only the state from before the transaction. So the rows can show a link that ``add_links`` would
    ignore: if the transaction itself ends the awaited task, or if its other links close a cycle.
    """
    inserted = outcome.inserted
    rows = [*inserted, *outcome.changed]
    insert_count = len(inserted)
    for position, ids in links:
        row = rows[position]
        ignored = {other.id for other in inserted}
        if position >= insert_count:  # a changed task cannot wait for itself or its dependents
            task_and_dependents = renumbering.with_dependents(state, [state.tasks[row.id]])
            ignored |= {task.id for task in task_and_dependents}
        # In a dry run, the inserted tasks are not in the state. So add the earlier inserts to the tasks that this task
        # can wait for.
        earlier_inserts = [other.id for other in inserted[:position]]
        live = {*_live_ids(state, ids, ignored), *earlier_inserts}
        after = " ".join([id_ for id_ in dict.fromkeys(ids) if id_ in live])
        at = row.at if after else unblocked_at_ms(row.at, state.now_ms)
        rows[position] = row._replace(after=after, at=at)
    return outcome._replace(inserted=tuple(rows[:insert_count]), changed=tuple(rows[insert_count:]))


def without_hidden(outcome: Modified, hidden: Container[str], now_ms: int) -> Modified:
    """Remove the ids in ``hidden`` from each row's ``after``, because the client may not see those tasks."""

    def visible(row: TaskRow) -> TaskRow:
        after = " ".join([id_ for id_ in row.after.split() if id_ not in hidden])
        looks_unblocked = row.after and not after
        at = unblocked_at_ms(row.at, now_ms) if looks_unblocked else row.at
        return row._replace(after=after, at=at)

    return outcome._replace(
        inserted=tuple(map(visible, outcome.inserted)), changed=tuple(map(visible, outcome.changed))
    )
