"""Change the settings of queues and the limits of single groups, and apply them to the matching queues.

Each queue caches its effective settings. If a changed pattern matches very many queues, each log entry updates only
``MAX_UPDATED`` of these caches, in the order of the queues' names. Until all are updated, ``State.pending_patterns``
maps the pattern to the name at which the next entry continues. An operation that names a queue or one of its tasks
updates that queue first, so clients never see the old settings.

After an import, the same walk through the queues reports their tasks to waiting claims; see ``notify_all``.
"""

from itertools import islice
from typing import Any, Final

from msgspec.structs import astuple

from raftq_cluster.core import operations as op
from raftq_cluster.core.events import CONFIGURED, PAUSED, RESUMED, Event
from raftq_cluster.core.handlers.guards import ceilings
from raftq_cluster.core.handlers.guards.authorization import forbidden
from raftq_cluster.core.handlers.limits import debts, group_rates, pauses, shared_limits
from raftq_cluster.core.outcomes import Done, Outcome, Plan, QueueStats, Refused, store_full
from raftq_cluster.core.permissions import ADMIN, covers
from raftq_cluster.core.rules import MORE_SETTINGS, OWNER_REMOVES_MEMBER
from raftq_cluster.core.state import State
from raftq_cluster.core.structs import Frozen
from raftq_cluster.core.tables.claim_order.plans import MAX_PREFIX_PLANS
from raftq_cluster.core.tables.indexes.rate_tokens import group_key
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import (
    LEASES,
    MAX_SQS_QUEUES,
    SettingsRow,
    contradiction_in,
    is_sqs_queue,
    max_patterns,
)
from raftq_cluster.core.transitions import queue_controls

# One log entry updates the cached settings of at most this many queues, which takes a few milliseconds.
MAX_UPDATED: Final = 500
_SETTINGS_IN_STATS: Final = [name for name in SettingsRow._fields if name in QueueStats._fields]
_FROM_THE_START: Final = ""  # sorts before the name of every queue
# A special key in ``State.pending_patterns``: it makes ``update_pending`` wake the waiting claims of every queue, for
# example after an import. It is empty, so that as a name prefix it matches all queues.
_NOTIFY_ALL: Final = ""
_DONE: Final = Done()
_TOO_MANY_SQS_QUEUES: Final = store_full(
    "max_sqs_queues", MAX_SQS_QUEUES, ": delete unused SQS queues"
)
_TOO_MANY_PLANS: Final = store_full("max_plans", MAX_PREFIX_PLANS)


def configure(state: State, operation: op.Configure) -> Outcome:
    """Replace the settings of a pattern. The service has checked that they do not contradict each other."""
    row = SettingsRow.of(operation)
    pattern = row.pattern
    before = state.settings.get(row.pattern)
    if before == SettingsRow(pattern) != row:  # the pattern had no settings, and now gets some
        refused = ceilings.settings_refusal(state, op.header_of(operation), pattern)
        refused = refused or _sqs_refusal(state, pattern)
        if refused is not None:
            return refused
    if (refused := shared_limits.refusal(state, row, before)) is not None:
        return refused
    if not state.settings.put(row, state.rules):
        return store_full("max_settings", max_patterns(state.rules))
    for name in (pattern, *state.settings.limits_of(pattern)):
        if name in state.limits:
            state.limits[name].read_settings(state.now_ms)
    is_pause_unchanged = bool(row.paused) == bool(before.paused)
    kind = CONFIGURED if is_pause_unchanged else PAUSED if row.paused else RESUMED
    claimant, token = operation.claimant, op.header_of(operation).token_name
    state.events.append(
        Event(kind, pattern, "", 0, claimant, token=token)
    )  # an event without a task
    apply_to_queues(state, pattern)
    # ``apply_to_queues`` does not update the groups' rate limits, which are stored outside the queues. So do it here.
    if (row.rate_per_group, row.burst) != (before.rate_per_group, before.burst):
        group_rates.mark_rate_changed(state, pattern)
    debts.apply_settings(state, row, before)
    return _DONE


def _sqs_refusal(state: State, pattern: str) -> Refused | None:
    """Refuse a new pattern if it is one SQS queue too many."""
    has_share = state.rules >= MORE_SETTINGS.log_format and is_sqs_queue(pattern)
    is_full = has_share and state.settings.sqs_queue_count >= MAX_SQS_QUEUES
    return _TOO_MANY_SQS_QUEUES if is_full else None


def change(state: State, operation: op.ChangeSettings) -> Outcome:
    """Change some settings of a pattern. Refuse the change if the new values contradict the other settings.

    If the change unpauses queues, it also ends their snoozes (temporary pauses that a job has asked for).
    """
    if not _is_permitted(state, operation):
        return forbidden(ADMIN, operation.pattern)
    fields = operation.fields
    updates = {name: getattr(operation.settings, name) for name in fields}
    row = state.settings.get(operation.pattern)._replace(**updates)
    contradiction = None if LEASES.isdisjoint(fields) else contradiction_in(row)
    if contradiction is not None:
        _, detail = contradiction
        return Refused("invalid", detail)
    outcome = configure(state, row.operation(operation.claimant)._replace(header=operation.header))
    if isinstance(outcome, Done) and "paused" in fields and not row.paused:
        pauses.end_queue_snoozes(state, row.pattern)
    return outcome


