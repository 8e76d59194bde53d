"""Keep each queue in step with what controls its claims: settings, a shared limit, plans and pauses."""

from raftq_cluster.core.outcomes import Pause, Plan
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.task_lists import PRIORITY
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.tables.shared_limit import Limit


def settings_of(state: State, name: str) -> SettingsRow:
    """Return a queue's effective settings.

    If a job or workflow function has been declared for the queue, the default claim order is by priority.
    """
    row = state.settings.resolve(name)
    if row.shared:
        # Tasks that are inserted under the name of a limit use that limit. A budget is no limit.
        own = state.settings.inherited(name, SettingsRow(paused=row.paused))
        return SettingsRow(
            uses=None if row.unit else name, paused=own.paused, max_tasks=own.max_tasks
        )
    return row._replace(order=row.order or PRIORITY) if name in state.docs.functions else row


def update_redeclared(state: State) -> None:
    """Update the settings of the queues whose function declarations have changed.

    Call this after changing docs, because function declarations are stored as docs. A declaration changes the
    default claim order of the function's queue.
    """
    while state.docs.redeclared:
        if (queue := state.queues.get(state.docs.redeclared.pop())) is not None:
            update_settings(state, queue)


def update_settings(state: State, queue: Queue) -> None:
    """Apply the current settings to a queue, if they have changed."""
    if (effective := settings_of(state, queue.name)) == queue.effective:
        return
    state.save_queue(queue)
    # Wake waiting claims if the new settings make more tasks claimable. A queue with limits may already have
    # claimable tasks for which no claim was woken. So treat all its claimable tasks as new.
    before = 0 if queue.is_limited else queue.claimable_count(state.now_ms)
    is_moved = effective.uses != queue.effective.uses
    queue.apply_settings(effective)
    if is_moved:
        set_limit(state, queue, effective.uses)
    if (count := queue.claimable_count(state.now_ms)) > before:
        state.claims_to_wake[queue.name] = count
    state.rate_limits.update_waiting(queue, state.now_ms)


def set_limit(state: State, queue: Queue, name: str | None) -> None:
    """Make a queue a member of the shared limit ``name``, or of none."""
    if (old := queue.limit) is not None:
        queue.limit = None
        old.remove(queue)
        if not old.members:
            del state.limits[old.name]
    if name:
        if name not in state.limits:
            state.limits[name] = Limit(
                name, state.settings, state.rate_limits, state.pauses, state.touched_limits
            )
        queue.limit = state.limits[name]
        queue.limit.add(queue, state.save_queue)


def touch_limit(state: State, name: str, group: str | None) -> None:
    """If ``name`` is a shared limit, note that its pause, plan or throttling of a group has changed."""
    if name in state.limits:
        state.limits[name].touch(group or "")


def set_plan(state: State, plan: Plan) -> None:
    """Replace or remove a group's own limits (its plan).

    The caller must then recheck whether the group is throttled, and wake waiting claims.
    """
    state.settings.put_plan(plan)
    touch_limit(state, plan.queue, plan.group)
    if (queue := state.queues.get(plan.queue)) is not None:
        state.save_queue(queue)
        queue.set_plans(state.settings.plans.of_queue(plan.queue), plan.group)


def add_pause(state: State, pause: Pause) -> None:
    """Pause or snooze a group or a queue."""
    state.pauses.put(pause)
    _apply_pauses(state, pause.queue, pause.group)


def remove_pause(state: State, pause: Pause) -> None:
    """End an operator's pause or a worker's pause (a snooze), and wake waiting claims."""
    state.pauses.remove(pause)
    _apply_pauses(state, pause.queue, pause.group)
    if pause.queue in state.limits and not pause.is_snooze:
        state.limits[pause.queue].note_resume(state.now_ms)
    if (queue := state.queues.get(pause.queue)) is not None:
        if not pause.is_snooze:
            queue.resumed_at = state.clock.now_ms
        state.notify_waiters(queue)


def _apply_pauses(state: State, name: str, group: str | None) -> None:
    touch_limit(state, name, group)
    queue = state.queues.get(name)
    is_paused = state.pauses.blocking(name, group) is not None
    if queue is None:
        return
    state.save_queue(queue)
    if group is None:
        if queue.is_snoozed:
            queue.held_back_at = state.clock.now_ms
        queue.is_snoozed = is_paused
    else:
        queue.use_groups().set_paused(group, is_paused)
