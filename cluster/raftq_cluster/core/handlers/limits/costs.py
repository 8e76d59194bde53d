"""Charge the costs of tasks to the budgets of their shared limit; see ``tables/claim_order/budgets``.

Each claim charges the task's ``cost``, which is an estimate. The change or delete that ends the attempt can give the
real cost, and the difference is then charged or refunded. If it gives none, or the worker dies, the estimate stands.
A snooze of the limit says that the call was refused, so without a cost it refunds the estimate.
"""

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import cost_of
from raftq_cluster.core.handlers.limits import causes, debts, group_rates
from raftq_cluster.core.permissions import CLAIM, allows
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.claim_order.budgets import amounts_of, charged, duration_us, key_of
from raftq_cluster.core.tables.indexes.rate_tokens import group_key
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.shared_limit import Limit
from raftq_cluster.core.tables.task import Task


def correct(state: State, operation: op.Modify) -> None:
    """Apply the real costs in a modification. Call this before the tasks change."""
    for change in operation.changes:
        task, options = state.tasks[change.id], change.options_or_default
        is_moved = change.queue not in (None, task.queue.name)
        is_ended = is_moved or options.after or change.arrival in (op.AT, op.DELAY)
        if is_ended and (options.cost or (options.snoozes_limit and _may_hold(operation, task))):
            _end_attempt(state, operation, task, options.cost)
    for delete in operation.deletes:
        if delete.options and delete.options.cost:
            _end_attempt(state, operation, state.tasks[delete.id], delete.options.cost)


def _may_hold(operation: op.Modify, task: Task) -> bool:
    """Return whether the sender has the permission ``claim``. A cost is refused without it, but a snooze is not."""
    grants = op.header_of(operation).grants
    return grants is None or allows(grants, CLAIM, task.queue.name)


def _end_attempt(state: State, operation: op.Modify, task: Task, cost: str) -> None:
    """Replace a task's estimate by ``cost``, or refund it if that is empty.

    Only the client whose claim was charged may do so. That claim was in this queue, and did not resume a workflow.
    """
    limit = task.queue.limit
    was_charged = task.work.claimed_at and not task.shared.started
    if limit is not None and was_charged and operation.is_from(task.last_claimant()):
        free = {} if cost else {budget.unit or "": 0 for budget in limit.budgets}
        charge(state, limit, task, amounts_of(cost) or free)


def charge(
    state: State, limit: Limit[Queue], task: Task, real: dict[str, int] | None = None
) -> None:
    """Charge the estimate of a task that was just claimed, or else replace that estimate by the ``real`` amounts."""
    group = task.shared.group
    estimate = amounts_of(cost_of(task.shared.optional))
    share_us = 0
    for budget in limit.budgets:
        unit = budget.unit or ""
        paid, due = 0, estimate.get(unit, 1)
        if real is not None:
            paid, due = due, real.get(unit, due)
        if rate := budget.rate:
            charge_us = duration_us(rate, due) - (paid and duration_us(rate, paid))
            _pay(state, limit, task, budget.pattern, None, rate, charge_us)
            share_us = max(share_us, charge_us)
        plan = state.settings.plans.of_queue(budget.pattern).get(group)
        if rate := (plan and plan.rate) or budget.rate_per_group:
            charge_us = duration_us(rate, due) - (paid and duration_us(rate, paid))
            _pay(state, limit, task, budget.pattern, group, rate, charge_us)
    if share_us:  # the group moves back among its rivals by the time that the scarcest budget needs for the task
        state.save_queue(task.queue)
        task.queue.use_groups().charge_cost(task, share_us // 1_000, state.now_ms)


def _pay(
    state: State,
    limit: Limit[Queue],
    task: Task,
    budget: str,
    group: str | None,
    rate: str,
    charge_us: int,
) -> None:
    """Charge or refund one bucket of a budget, and update the debts of its limits."""
    key, now_ms = key_of(budget, group), state.now_ms
    before_us = state.rate_limits.empty_at_us(key)
    after_us, full_ms = charged(rate, before_us, charge_us, now_ms)
    state.rate_limits.store_budget(key, after_us, full_ms)
    if charge_us > 0 and after_us > now_ms * 1_000:
        debts.add(state, limit.name, group, after_us)
        if group is None:
            causes.note_debt(state, budget, task, before_us, after_us)
        else:
            group_rates.reevaluate(state, group_key(limit.name, group))
    elif charge_us < 0 and before_us > now_ms * 1_000:
        debts.shorten(state, budget, group)
