"""Change a task's fields, and keep the size totals and the indexes of keys and errors in step with them."""

from typing import Any

from raftq_cluster.core.field_types import (
    LEADS,
    has_stored_side_value,
    leads_of,
    optional_bytes,
    side_values_of,
    with_fields,
)
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.store.overhead import REFERENCE_BYTES, WORK_BYTES, shared_bytes
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.tables.task_fields import NO_WORK, PLAIN, with_optional, work_of


def set_fields(state: State, task: Task, **fields: Any) -> None:
    """Set optional fields of a task. Its version stays the same, so that its holder can still commit."""
    state.touched.append(task.seq)
    state.save(task)
    uncount_contents(state, task)
    task.shared = with_optional(task.shared, with_fields(task.shared.optional, **fields))
    count_contents(state, task)


def set_value(state: State, task: Task, value: bytes) -> None:
    """Replace a task's value with a small one. Its version stays the same."""
    state.save(task)
    uncount_contents(state, task)
    task.value = value
    count_contents(state, task)


def set_place(state: State, task: Task, place: int) -> None:
    """Set the time by which a task is sorted among the ready tasks. The task must not be in a ready list."""
    state.save(task)
    uncount_contents(state, task)
    task.work = work_of(task.row(), place, task.work.claimed_at)
    count_contents(state, task)


def set_cancelled(state: State, task: Task, reason: str, code: str, canceller: str = "") -> None:
    """Set a task's ``cancelled``, ``reason_code`` and ``canceller``.

    This is faster than ``set_fields``, because it skips the indexes, which do not depend on these fields.
    """
    state.touched.append(task.seq)
    state.save(task)
    old = task.shared
    optional = with_fields(old.optional, cancelled=reason, reason_code=code, canceller=canceller)
    task.shared = with_optional(old, optional)
    state.overhead.size_bytes += shared_bytes(task.shared) - shared_bytes(old)


def set_modified(state: State, task: Task) -> None:
    """Set a task's modification time to now. ``task.work`` must not be the shared ``NO_WORK`` object."""
    # The tables of failed tasks are sorted by modification time, so remove the task and add it again.
    if task.shared.err or task.shared.origin or task.queue.role == "dead_letter":
        uncount_contents(state, task)
        task.work.modified = state.now_ms
        count_contents(state, task)
    else:
        task.work.modified = state.now_ms


def count_contents(state: State, task: Task) -> None:
    """Add the size of a task's value, headers and error to the size totals, and add the task to its indexes."""
    _count_sizes(state, task, 1)
    if optional := task.shared.optional:
        state.task_keys.add(task)
        if len(optional) > LEADS and (leads := leads_of(optional)) and task.queue.role == "work":
            state.leading_runs.setdefault(leads, {})[task.id] = task
    if task.shared.err or task.shared.origin or task.queue.role == "dead_letter":
        add_failure(state, task)


def uncount_contents(state: State, task: Task) -> None:
    """Undo ``count_contents``. Call this before the task's value, error, queue or ``modified`` changes."""
    _count_sizes(state, task, -1)
    if optional := task.shared.optional:
        state.task_keys.remove(task)
        if len(optional) > LEADS and (run := state.leading_runs.get(leads_of(optional))):
            run.pop(task.id, None)
            if not run:
                del state.leading_runs[leads_of(optional)]
    if task.shared.origin or task.queue.role == "dead_letter":
        state.failures.remove(task)
    elif task.shared.err and not task.has_ended():
        state.retried_failures.remove(task)


def _count_sizes(state: State, task: Task, sign: int) -> None:
    value = task.value
    shared = task.shared
    size_bytes = len(value)
    if shared.err:
        count_error(state, task, sign * len(shared.err))
    if shared.optional and (more_bytes := optional_bytes(shared.optional)):
        size_bytes += more_bytes
        if has_stored_side_value(shared.optional):
            for _, side_value in side_values_of(shared.optional):
                if not isinstance(side_value, bytes):
                    count_stored(state, task.queue, len(side_value), sign)
    count_bytes(state, task, sign * size_bytes)
    overhead_bytes = 0 if task.work is NO_WORK else WORK_BYTES
    if shared is not PLAIN[shared.kind][shared.encoding]:
        overhead_bytes += shared_bytes(shared)
    state.overhead.size_bytes += sign * overhead_bytes
    if not isinstance(value, bytes):
        count_stored(state, task.queue, len(value), sign)


def count_bytes(state: State, task: Task, change: int) -> None:
    """Add ``change`` bytes to the total size of all tasks, and to the sizes of the task's queue and its prefix."""
    state.value_bytes += change
    task.queue.size_bytes += change
    task.queue.usage.size_bytes += change


def count_error(state: State, task: Task, change: int) -> None:
    """Like ``count_bytes``, for a task's error text."""
    count_bytes(state, task, change)
    state.error_bytes += change
    task.queue.usage.error_bytes += change


def count_stored(state: State, queue: Queue, size_bytes: int, sign: int) -> None:
    """Count a task's value as being on disk; with a ``sign`` of -1, undo that."""
    state.stored_bytes += sign * size_bytes
    queue.stored_bytes += sign * size_bytes
    state.overhead.size_bytes += sign * REFERENCE_BYTES


def add_failure(state: State, task: Task) -> None:
    """Index a task by its error: in ``failures`` if dead-lettered, in ``retried_failures`` if still to run."""
    if task.shared.origin or task.queue.role == "dead_letter":
        state.failures.add(task)
    # A task that has ended, such as a workflow's failed child, can have an error but will not be retried.
    elif not task.has_ended():
        state.retried_failures.add(task)
