"""Remove the links to tasks that have ended, and unblock the tasks that have no link left.

A link says that one task, the dependent, waits for another task to end; ``handlers/jobs/job_links`` adds links. A task
has *ended* when it is deleted, or is in a done queue, which keeps finished tasks. Every other task is live, even one in
a dead-letter queue. A dependent is blocked until its last link is removed. While it is blocked, its arrival time is
``BLOCKED_FROM_MS`` (in the year 9900) plus its delay. That delay begins once the dependent is unblocked.

A dependent with the option ``after_needs`` runs only if the tasks that it waits for succeed. A cancelled task never
succeeds. Any other task succeeds in one of two ways:

- It moves to a done queue.
- Its holder deletes it from a queue other than a dead-letter queue.

Any other end is noted in ``JobLinks.failures``. The removal of the link then cancels the dependent, and its own
dependents in turn.

One log entry removes only a limited number of links, so links can outlive their task. Meanwhile, a new task can reuse
the ended task's id, and a link stores only that id. Insertion numbers (``seq``) tell which of the two tasks a link
means, because a dependent always has a higher number than the task that it waits for. If the live task "a" has the
number 7, then dependent 9 waits for it, but dependent 5 waits for an earlier "a", which has ended. The dependents of an
id are sorted by number, so those of an ended task come first.

``remove_ended_links`` runs before each claim, and at the end of each entry.
"""

from itertools import islice
from sys import maxsize
from typing import Final

from raftq_cluster.core.events import RELEASED, Event
from raftq_cluster.core.field_types import OptionalFields, needs_of
from raftq_cluster.core.handlers.modify_parts import end_cancelled
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.indexes.job_links import BLOCKED_FROM_MS, LINK_BYTES
from raftq_cluster.core.tables.store.overhead import BLOCKED_BYTES
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import contents, dependencies, placement

# One log entry may remove only a limited number of dependency links. A removal that cancels the dependent task counts
# as this many removals, because the task must also be moved to another queue.
_CANCELLATION_COST: Final = 5


def _ended_below(state: State, id_: str) -> int:
    """Return the cutoff that tells which dependents of ``id_`` wait for a task that has already ended.

    Those are the dependents with ``seq < cutoff``. A cutoff is needed because ids can be reused: a dependent that is
    older than the current task ``id_`` waits for an earlier task with the same id. If no unfinished task has the id,
    return ``maxsize``, which covers all dependents.
    """
    task = state.tasks.get(id_)
    if task is None or task.has_ended():
        return maxsize
    # The task may have been cancelled and then requeued. Dependents that were added before the cancellation must still
    # treat the task as ended. Their ``seq`` is at most ``last_seq``, the highest insertion number at that time.
    failures = state.links.failures.get(id_)
    return max(task.seq, failures[-1].last_seq + 1) if failures else task.seq


def remove_ended_links(state: State) -> None:
    """Remove dependency links to ended tasks, and unblock the tasks that have nothing left to wait for.

    One log entry removes at most ``links.budget`` links.
    """
    links = state.links
    while links.budget > 0 and (id_ := links.first_ended()) is not None:
        links.budget -= _remove_ended_links_to(state, id_, links.budget)
        if links.budget <= 0:
            return
        # The ended task has no dependents left, so forget it. If a newer task has reused the id, it keeps its links.
        links.forget_end(id_)


def _remove_ended_links_to(state: State, id_: str, limit: int) -> int:
    """Remove links from dependents to the ended task ``id_``, until their cost reaches ``limit``. Return the cost.

    A link costs 1, or ``_CANCELLATION_COST`` if its dependent is cancelled.
    """
    ended_below = _ended_below(state, id_)
    candidates = islice(state.links.dependents[id_].values(), limit)
    dependents = [task for task in candidates if task.seq < ended_below]
    used = 0
    for task in dependents:
        _remove_link(state, id_, task)
        used += _CANCELLATION_COST if task.is_cancelled() else 1
        if used >= limit:
            break
    return used


