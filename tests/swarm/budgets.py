"""Generate budgets and costs, and compare what each claim and modification charges with a reference model."""

from fractions import Fraction
from math import ceil
from typing import Any, Final

from raftq.wire.durations import DAY_MS
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import cost_of, with_fields
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Claimed, Modified, Outcome, TaskRow
from raftq_cluster.core.tables.claim_order.budgets import SUFFIX, key_of
from raftq_cluster.core.tables.settings import SettingsRow
from tests.swarm.binding import HOLDER
from tests.swarm.live_limits import batch_of
from tests.swarm.scheduling import LimitDrawer, plan_of
from tests.swarm.shared_limits import budgets_of
from tests.swarm.steps import Entry, require

_UNITS: Final = {"/a/tokens": "t", "/a/plan": "t", "/a/bytes": "b"}
_RATES: Final = (None, "100/s", "100/s", "900/s", "3000/m", "7000000000/h")
_COSTS: Final = ("", "t=0", "t=30", "t=30", "t=90", "b=7 t=400", "b=900000", f"t={10**12}")
_PERIODS_S: Final = {"s": 1, "m": 60, "h": 3_600}


class BudgetDrawer(LimitDrawer):
    """A ``LimitDrawer`` whose limits draw on three budgets, and whose tasks have costs."""

    def entry(self) -> Entry:
        if not self._machine.settings.get("/a/tokens").unit:
            return Entry([[*map(self._budget, _UNITS)]])
        return super().entry()

    def _budget(self, name: str) -> op.Configure:
        rates = {"rate": self._pick(_RATES), "rate_per_group": self._pick((None, None, *_RATES))}
        return op.Configure(None, "", name, op.Settings(shared=True, unit=_UNITS[name], **rates))

    def _share(self, name: str) -> op.Configure:
        names = self._pick(
            (None, "/a/tokens", "/a/tokens", "/a/tokens /a/plan", "/a/bytes /a/plan")
        )
        settings = op.Settings(shared=True, budgets=names)
        if self._random.random() < 0.3:
            settings = super()._share(name).settings._replace(budgets=names)
        return op.Configure(None, "", name, settings)

    def _configure(self) -> Any:
        draw = self._pick((0, 0, 1, 2))
        if draw == 1:
            return self._budget(self._pick(list(_UNITS)))
        return self._split() if draw == 2 else super()._configure()

    def _split(self) -> op.Configure | op.ChangeSettings:
        """Take the next step towards two limits with members, so that they compete for a budget."""
        is_shared = self._machine.settings.get("/a/other").shared
        return self._use("/a/g", "/a/other") if is_shared else self._share("/a/other")

    def _plan(self) -> op.ConfigureGroup:
        plan = super()._plan()
        of_budget = op.ConfigureGroup(
            None, self._pick(list(_UNITS)), plan.group, ["rate"], rate=self._pick(_RATES)
        )
        return self._pick((plan, of_budget))  # type: ignore[no-any-return]

    def _queue(self, *patterns: str) -> Any:
        """Rarely return a budget, which must work neither as a limit nor as a way to its buckets."""
        return "/a/tokens" if self._random.random() < 0.03 else super()._queue(*patterns)

    def _insert(self) -> Any:
        modify = super()._insert()
        if modify.kind != op.MODIFY:  # there are enough tasks, so it renews one
            return modify
        inserts = [
            insert._replace(
                optional=with_fields(insert.optional, cost=self._pick(_COSTS[:-1] * 3 + _COSTS))
            )
            for insert in modify.inserts
        ]
        return modify._replace(inserts=inserts)

    def _finish(self) -> Any:
        """Often give a cost, also in operations that end no attempt."""
        pick = self._pick
        tasks = list(self._machine.tasks.values())
        if not tasks or self._random.random() < 0.3:
            return super()._finish()
        id_ = pick([task for task in tasks if task.last_claimant()] * 4 + tasks[:1]).id
        cost = pick(_COSTS[1:-1])
        options = op.ChangeOptions(cost=cost)
        change = pick((
            None, None, op.Change(id_, 0, options=options), op.Change(id_, 0, None, op.DELAY, options=options),
            op.Change(id_, 0, self._queue(), options=options), op.Change(id_, 0, None, op.LEASE, 300, options=options),
        ))  # fmt: skip
        if change is None:
            return op.Modify(None, HOLDER, deletes=[op.Delete(id_, 0, op.DeleteOptions(cost=cost))])
        return op.Modify(None, HOLDER, changes=[change])


def _amount(cost: str, unit: str | None, default: int) -> int:
    amounts = [int(part.split("=")[1]) for part in cost.split() if part.startswith(f"{unit}=")]
    return amounts[-1] if amounts else default


def _duration_us(rate: str, amount: int) -> int:
    per_second = Fraction(int(rate[:-2]), _PERIODS_S[rate[-1]])
    return min(ceil(amount / per_second * 10**6), 400 * DAY_MS * 1_000)


def _stored(machine: Machine) -> dict[str, int]:
    return {name: us for name, us, _ in machine.rate_limits.items() if name.endswith(SUFFIX)}


