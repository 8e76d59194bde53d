"""Keep the times until which a shared limit, or a group there, waits for its budgets; see ``claim_order/budgets``.

A limit waits only for the debt that its *own* charges have left, not for what other limits have added since. Otherwise
a busy limit would take the allowance whenever it is free, and a limit that also waits for something else would never
get any. The price is that each limit of a budget can overdraw it by one task.

A limit's debt is stored like a bucket, under the limit's name. It never outlasts the debts of its budgets.
"""

from typing import Final

from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.budgets import SUFFIX, key_of, latest_us
from raftq_cluster.core.tables.indexes.rate_tokens import group_key
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.core.transitions import queue_controls

# A dropped bucket is full, so each is kept for as long as the slowest one needs to fill.
_REFILL_MS: Final = 1_800_000


def add(state: State, limit: str, group: str | None, until_us: int) -> None:
    """Make a limit or its group wait at least until a time. The caller must then reevaluate the group."""
    if until_us > state.rate_limits.empty_at_us(key_of(limit, group)):
        _store(state, limit, group, until_us)


def shorten(state: State, budget: str, group: str | None) -> None:
    """Update the debts of a budget's limits, after its own debt has shrunk."""
    buckets = state.rate_limits
    for limit in state.settings.limits_of(budget):
        until_us = latest_us(buckets, state.settings.get(limit).budget_names, group)
        if max(until_us, state.now_ms * 1_000) < buckets.empty_at_us(key_of(limit, group)):
            _release(state, limit, group, until_us)


def cancel(state: State, name: str, group: str | None) -> None:
    """Cancel the debt of a budget or a limit. It is stored as a time, so a higher rate would not shorten it."""
    now_us = state.now_ms * 1_000
    if state.rate_limits.empty_at_us(key_of(name, group)) > now_us:
        _release(state, name, group, now_us)
        shorten(state, name, group)


def apply_settings(state: State, row: SettingsRow, before: SettingsRow) -> None:
    """Cancel the debts under the changed rates of a budget, or under the changed budgets of a limit.

    Very many groups can have a debt. So this only marks them, and ``group_rates`` calls ``cancel_marked`` for each.
    """
    name = row.pattern
    has_other_budgets = row.budgets != before.budgets
    if has_other_budgets or (before.unit and row.rate != before.rate):
        cancel(state, name, None)
    if has_other_budgets or (before.unit and row.rate_per_group != before.rate_per_group):
        plans = state.settings.plans.of_queue(name).values() if before.unit else ()
        unchanged = {key_of(name, plan.group) for plan in plans if plan.rate}
        start, now_us = group_key(name, ""), state.now_ms * 1_000
        for key, until_us, _ in state.rate_limits.items():
            is_debt = until_us > now_us and key.startswith(start) and key.endswith(SUFFIX)
            if is_debt and key not in unchanged:
                state.rate_limits.rate_changed[key] = None


def cancel_marked(state: State, key: str) -> None:
    """Cancel a group's debt that ``apply_settings`` has marked."""
    del state.rate_limits.rate_changed[key]
    name, _, group = key.removesuffix(SUFFIX).partition(" ")
    cancel(state, name, group)


def _release(state: State, name: str, group: str | None, until_us: int) -> None:
    _store(state, name, group, until_us)
    if group is not None:
        state.rate_limits.rate_changed[group_key(name, group)] = None


def _store(state: State, name: str, group: str | None, until_us: int) -> None:
    state.rate_limits.store_budget(key_of(name, group), until_us, until_us // 1_000 + _REFILL_MS)
    queue_controls.touch_limit(state, name, group)