def remove_ended_links_of(state: State, dependent: Task) -> None:
    """Remove one dependent's links to tasks that have ended, without waiting for ``remove_ended_links``."""
    for id_ in list(dependent.shared.after or ()):
        # Check ``after`` again, because removing one link can cancel the dependent, which drops all its other links.
        if dependent.shared.after and dependent.seq < _ended_below(state, id_):
            _remove_link(state, id_, dependent)


def _remove_link(state: State, id_: str, task: Task) -> None:
    """Remove a task's link to ``id_``, and unblock the task if that was its last link."""
    after = task.shared.after
    assert after is not None
    state.touched.append(task.seq)  # for the hash with which replicas detect divergence
    state.save(task)  # snapshots in progress need the task as it was
    if (failure := state.links.failure_for(id_, task)) is not None:
        dependencies.cancel_dependent(state, task, failure)
    _keep_place_in_sequence(state, id_, task)
    state.links.remove(id_, task)
    del after[id_]
    contents.count_bytes(state, task, -LINK_BYTES)
    if not after:
        task.shared.after = None
        state.overhead.size_bytes -= BLOCKED_BYTES
    if not after or (task.is_cancelled() and not task.has_ended()):
        unblock(state, task)


def _keep_place_in_sequence(state: State, ended_id: str, task: Task) -> None:
    """In a sequential queue, let a dependent task keep the position that it got when it was enqueued.

    Skip a task that has a delay. Also skip queues that form batches: a position is a timestamp, and the time for
    filling a batch (``batch_wait_ms``) starts at that timestamp. An old position would leave the batch no time to fill.
    """
    queue = task.queue
    if not queue.effective.is_sequential or queue.batch_size > 1 or task.at != BLOCKED_FROM_MS:
        return
    place = max(task.created, task.work.place, queue.place_floor)
    if (ended := state.tasks.get(ended_id)) is not None:
        # Keep the dependent behind its dependency. Otherwise, if both were requeued, the dependent would come first,
        # and wait forever for the dependency's result.
        place = max(place, ended.work.place)
        is_chained = needs_of(task.shared.optional) and needs_of(ended.shared.optional)
        if is_chained and not ended.work.place:
            # This is a chain: ``task`` depends on ``ended``, which itself needs the result of a third task. The third
            # task may be anywhere in this queue. To be sure that ``task`` comes later, put it at the end of the queue.
            place = max(place, state.now_ms)
    contents.set_place(state, task, place)


def unblock(state: State, task: Task) -> None:
    """Unblock a task, so that it becomes ready after its delay, if any. If the task is cancelled, end it instead."""
    at = unblocked_at_ms(task.at, state.now_ms)
    if task.shared.optional and not task.has_ended():
        if task.is_cancelled():
            end_cancelled(state, task)
            return
        fields = OptionalFields(*task.shared.optional)
        if fields.after_needs:
            contents.set_fields(state, task, after_needs="")
        if fields.due_by and not task.work.claims:
            at = min(at, max(fields.due_by, state.now_ms))
    # ``take_out`` copies the task for snapshots in progress, so no ``state.save`` is needed. It also adds the task to
    # ``state.touched``, for the hash with which replicas detect divergence.
    placement.take_out(state, task)
    task.at = at
    due_ms = task.at if task.at > state.now_ms else 0
    state.events.append(Event(RELEASED, task.queue.name, task.id, task.version, "", due_ms))
    placement.place(state, task)


def unblocked_at_ms(blocked_at_ms: int, now_ms: int) -> int:
    """Return the time at which a task becomes ready if it is unblocked now: ``now_ms`` plus the task's delay.

    ``blocked_at_ms`` is the placeholder arrival time of the blocked task, which is ``BLOCKED_FROM_MS`` plus that delay.
    """
    return now_ms + max(blocked_at_ms - BLOCKED_FROM_MS, 0)


def find_ended(state: State) -> None:
    """Find the ended tasks that still have dependents, after an import."""
    links = state.links
    links.sort()
    for id_, dependents in links.dependents.items():
        oldest = next(iter(dependents.values()))
        if oldest.seq < _ended_below(state, id_):
            links.end(id_)
