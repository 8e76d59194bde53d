"""Maintain the links from a blocked task to the tasks that it waits for; see ``tables/indexes/job_links``."""

from raftq_cluster.core.field_types import OptionalFields, with_fields
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.job_links import LINK_BYTES, Failure
from raftq_cluster.core.tables.store.overhead import BLOCKED_BYTES
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents


def add_links(state: State, task: Task) -> None:
    """Register a task as a dependent of the tasks that it waits for."""
    state.links.add(task)
    contents.count_bytes(state, task, LINK_BYTES * len(task.shared.after or ()))
    state.overhead.size_bytes += BLOCKED_BYTES if task.shared.after else 0


def drop_links(state: State, task: Task) -> None:
    """Remove all of a task's dependencies.

    Call ``State.save`` first, so that a snapshot in progress still gets the unchanged task.
    """
    after, task.shared.after = task.shared.after or (), None
    for id_ in after:
        state.links.remove(id_, task)
    contents.count_bytes(state, task, -LINK_BYTES * len(after))
    state.overhead.size_bytes -= BLOCKED_BYTES if after else 0


def relink(state: State, task: Task, old_id: str, new_id: str) -> None:
    """Make a blocked task wait for ``new_id`` instead of ``old_id``.

    A task must have a higher ``seq`` (insertion number) than the tasks that it waits for. The caller must restore that
    order afterwards, with ``renumbering.renumber``.
    """
    state.save(task)
    after = task.shared.after
    assert after is not None
    state.links.remove(old_id, task)
    del after[old_id]
    if new_id in after:
        contents.count_bytes(state, task, -LINK_BYTES)
    after[new_id] = None
    state.links.add(task)


def cancel_dependent(state: State, dependent: Task, failure: Failure) -> None:
    """Handle a failed dependency: mark ``dependent`` as cancelled if it needed that dependency to succeed."""
    own = OptionalFields(*dependent.shared.optional)
    if not own.after_needs or own.cancelled:
        return
    if own.key and (own.key_queue, own.key) == (failure.key_queue, failure.key):
        # The dependent has the same key as the failed task, and waited only so that the two would not run at the same
        # time. It does not need the failed task to succeed, so do not cancel the dependent.
        return
    state.save(dependent)
    reason = f"its dependency {failure.id} {failure.how}"
    canceller = "" if dependent.has_ended() else failure.token
    dependent.shared.optional = with_fields(
        own, cancelled=reason, reason_code="dependency_failed", canceller=canceller
    )
