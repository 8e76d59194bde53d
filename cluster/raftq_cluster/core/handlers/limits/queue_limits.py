"""Refuse modifications that would exceed the limits in a queue's settings.

``max_running`` limits how many tasks of a queue are held at once. ``rate`` limits how often tasks are handed out. Each
handout uses one rate token, and the queue gets new tokens at even intervals. Both limits also exist per group.

The claim operation checks these limits itself. But a client could bypass them with a ``Modify`` operation that gives a
task a new lease, or a lease in another queue. Such a task is called *newly held*, and this module applies the same
limits to it. A started workflow that stays in its queue is exempt, because the limits were checked when it started
(``placement.note_workflow_start``).

``max_tasks`` limits inserts only. So a full queue never keeps a task from being finished, retried or moved.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.limits import group_rates
from raftq_cluster.core.outcomes import CHANGE, CLAIMED, FailedPart, Refused, TaskRow, store_full
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.task import Task
from raftq_cluster.core.transitions import queue_controls


class _Budget:
    """How many more tasks a queue or a group may hold, and how many rate tokens it has left."""

    def __init__(self, free_slots: int, tokens: int) -> None:
        self._free_slots = free_slots
        self._tokens = tokens

    def charge(self, needs_token: bool) -> bool:
        """Count one more task with a lease, and return whether the task fits the limits.

        Once a task does not fit, all later calls return False too.
        """
        self._free_slots -= 1
        if needs_token:
            self._tokens -= 1
        return self._free_slots >= 0 and self._tokens >= 0


def failures(state: State, changes: Sequence[op.Change], claimant: str) -> list[FailedPart]:
    """Return a failure for each change that would exceed a concurrency or rate limit. All changed tasks must exist.

    Tasks that the same modification releases or deletes still count toward the limits. The failures have the reason
    ``CLAIMED``, because the API has no reason that means "limit reached".
    """
    # By the name of a queue or a limit, and a group. The group None stands for all groups together.
    budgets: dict[tuple[str, str | None], _Budget] = {}
    shared_budgets: dict[tuple[str, str | None], _Budget] = {}
    failed = []
    for position, task, name, needs_token in _newly_held(state, changes, claimant):
        group = task.shared.group
        if (name, group) not in budgets:
            queue = _existing_or_new_queue(state, name)
            budgets.setdefault(
                (name, None), _Budget(queue.free_slots(), queue.tokens(state.now_ms))
            )
            group_tokens = group_rates.available_tokens(state, queue, group)
            budgets[name, group] = _Budget(queue.group_free_slots(group), group_tokens)
        fits = [budgets[name, scope].charge(needs_token) for scope in (None, group)]
        # Only a claim can wait for its turn at a shared limit. So a change can only resume an expired lease there.
        if needs_token:
            fits.append(not queue_controls.settings_of(state, name).uses)
        elif (limit := task.queue.limit) is not None:
            for scope, slots in (
                (None, limit.free_slots()),
                (group, limit.group_free_slots(group)),
            ):
                budget = shared_budgets.setdefault((limit.name, scope), _Budget(slots, 0))
                fits.append(budget.charge(needs_token))
        if not all(fits):
            failed.append(FailedPart(CHANGE, position, task.id, CLAIMED, task.version))
    return failed


def max_tasks_refusal(state: State, operation: op.Modify) -> Refused | None:
    """Return a refusal if the inserts would exceed a queue's ``max_tasks``.

    Tasks that the same operation deletes or moves out of the queue make room for the inserts.
    """
    if not operation.inserts or not state.settings.has_max_tasks:
        return None
    added = Counter([insert.queue for insert in operation.inserts])
    added.subtract([state.tasks[delete.id].queue.name for delete in operation.deletes])
    for change in operation.changes:
        name = state.tasks[change.id].queue.name
        if change.queue is not None and change.queue != name:
            added[name] -= 1
    for name, count in added.items():
        queue = _existing_or_new_queue(state, name)
        if count > 0 and not queue.allows_more_tasks(count):
            return store_full("max_tasks", queue.effective.max_tasks or 0, f" for the queue {name}")
    return None


def rate_tokens_needed(
    state: State, changes: Sequence[op.Change], claimant: str
) -> list[tuple[int, str]]:
    """Return ``(position, queue)`` for each change that needs a rate token. Call this before applying changes."""
    newly_held = _newly_held(state, changes, claimant)
    return [(position, name) for position, _, name, needs_token in newly_held if needs_token]


def consume_rate_tokens(
    state: State, needed: Iterable[tuple[int, str]], changed: Sequence[TaskRow]
) -> None:
    """Consume the rate tokens that ``rate_tokens_needed`` has listed.

    Call this after applying the changes, because a destination queue may not exist until then.
    """
    for position, name in needed:
        row = changed[position]
        # If the task was cancelled, it has gone to its done queue instead of the requested queue. It then uses no
        # token, and the requested queue may not even exist.
        if row.queue != name:
            continue
        queue = state.queues[name]
        queue.consume_token(state.now_ms)
        group_rates.consume(state, queue, row.group)
        # If the queue has no rate token left, arrange to wake the waiting claims when the next token is available.
        state.rate_limits.update_waiting(queue, state.now_ms)


def _existing_or_new_queue(state: State, name: str) -> Queue:
    """Return the named queue. If it does not exist, return a temporary queue with the settings that it would get."""
    queue = state.queues.get(name)
    if queue is None:
        queue = Queue(name, made_by_taskq=False, effective=queue_controls.settings_of(state, name))
        queue.set_plans(state.settings.plans.of_queue(name))
        queue.empty_at_us = state.rate_limits.empty_at_us(name)
    return queue


def _newly_held(
    state: State, changes: Sequence[op.Change], claimant: str
) -> Iterator[tuple[int, Task, str, bool]]:
    """Yield the changes that give a task a new lease, or a lease in another queue.

    Each item is ``(position of the change, task, queue name, whether a rate token is needed)``. A started workflow that
    stays in its queue is left out, because the limits already count it.
    """
    for position, change in enumerate(changes):
        task = state.tasks[change.id]
        name = task.queue.name if change.queue is None else change.queue
        is_same_queue = name == task.queue.name
        is_counted_already = (task.is_held() or task.shared.started) and is_same_queue
        if is_counted_already or not _gives_lease(state, change.arrival, change.ms):
            continue
        # A client that resumes its own expired lease needs no rate token, because it was given the task before.
        resumes_lease = is_same_queue and task.last_claimant() == claimant
        yield position, task, name, not resumes_lease


def _gives_lease(state: State, arrival: int, ms: int) -> bool:
    """Return whether a change with this arrival mode gives a lease; see ``operations.Arrival``."""
    return arrival == op.LEASE or (arrival == dialect.HOLD_UNTIL and ms > state.now_ms)