def _is_permitted(state: State, operation: op.ChangeSettings) -> bool:
    """Return whether the caller may make a change that the service could not decide.

    Only the removal of ``uses`` comes with grants. It needs ``admin`` on the limit that the queue uses.
    """
    grants = op.header_of(operation).grants
    if grants is None or state.rules < OWNER_REMOVES_MEMBER.log_format:
        return True
    limit = state.settings.get(operation.pattern).uses
    return limit is not None and covers(grants, ADMIN, limit)


def configure_group(state: State, operation: op.ConfigureGroup) -> Outcome:
    """Change a group's custom limits (its plan). Running tasks and used rate tokens count toward the new limits."""
    group = operation.group
    if (operation.max_running or operation.rate) and pauses.is_app(state, operation.queue):
        return Refused(
            "invalid", f"{operation.queue} is an app, and a plan is for one of its functions"
        )
    if operation.max_running and state.settings.get(operation.queue).unit:
        return Refused("invalid", f"{operation.queue} is a budget, so a plan there has only a rate")
    # This loop cannot fail after it has changed some of the queues. It fails only if a new plan would exceed the limit
    # on plans. An operation that selects several queues adds no plan, because it selects only queues in which ``group``
    # already has one.
    for name in pauses.selected(operation, state.settings.plans.queues_of(group)):
        old = state.settings.plans.of_queue(name).get(group) or Plan(name, group)
        plan = Plan(
            name,
            group,
            operation.max_running if "max_running" in operation.fields else old.max_running,
            operation.rate if "rate" in operation.fields else old.rate,
        )
        if not state.settings.plans.has_room_for(plan):
            return _TOO_MANY_PLANS
        queue_controls.set_plan(state, plan)
        if plan.rate != old.rate:
            group_rates.reevaluate(state, group_key(name, group))
            if state.settings.get(name).unit:
                debts.cancel(state, name, group)
        if name in state.queues:
            state.notify_waiters(state.queues[name])
    # This event has no task.
    token = op.header_of(operation).token_name
    state.events.append(Event(CONFIGURED, operation.queue, "", 0, operation.claimant, token=token))
    return _DONE


def apply_to_queues(state: State, pattern: str) -> None:
    """Apply a pattern's changed settings: at once for a single queue, and through ``update_pending`` for a prefix."""
    if pattern.endswith("*"):
        state.pending_patterns[pattern] = _FROM_THE_START
    elif pattern in state.queues:
        queue_controls.update_settings(state, state.queues[pattern])


def notify_all(state: State) -> None:
    """Schedule a wake-up of the claim requests that wait for tasks, in all queues. ``update_pending`` performs it."""
    state.pending_patterns[_NOTIFY_ALL] = _FROM_THE_START


def update_pending(state: State) -> None:
    """Update the next ``MAX_UPDATED`` queues that may have old settings.

    If ``notify_all`` has scheduled a wake-up, also wake the claim requests that wait for tasks in these queues.
    """
    remaining = MAX_UPDATED
    while state.pending_patterns and remaining:
        pattern, next_name = next(iter(state.pending_patterns.items()))
        prefix = pattern.removesuffix("*")
        names = list(islice(state.queues.beginning_with(prefix, next_name), remaining + 1))
        for name in names[:remaining]:
            queue_controls.update_settings(state, state.queues[name])
            if pattern == _NOTIFY_ALL:
                state.notify_waiters(state.queues[name])
        if len(names) > remaining:
            state.pending_patterns[pattern] = names[remaining]
            return
        del state.pending_patterns[pattern]
        remaining -= len(names)


def update_named(state: State, part: Any) -> None:
    """Refresh the cached settings of each queue that an operation names, directly or through a task id.

    ``part`` is the operation, or a value nested in it.
    """
    if isinstance(part, str):
        task = state.tasks.get(part)
        queue = state.queues.get(part)
        if task is not None:
            queue_controls.update_settings(state, task.queue)
        if queue is not None:
            queue_controls.update_settings(state, queue)
    elif isinstance(part, Frozen):
        update_named(state, astuple(part))
    elif isinstance(part, tuple | list):
        for inner in part:
            update_named(state, inner)


def current_stats(state: State, queue: Queue) -> QueueStats:
    """Return a queue's statistics. They show the current settings, even if the queue has cached older ones."""
    stats = queue.stats()
    if not state.pending_patterns:
        return stats
    # The settings in ``stats`` may be outdated. Replace them with those of a temporary, newly configured queue.
    settings = queue_controls.settings_of(state, queue.name)
    new = Queue(queue.name, queue.made_by_taskq, settings).stats()
    return stats._replace(**{name: getattr(new, name) for name in _SETTINGS_IN_STATS})