class BudgetModel:
    """Predicts the buckets and debts after one operation. Create it before the operation, and then call ``check``."""

    def __init__(self, machine: Machine, operation: Any) -> None:
        self._machine = machine
        self._operation = operation
        self._now_us = machine.now_ms * 1_000
        self._buckets = _stored(machine)
        self._started = {task.id for task in machine.tasks.values() if task.shared.started}
        parts = [*operation.changes, *operation.deletes] if operation.kind == op.MODIFY else []
        self._parts = [
            (part, task.row(), task.queue.effective.uses)
            for part in parts
            if (task := machine.tasks.get(part.id)) and task.work.claimed_at
        ]

    def check(self, outcome: Outcome) -> None:
        """Check that the operation has charged exactly what it must, and has started no task during a debt."""
        kind = self._operation.kind
        if kind in (op.CONFIGURE, op.CHANGE_SETTINGS, op.CONFIGURE_GROUP):
            for name, us in _stored(self._machine).items():
                require(us <= self._buckets[name], "a change of settings adds a debt", name)
            return
        if kind == op.CLAIM and isinstance(outcome, Claimed):
            self._claim(outcome)
        elif isinstance(outcome, Modified):
            self._modify()
        if kind not in (op.IMPORT, op.MOVE_PREFIX):
            stored = _stored(self._machine)
            require(
                stored == self._buckets, "the budgets differ from the model", stored, self._buckets
            )

    def _claim(self, outcome: Claimed) -> None:
        batches = set[int]()
        for row in outcome.tasks:
            limit = self._machine.queues[row.queue].effective.uses
            if limit and budgets_of(self._machine, limit) and row.id not in self._started:
                debts = [self._buckets.get(key_of(limit, of), 0) for of in (None, row.group)]
                is_free = max(debts) <= self._now_us or batch_of(row) in batches
                require(is_free, "a claim ignores a debt", row, debts)
                batches |= {batch_of(row)} - {0}
                self._charge(limit, row, None)

    def _modify(self) -> None:
        for part, row, limit in self._parts:
            task = self._machine.tasks.get(row.id)
            is_ended = task is None or (task.queue.name, task.last_claimant()) != (
                row.queue,
                row.claimant,
            )
            is_own = self._operation.is_from(row.claimant) and row.id not in self._started
            cost = part.options_or_default.cost
            is_refused = getattr(part.options, "snooze", "").startswith("limit")
            if limit and is_ended and is_own and (cost or is_refused):
                self._charge(limit, row, cost or "b=0 t=0")

    def _charge(self, limit: str, row: TaskRow, real: str | None) -> None:
        for budget in budgets_of(self._machine, limit):
            estimate = _amount(cost_of(row.optional), budget.unit, 1)
            paid, due = (
                (0, estimate) if real is None else (estimate, _amount(real, budget.unit, estimate))
            )
            own_rate = (
                plan_of(self._machine, budget.pattern, row.group).rate or budget.rate_per_group
            )
            for group, rate in ((None, budget.rate), (row.group, own_rate)):
                if rate:
                    charge_us = _duration_us(rate, due) - _duration_us(rate, paid)
                    self._pay(limit, budget, group, charge_us, _PERIODS_S[rate[-1]] * 500_000)

    def _pay(
        self, limit: str, budget: SettingsRow, group: str | None, charge_us: int, saved_us: int
    ) -> None:
        buckets, key, debt = self._buckets, key_of(budget.pattern, group), key_of(limit, group)
        before_us = buckets.get(key, 0)
        buckets[key] = max(before_us, self._now_us - saved_us) + charge_us
        if charge_us > 0 and buckets[key] > self._now_us:
            buckets[debt] = max(buckets.get(debt, 0), buckets[key])
        for row in (
            self._machine.settings.rows() if charge_us < 0 and before_us > self._now_us else ()
        ):
            debt = key_of(row.pattern, group)
            if budget.pattern in row.budget_names and buckets.get(debt, 0) > self._now_us:
                owed = [buckets.get(key_of(name, group), 0) for name in row.budget_names]
                buckets[debt] = min(buckets[debt], max(owed))


def check_debts(machine: Machine) -> None:
    """Check that a limit waits only while a budget is in debt, and that a group's debt holds it back."""
    limits = {
        (budget, row.pattern) for row in machine.settings.rows() for budget in row.budget_names
    }
    indexed = machine.settings.limits_by_budget
    require(
        limits == {(name, limit) for name in indexed for limit in indexed[name]},
        "recount differs: budgets",
    )
    if (
        machine.rate_limits.rate_changed
        or machine.import_progress is not None
        or machine.prefixes.moving
    ):
        return
    buckets = _stored(machine)
    for key, until_us in buckets.items():
        name, space, group = key.removesuffix(SUFFIX).partition(" ")
        budgets = budgets_of(machine, name)
        if budgets and until_us > machine.now_ms * 1_000:
            owed = [
                buckets.get(key_of(row.pattern, group if space else None), 0) for row in budgets
            ]
            require(until_us <= max(owed), "a limit's debt outlasts those of its budgets", key)
            is_held = not space or machine.rate_limits.is_throttled(name, group)
            require(is_held, "a group's debt does not hold it back", key)
