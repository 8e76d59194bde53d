"""What queries say about budgets, and about the task that holds a limit or a budget back."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.core.handlers.limits.causes import MAX_AGE_MS
from raftq_cluster.core.outcomes import Balance
from raftq_cluster.core.queries import Digest, Groups, SharedLimits
from raftq_cluster.core.restore import restore

BUDGET, LIMIT, A = "/m/tokens", "/m/limit", "/m/a"


def table_of(*costs, limit_rate=None, **budget):
    """Return a table with the tasks t0, t1, … of the groups g0, g1, …, which have these costs."""
    table = TaskTable()
    table.configure(BUDGET, shared=True, unit="t", **budget)
    table.configure(LIMIT, shared=True, budgets=BUDGET, rate=limit_rate)
    table.configure(A, uses=LIMIT, order="fifo")
    for n, cost in enumerate(costs):
        table.insert(A, f"t{n}", group=f"g{n}", optional=with_fields((), cost=f"t={cost}"))
    return table


def finish(table, row, cost):
    table.do(modify(deletes=[op.Delete(row.id, row.version, op.DeleteOptions(cost=f"t={cost}"))]))


def snooze(table, row, ms):
    options = op.ChangeOptions(snooze="limit")
    table.do(modify(changes=[change(row, arrival=op.DELAY, ms=ms, options=options)]))


def cause_of(table):
    cause = table.stats(A).limit_wait.cause
    return cause and cause.id


def test_balance_counts_from_a_full_bucket_into_debt_and_back() -> None:
    table = table_of(250, rate="100/s")
    assert [row.balance for row in table.ask(SharedLimits())] == [
        None,
        Balance("100/s", "t", 50, 0),
    ]
    table.claim_one(A)
    assert table.ask(SharedLimits())[1].balance[2:] == (-200, table.now_ms + 2_000)
    table.now_ms += 2_100  # without a log entry
    assert table.ask(SharedLimits())[1].balance[2:] == (10, 0)


def test_cause_outlives_its_task_and_a_snapshot() -> None:
    table = table_of(250, 250, rate="100/s")
    row = table.claim_one(A)
    finish(table, row, 250)
    digest = table.ask(Digest())
    table.machine = restore(table.machine.snapshot())
    assert table.ask(Digest()) == digest
    assert table.stats(A).limit_wait.cause == (A, row.id, row.group, table.now_ms + 2_000)


@pytest.mark.parametrize(("real", "is_replaced"), [(0, False), (100, False), (900, True)])
def test_cause_is_the_largest_charge_that_is_still_owed(real, is_replaced) -> None:
    table = table_of(10, 10, 10, rate="100/s")
    first, second = table.claim_one(A), table.claim_one(A)
    finish(table, first, 500)
    finish(table, second, real)
    assert cause_of(table) == (second if is_replaced else first).id


def test_cause_of_a_cancelled_debt_is_not_blamed_for_the_next() -> None:
    table = table_of(9_000, rate="100/s")
    table.claim_one(A)
    table.configure(BUDGET, shared=True, unit="t", rate="200/s")
    for id_ in ("next", "last"):
        table.insert(A, id_, optional=with_fields((), cost="t=300"))
    table.claim_one(A)
    assert cause_of(table) == "next"


def test_cause_is_forgotten_after_an_hour_of_debt() -> None:
    table = table_of(10**9, 10**9, rate="100/s")
    finish(table, table.claim_one(A), 10**9)
    table.pass_ms(MAX_AGE_MS)
    assert (cause_of(table), table.machine.rate_limits.causes) == (None, {})


@pytest.mark.parametrize("age_ms", [MAX_AGE_MS - 1, MAX_AGE_MS])
def test_small_charge_is_not_blamed_for_a_debt_that_outlasts_its_cause(age_ms) -> None:
    table = table_of(10, rate="100/s")
    finish(table, table.claim_one(A), 10**9)
    table.insert(A, "waiting")
    table.configure("/m/rare", shared=True, budgets=BUDGET)
    table.configure("/m/b", uses="/m/rare")
    table.insert("/m/b", "small", optional=with_fields((), cost="t=10"))
    table.pass_ms(age_ms)
    assert table.claim_one("/m/b").id == "small"
    assert cause_of(table) != "small"


@pytest.mark.parametrize(("rate", "name"), [("1/s", BUDGET), ("1/m", LIMIT)])
def test_wait_is_for_the_rate_or_the_debt_that_lasts_longer(rate, name) -> None:
    table = table_of(250, 250, rate="100/s", limit_rate=rate)
    table.claim_one(A)
    assert table.stats(A).limit_wait.limit == name


def test_wait_of_a_group_has_the_balance_of_its_plan_until_that_is_repaid() -> None:
    table = table_of(250, rate_per_group="9/s")
    table.do(op.ConfigureGroup(None, BUDGET, "g0", ["rate"], rate="100/s"))
    table.claim_one(A)
    (group,) = table.ask(Groups(A))
    assert (group.limit_wait.limit, group.limit_wait.balance[:3]) == (BUDGET, ("100/s", "t", -200))
    table.now_ms += 2_000  # without a log entry
    assert table.ask(Groups(A))[0].limit_wait is None


def test_cause_of_a_snooze_is_the_task_whose_snooze_ends_last() -> None:
    table = table_of(1, 1, 1)
    rows = [table.claim_one(A) for _ in range(3)]
    for row, ms in zip(rows, (1_000, 9_000, 5_000), strict=True):
        snooze(table, row, ms)
    assert cause_of(table) == rows[1].id


def test_snooze_leaves_no_cause_in_log_format_2() -> None:
    table = table_of(1)
    table.machine.set_rules(2)
    snooze(table, table.claim_one(A), 1_000)
    assert (cause_of(table), table.machine.rate_limits.has_buckets()) == (None, False)
