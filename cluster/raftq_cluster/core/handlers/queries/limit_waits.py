"""Find the pause, setting or budget of a shared limit that lets no task start now. Only queries use this."""

from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import Balance, LimitWait, Pause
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
        cause = state.rate_limits.causes.get(limit.name)
        return LimitWait(limit.name, "paused", pause=pause, cause=cause)
    if limit.free_slots() <= 0:
        return LimitWait(limit.name, "max_running", str(limit.row.max_running))
    now_ms = max(now_ms, state.now_ms)
    debt = _budget_wait(state, limit, None, now_ms)
    if limit.rate and limit.rate.next_ms(limit.empty_at_us()) > (debt.until if debt else now_ms):
        return LimitWait(limit.name, "rate", str(limit.row.rate))
    return debt


def group_wait_of(state: State, queue: Queue, group: str, now_ms: int) -> LimitWait | None:
    """Return why the shared limit of a queue holds back one group in particular."""
    if (limit := queue.limit) is None:
        return None
    if pause := state.pauses.blocking(limit.name, group):
        return LimitWait(limit.name, "paused", pause=pause)
    plan = state.settings.plans.of_queue(limit.name).get(group)
    if limit.group_free_slots(group) <= 0:
        slots = (plan and plan.max_running) or limit.row.max_running_per_group
        return LimitWait(limit.name, "max_running_per_group", str(slots), group)
    if wait := _budget_wait(state, limit, group, max(now_ms, state.now_ms)):
        return wait
    rate = (plan and plan.rate) or limit.row.rate_per_group
    if rate and group_key(limit.name, group) in state.rate_limits.throttled:
        return LimitWait(limit.name, "rate_per_group", rate, group)
    return None


def limit_rows(state: State, _query: queries.SharedLimits, now_ms: int) -> list[queries.LimitRow]:
    """Answer the query ``SharedLimits``."""
    now_ms = max(now_ms, state.now_ms)
    return [
        queries.LimitRow(
            row,
            len(state.settings.plans.of_queue(row.pattern)),
            _balance(state, row.pattern, None, now_ms),
        )
        for row in state.settings.rows()
        if row.shared and not state.prefixes.is_away(row.pattern)
    ]


def _budget_wait(
    state: State, limit: Limit[Queue], group: str | None, now_ms: int
) -> LimitWait | None:
    """Return the budget with the longest debt, if the limit or its group waits for one."""
    buckets, names = state.rate_limits, limit.row.budget_names
    until = budgets.repaid_ms(buckets, limit.name, limit.row.budgets, group)
    if until <= now_ms:
        return None
    name = max(names, key=lambda budget: buckets.empty_at_us(budgets.key_of(budget, group)))
    balance = _balance(state, name, group, now_ms)
    if group is not None:
        return balance and LimitWait(
            name, "rate_per_group", group=group, balance=balance, until=until
        )
    cause = buckets.causes.get(name)
    return balance and LimitWait(name, "rate", cause=cause, balance=balance, until=until)


def _balance(state: State, name: str, group: str | None, now_ms: int) -> Balance | None:
    """Return what a budget has left for a group, or for all together. None if it has no such rate."""
    row = state.settings.get(name)
    rate = row.rate
    if group is not None:
        plan = state.settings.plans.of_queue(name).get(group)
        rate = (plan and plan.rate) or row.rate_per_group
    if not (row.unit and rate):
        return None
    empty_at_us = state.rate_limits.empty_at_us(budgets.key_of(name, group))
    available = budgets.available(rate, empty_at_us, now_ms)
    return Balance(rate, row.unit, available, -(-empty_at_us // 1_000) if available < 0 else 0)
