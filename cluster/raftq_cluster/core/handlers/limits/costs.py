"""Charge the costs of tasks to the budgets of their shared limit; see ``tables/claim_order/budgets``.

Each claim charges the task's ``cost``, which is an estimate. The change or delete that ends the attempt can give the
real cost, and the difference is then charged or refunded. If it gives none, or the lease expires, the estimate stands.
"""

from collections.abc import Sequence

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.limits import group_rates
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order import budgets
from raftq_cluster.core.tables.task import Task


def charge_start(state: State, tasks: Sequence[Task]) -> None:
    """Charge a task that was just claimed, or the tasks of a batch, which have one group."""
    _charge(state, tasks, None)


def correct(state: State, operation: op.Modify) -> None:
    """Apply the real costs in a modification. Call this before the tasks change."""
    ending = [it for it in operation.changes if _ends_attempt(it)]
    for part in (*ending, *operation.deletes):
        task = state.tasks[part.id]
        if (cost := part.options_or_default.cost) and task.last_claimant() == operation.caller:
            _charge(state, [task], cost)


def _ends_attempt(change: op.Change) -> bool:
    return change.arrival in (op.AT, op.DELAY) or change.options_or_default.completes


def _charge(state: State, tasks: Sequence[Task], real: str | None) -> None:
    limit, group = tasks[0].queue.limit, tasks[0].shared.group
    if limit is None or not limit.row.budgets:
        return
    names, buckets = limit.row.budgets.split(), state.rate_limits
    share_us = 0
    for name in names:
        row = state.settings.get(name)
        unit = row.unit or ""
        amount = sum(
            [budgets.cost_in(OptionalFields(*it.shared.optional).cost, unit, 1) for it in tasks]
        )
        if real is not None:
            amount = budgets.cost_in(real, unit, amount) - amount
        share_us = max(share_us, budgets.duration_us(row.rate, amount) if row.rate else 0)
        plan = state.settings.plans.of_queue(name).get(group)
        for of, rate in ((None, row.rate), (group, (plan and plan.rate) or row.rate_per_group)):
            if rate:
                key = budgets.key_of(name, of)
                bucket = budgets.charged(rate, buckets.empty_at_us(key), amount, state.now_ms)
                buckets.store_bucket(key, *bucket)
    if (
        share_us
    ):  # the group's place in the run queue moves back by the time that the budget needs for this
        groups = tasks[0].queue.use_groups()
        state.save_queue(tasks[0].queue)
        groups.charge(tasks[0], share_us // 1_000, state.now_ms)
        groups.add_held(group, 0, 0)
    for of in (None, group):
        if (until_us := budgets.latest_us(buckets, names, of)) > state.now_ms * 1_000:
            buckets.store_bucket(budgets.debt_key(limit.name, of), until_us, until_us // 1_000 + 1)
    group_rates.reevaluate(state, budgets.key_of(limit.name, group))
