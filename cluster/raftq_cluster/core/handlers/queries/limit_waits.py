"""Find the pause or setting of a shared limit that lets no task start now. Only queries use this."""

from raftq_cluster.core.outcomes import LimitWait, Pause
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.indexes.rate_tokens import group_key
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.shared_limit import Limit


def wait_of(state: State, queue: Queue, now_ms: int) -> LimitWait | None:
    """Return why the shared limit of a queue holds back all its groups."""
    if (limit := queue.limit) is None:
        return None
    if limit.row.paused:
        return LimitWait(limit.name, "paused", pause=Pause(limit.name, None, False, 0, ""))
    if pause := state.pauses.blocking(limit.name, None):
        return LimitWait(limit.name, "paused", pause=pause)
    if limit.free_slots() <= 0:
        return LimitWait(limit.name, "max_running", str(limit.row.max_running))
    if limit.rate and limit.rate.next_ms(limit.empty_at_us()) > max(now_ms, state.now_ms):
        return LimitWait(limit.name, "rate", str(limit.row.rate))
    return _budget_wait(state, limit, None, max(now_ms, state.now_ms))


def _budget_wait(
    state: State, limit: Limit[Queue], group: str | None, now_ms: int
) -> LimitWait | None:
    """Return the budget with the longest debt, if the limit waits for one."""
    names = limit.row.budgets or ""
    if budgets.repaid_ms(state.rate_limits, limit.name, names, group) <= now_ms:
        return None
    name = max(names.split(), key=lambda it: budgets.latest_us(state.rate_limits, [it], group))
    row, plan = state.settings.get(name), state.settings.plans.of_queue(name).get(group or "")
    if group is None:
        return LimitWait(name, "rate", str(row.rate))
    return LimitWait(name, "rate_per_group", str((plan and plan.rate) or row.rate_per_group), group)


def group_wait_of(state: State, queue: Queue, group: str) -> LimitWait | None:
    """Return why the shared limit of a queue holds back one group in particular."""
    if (limit := queue.limit) is None:
        return None
    if pause := state.pauses.blocking(limit.name, group):
        return LimitWait(limit.name, "paused", pause=pause)
    plan = state.settings.plans.of_queue(limit.name).get(group)
    if limit.group_free_slots(group) <= 0:
        slots = (plan and plan.max_running) or limit.row.max_running_per_group
        return LimitWait(limit.name, "max_running_per_group", str(slots), group)
    if wait := _budget_wait(state, limit, group, state.now_ms):
        return wait
    if group_key(limit.name, group) in state.rate_limits.throttled:
        rate = (plan and plan.rate) or limit.row.rate_per_group
        return LimitWait(limit.name, "rate_per_group", str(rate), group)
    return None
