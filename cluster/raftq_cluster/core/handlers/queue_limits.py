"""Refuse modifications that would exceed a queue's limits: on claimed tasks, on the rate of claims, or ``tasks_max``.

A claim checks the first two limits itself. This module covers the changes that make a task held without a claim: a
change that sets a lease, and a move of a claimed task to another queue. A client that held the task before in the same
queue needs no new rate token, because the task was already handed out once.

``tasks_max`` limits inserts only. So a full queue never keeps a task from being finished, retried or moved.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers import group_rates
from raftq_cluster.core.outcomes import CHANGE, CLAIMED, FailedPart, Refused, store_full
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue, Task


class _Budget:
    """How many more tasks a queue or a group may hold, and how many rate tokens it has left."""

    def __init__(self, room: int, tokens: int) -> None:
        self._room = room
        self._tokens = tokens

    def charge(self, needs_token: bool) -> bool:
        """Count one more held task, and return whether it is within the budget."""
        self._room -= 1
        if needs_token:
            self._tokens -= 1
        return self._room >= 0 and self._tokens >= 0


def failures(state: State, changes: Sequence[op.Change], claimant: str) -> list[FailedPart]:
    """Return the first change that exceeds a queue's or group's limit, and the later ones that make a task held there.

    Their reason is ``CLAIMED``, as if another client held the task. All changed tasks must exist.
    """
    queue_budgets: dict[str, _Budget] = {}
    group_budgets: dict[tuple[str, str], _Budget] = {}
    failed = []
    for position, task, name, needs_token in _newly_held(state, changes, claimant):
        group = task.traits.group
        if (name, group) not in group_budgets:
            queue = _existing_or_new_queue(state, name)
            queue_budgets.setdefault(name, _Budget(queue.room(), queue.tokens(state.now_ms)))
            group_tokens = group_rates.available_tokens(state, queue, group)
            group_budgets[name, group] = _Budget(queue.group_room(group), group_tokens)
        fits_queue = queue_budgets[name].charge(needs_token)
        fits_group = group_budgets[name, group].charge(needs_token)
        if not (fits_queue and fits_group):
            failed.append(FailedPart(CHANGE, position, task.id, CLAIMED, task.version))
    return failed


def tasks_max_refusal(state: State, operation: op.Modify) -> Refused | None:
    """Return a refusal if the inserts exceed ``tasks_max``. The modification's own deletes and moves make room."""
    _, _, _, _, inserts, changes, deletes, _ = operation
    if not inserts or not state.settings.has_tasks_max:
        return None
    added = Counter([insert[0] for insert in inserts])
    added.subtract(state.tasks[item[0]].queue.name for item in deletes)
    for id_, _, target, *_ in changes:
        name = state.tasks[id_].queue.name
        if target is not None and target != name:
            added[name] -= 1
    for name, count in added.items():
        queue = _existing_or_new_queue(state, name)
        if count > 0 and not queue.has_room_for(count):
            return store_full("tasks_max", queue.effective.tasks_max or 0, f" for the queue {name}")
    return None


def token_uses(state: State, changes: Sequence[op.Change], claimant: str) -> list[tuple[str, str]]:
    """Return the queue and group of each task for which these changes need a rate token."""
    newly_held = _newly_held(state, changes, claimant)
    return [(name, task.traits.group) for _, task, name, needs_token in newly_held if needs_token]


def spend(state: State, uses: Iterable[tuple[str, str]]) -> None:
    """Use one rate token of each of these queues and groups."""
    for name, group in uses:
        queue = state.queues[name]
        queue.spend_token(state.now_ms)
        group_rates.spend(state, queue, group)
        state.rate_limits.watch(queue, state.now_ms)


def _existing_or_new_queue(state: State, name: str) -> Queue:
    """Return a queue, or a temporary one with the settings that it would have. The state is not changed."""
    queue = state.queues.get(name)
    if queue is None:
        queue = Queue(name, made_by_taskq=False, effective=state.settings.resolve(name))
        queue.spent_us = state.rate_limits.spent_us(name)
    return queue


def _newly_held(
    state: State, changes: Sequence[op.Change], claimant: str
) -> Iterator[tuple[int, Task, str, bool]]:
    """Yield ``(position, task, queue name, needs a token)`` for each change that makes a task newly held in a queue."""
    for position, change in enumerate(changes):
        id_, _, target, arrival, ms, *_ = change
        task = state.tasks[id_]
        name = task.queue.name if target is None else target
        is_held, is_same_queue = task.is_held(), name == task.queue.name
        if not (is_held and is_same_queue) and _will_be_held(state, is_held, arrival, ms):
            # At version 0, the claimant only shows who inserted the task.
            was_held_before = is_same_queue and task.version and task.work.claimant == claimant
            yield position, task, name, not was_held_before


def _will_be_held(state: State, is_held: bool, arrival: int, ms: int) -> bool:
    if arrival == op.KEEP:
        return is_held
    return arrival == op.LEASE or (arrival == dialect.HOLD_UNTIL and ms > state.now_ms)
