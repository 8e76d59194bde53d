"""Budgets: the settings ``unit`` and ``budgets``, and the costs of tasks."""

from collections import Counter

import pytest
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    change_settings,
    configure,
    modify,
    restricted,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.field_types import JOB, WORKFLOW, cost_of, with_fields
from raftq_cluster.core.outcomes import Done, Modified
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order.budgets import key_of
from raftq_cluster.core.tables.indexes import rate_tokens
from raftq_cluster.core.tables.shared_limit import MAX_MEMBERS

BUDGET, LIMIT, OTHER, A, B = "/m/tokens", "/m/limit", "/m/other", "/m/a", "/m/b"
RELEASE = {"arrival": op.DELAY, "ms": 0}
# With these rates a bucket saves up 50, and a task of 150 leaves a debt of one second.
RATES = [{"rate": "100/s"}, {"rate_per_group": "100/s"}]


def table_of(**budget):
    """Return a table in which A uses LIMIT and B uses OTHER, and both limits draw on one budget of the unit ``t``."""
    table = TaskTable()
    table.configure(BUDGET, shared=True, unit="t", **budget)
    for queue, limit in ((A, LIMIT), (B, OTHER)):
        table.configure(limit, shared=True, budgets=BUDGET)
        table.configure(queue, uses=limit, order="fifo")
    return table


def put(table, *amounts, queue=A, **fields):
    for amount in amounts:
        table.insert(queue, optional=with_fields((), cost=f"t={amount}"), **fields)


def in_debt(budget=RATES[0], lease_ms=60_000, **fields):
    """Return a table in which a task of A waits for a debt of one second, and the running task that has left it."""
    table = table_of(**budget)
    put(table, 150, 1, **fields)
    return table, table.claim_one(A, lease_ms=lease_ms)


def deletion(row, cost):
    return op.Delete(row.id, row.version, op.DeleteOptions(cost=cost))


def finish(table, row, cost):
    assert isinstance(table.do(modify(deletes=[deletion(row, cost)])), Modified)


def debt_ms(table, name=BUDGET, group=None):
    return table.machine.rate_limits.empty_at_us(key_of(name, group)) // 1_000 - table.now_ms


def assert_waits(table, ms, queue=A):
    """Check that a queue's next task can start after exactly this time, and that waiting claims are woken then."""
    table.pass_ms(ms - 1)
    assert not table.claim(queue)
    assert table.machine.next_due_ms() == table.now_ms + 1
    table.pass_ms(1)
    assert table.ready.get(queue) == 1


# --- charges ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("budget", RATES)
def test_task_starts_whatever_it_costs_and_the_next_waits_for_its_debt(budget) -> None:
    table = table_of(**budget)
    put(table, 150, 1)
    assert len(table.claim(A, limit=9)) == 1
    assert_waits(table, 1_000)


@pytest.mark.parametrize(("rate", "starts"), [("100/s", 6), ("600/m", 31), ("40/h", 3)])
def test_bucket_saves_up_half_a_period(rate, starts) -> None:
    table = table_of(rate=rate)
    put(table, *[10] * 40)
    assert len(table.claim(A, limit=99)) == starts


def test_unit_that_a_task_lacks_costs_one_and_each_budget_counts_its_own() -> None:
    table = table_of(rate="2/s")
    table.configure("/m/bytes", shared=True, unit="b", rate="2000000000/s")
    table.configure(LIMIT, shared=True, budgets=f"{BUDGET} /m/bytes")
    table.insert(A, optional=with_fields((), cost="b=7000000000 x=9"))
    finish(table, table.claim_one(A), "t=5")
    assert (debt_ms(table), debt_ms(table, "/m/bytes")) == (2_000, 3_000)


def test_batch_is_charged_for_each_task() -> None:
    table = table_of(rate="100/s")
    table.configure(A, uses=LIMIT, order="fifo", batch_size=3)
    put(table, 50, 100, 200, 1, 1, 1)
    first, *_ = table.claim(A, batch_queues=(A,), limit=2)
    finish(table, first, "t=150")
    assert debt_ms(table, LIMIT) == 4_000


def test_plan_replaces_the_rate_of_its_group_in_all_limits() -> None:
    table = table_of(rate_per_group="100/s")
    table.do(op.ConfigureGroup(None, BUDGET, "big", ["rate"], rate="1000/s"))
    for group in ("big", "small"):
        put(table, *[100] * 4, group=group)
        put(table, *[100] * 4, group=group, queue=B)
    taken = [*table.claim(A, limit=99), *table.claim(B, limit=99)]
    assert Counter(row.group for row in taken) == {"big": 6, "small": 2}


def test_limit_waits_only_for_its_own_debt() -> None:
    table, _ = in_debt()
    put(table, 500, 1, queue=B)
    table.claim_one(B)
    assert_waits(table, 1_000)
    assert_waits(table, 5_000, B)


def test_groups_share_the_cost_and_not_the_starts() -> None:
    """With equal starts, the long tasks would get 91%. ``shares`` promises each group half of an equal share."""
    table = table_of(rate="1000/s")
    put(table, *[1_000] * 10, group="long")
    put(table, *[100] * 90, group="short")
    spent = Counter()
    for _ in range(100):
        for row in table.claim(A, limit=9):
            spent[row.group] += 1_000 if row.group == "long" else 100
            table.delete(row)
        table.pass_ms(100)
    assert 0.25 < spent["long"] / spent.total() <= 0.5


# --- corrections -----------------------------------------------------------------------------------


@pytest.mark.parametrize("budget", RATES)
@pytest.mark.parametrize(("cost", "wait_ms"), [("t=100", 500), ("t=250", 2_000), ("u=0", 1_000)])
def test_end_of_the_attempt_corrects_the_estimate(budget, cost, wait_ms) -> None:
    table, row = in_debt(budget)
    finish(table, row, cost)
    assert_waits(table, wait_ms)


def test_lower_correction_of_one_budget_leaves_the_debt_of_another() -> None:
    table = table_of(rate="100/s")
    table.configure("/m/u", shared=True, unit="u", rate="1/s")
    table.configure(LIMIT, shared=True, budgets=f"{BUDGET} /m/u")
    put(table, 150, 1)
    finish(table, table.claim_one(A), "t=0")
    assert_waits(table, 500)


@pytest.mark.parametrize("budget", RATES)
def test_refund_wakes_the_other_limits(budget) -> None:
    table, row = in_debt(budget)
    put(table, 1, 1, queue=B)
    table.claim_one(B)
    finish(table, row, "t=0")
    assert table.ready == {A: 1, B: 1}


@pytest.mark.parametrize(
    ("fields", "options"),
    [
        (RELEASE, {}),
        ({"arrival": op.AT, "ms": 0}, {}),
        ({"queue": "/m/elsewhere"}, {}),
        ({}, {"after": ("missing",)}),
        (RELEASE, {"snooze": "limit"}),
        ({}, {"completes": True}),
        ({"ms": 9_000}, {"completes": True}),
        ({"err": "boom"}, {"completes": True}),
        ({"err": "boom"}, {"completes": True, "retries": True}),
    ],
)
def test_every_end_of_an_attempt_takes_a_cost(fields, options) -> None:
    table, row = in_debt(kind=JOB)
    table.change(row, options=op.ChangeOptions(cost="t=250", **options), **fields)
    assert debt_ms(table) == 2_000


def test_cost_of_one_task_leaves_the_estimate_of_another() -> None:
    table = table_of(rate="100/s")
    put(table, 50, 100)
    first, second = table.claim(A, limit=2)
    table.do(modify(deletes=[op.Delete(first.id, first.version), deletion(second, "t=200")]))
    assert debt_ms(table) == 2_000


def test_completion_of_a_cancelled_job_takes_a_cost() -> None:
    table, row = in_debt(kind=JOB)
    row = table.change(row, by="ada", options=op.ChangeOptions(cancel="stop"))
    table.change(row, options=op.ChangeOptions(cost="t=250", completes=True))
    assert debt_ms(table) == 2_000


@pytest.mark.parametrize(
    ("scope", "debt"), [("limit", -500), ("limit_group", -500), ("queue", 1_000)]
)
def test_snooze_of_the_limit_refunds_the_estimate(scope, debt) -> None:
    table, row = in_debt()
    table.change(row, options=op.ChangeOptions(snooze=scope), **RELEASE)
    assert debt_ms(table) == debt


def test_estimate_stands_after_a_crash_and_the_next_claim_pays_it_again() -> None:
    table, row = in_debt(lease_ms=1_000)
    table.pass_ms(1_000)
    assert table.claim_one(A, claimant="w2").id == row.id
    assert debt_ms(table) == 1_500


def test_late_worker_can_still_correct_its_estimate() -> None:
    table, row = in_debt(lease_ms=100)
    table.pass_ms(100)
    finish(table, row, "t=250")
    assert debt_ms(table) == 1_900


@pytest.mark.parametrize(
    "away", [{"queue": f"{A}/err", "err": "boom"}, {"options": op.ChangeOptions(cancel="oops")}]
)
def test_requeue_and_undo_keep_the_estimate(away) -> None:
    table = table_of(rate="100/s")
    table.configure(A, uses=LIMIT, undo_ms=60_000)
    put(table, 150, id_="t")
    table.change(table.change(table.task("t"), **away), queue=A)
    assert cost_of(table.claim_one(A).optional) == "t=150"
    assert debt_ms(table) == 1_000


# --- what cannot be forged ---------------------------------------------------------------------------


def test_cost_is_ignored_unless_it_ends_the_attempt_of_its_sender() -> None:
    table, row = in_debt()
    free = op.ChangeOptions(cost="t=0")
    row = table.change(row, options=free)  # still held
    row = table.change(row, by="ada", options=free, **RELEASE)  # on behalf of the holder
    row = table.change(row, options=free, **RELEASE)  # released before
    finish(table, row, "t=0")
    put(table, 900, id_="never-claimed")
    finish(table, table.task("never-claimed"), "t=0")
    assert debt_ms(table) == 1_000


def test_claim_in_another_queue_gives_no_refund() -> None:
    table, _ = in_debt()
    put(table, 900, queue="/m/free")
    row = table.claim_one("/m/free", lease_ms=100)
    table.pass_ms(100)
    row = table.change(row, queue=A)
    assert row.claimant == "w1"
    finish(table, row, "t=0")
    assert debt_ms(table) == 900


def test_resumed_workflow_is_neither_charged_nor_refunded() -> None:
    table = table_of(rate="100/s")
    put(table, 150, kind=WORKFLOW)
    row = table.claim_one(A)
    journal = op.More(appends=[op.Append(row.id, row.claims, 0, b"1")])
    table.do(op.Modify(None, "w1", changes=[change(row, **RELEASE)], more=journal))
    finish(table, table.claim_one(A), "t=0")
    assert debt_ms(table) == 1_000


def test_refund_of_a_huge_estimate_leaves_the_debts_of_others() -> None:
    table, _ = in_debt()
    put(table, 10**12, queue=B)
    finish(table, table.claim_one(B), "t=0")
    assert debt_ms(table) == 1_000


def test_cost_needs_the_permission_claim_and_a_snooze_without_it_refunds_nothing() -> None:
    table, row = in_debt()
    grants = (("/m/*", permissions.ALL & ~permissions.CLAIM),)
    completion = change(row, options=op.ChangeOptions(cost="t=0", completes=True))
    for parts in ({"deletes": [deletion(row, "t=0")]}, {"changes": [completion]}):
        assert "permission claim" in table.do(restricted(grants, modify(**parts))).detail
    snooze = change(row, options=op.ChangeOptions(snooze="limit"), **RELEASE)
    assert isinstance(table.do(restricted(grants, modify(changes=[snooze]))), Modified)
    assert debt_ms(table) == 1_000


@pytest.mark.parametrize("budget", RATES)
def test_queues_with_similar_names_leave_a_debt_alone(budget) -> None:
    table, _ = in_debt(budget)
    table.configure("/m/*", rate="999/s", rate_per_group="999/s")
    table.configure("/m/*")
    for name in (BUDGET, f"{BUDGET}/", f"{LIMIT}/"):
        table.insert(name)
        table.delete(table.claim_one(name))
    assert_waits(table, 1_000)


def test_budget_holds_while_the_buckets_of_groups_are_evicted(monkeypatch) -> None:
    monkeypatch.setattr(rate_tokens, "MAX_KEPT", 2)
    table = table_of(rate="100/s", rate_per_group="1/h")
    put(table, 150, group="x")
    put(table, 150, group="y")
    table.claim_one(A)
    assert_waits(table, 1_000)


# --- settings --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("budget", "operation"),
    [
        (RATES[0], change_settings(BUDGET, rate="101/s")),
        (RATES[0], change_settings(BUDGET, "rate")),
        (RATES[0], change_settings(LIMIT, "budgets")),
        (RATES[1], change_settings(BUDGET, rate_per_group="101/s")),
        (RATES[1], change_settings(LIMIT, "budgets")),
        (RATES[1], op.ConfigureGroup(None, BUDGET, "", ["rate"], rate="101/s")),
    ],
)
def test_changed_rate_or_plan_cancels_the_debt(budget, operation) -> None:
    table, _ = in_debt(budget)
    assert table.do(operation) == Done()
    for _ in range(2):
        table.pass_ms(0)
    assert not table.machine.is_behind()
    assert table.claim(A)


def test_debt_outlasts_the_changes_that_leave_its_rate_alone() -> None:
    table = table_of()
    table.do(op.ConfigureGroup(None, BUDGET, "", ["rate"], rate="100/s"))
    put(table, 150, 1)
    table.claim_one(A)
    table.do(change_settings(BUDGET, rate="1/s", rate_per_group="1/s"))
    table.do(change_settings(LIMIT, rate_per_group="999/s"))
    table.do(op.ConfigureGroup(None, LIMIT, "", ["rate"], rate="998/s"))
    assert_waits(table, 1_000)


def test_running_limit_follows_a_changed_budget() -> None:
    table = table_of()
    put(table, 150, 1)
    table.do(change_settings(BUDGET, rate="100/s"))
    table.claim_one(A)
    assert_waits(table, 1_000)


@pytest.mark.parametrize(
    ("operation", "detail"),
    [
        (configure("/m/x", unit="t"), "need the setting shared"),
        (configure("/m/x", budgets=BUDGET), "need the setting shared"),
        (configure("/m/x", shared=True, budgets=LIMIT), "there is no budget /m/limit"),
        (configure("/n/x", shared=True, budgets=BUDGET), "only budgets below /n"),
        (configure("/m/x", uses=BUDGET), "is a budget: name it in the setting budgets"),
        (change_settings(BUDGET, max_running=1), "is a budget, so it cannot have max_running"),
        (change_settings(BUDGET, burst=1), "cannot have burst"),
        (change_settings(BUDGET, paused=True), "cannot have paused"),
        (configure(BUDGET, shared=True, budgets=BUDGET), "there is no budget"),
        (configure(BUDGET), "the budget /m/tokens is in use"),
        (change_settings(BUDGET, "unit"), "the budget /m/tokens is in use"),
        (configure(LIMIT, shared=True, unit="t"), "the limit /m/limit is in use"),
        (op.PauseGroup(None, BUDGET, "g", True), "pause the group in its limits"),
        (op.ConfigureGroup(None, BUDGET, "g", ["max_running"], 1), "has only a rate"),
    ],
)
def test_invalid_use_of_a_budget_is_refused(operation, detail) -> None:
    assert detail in table_of().do(operation).detail


@pytest.mark.parametrize(
    "earlier",
    [
        op.PauseGroup(None, BUDGET, "g", True),
        op.ConfigureGroup(None, BUDGET, "g", ["max_running"], 1),
    ],
)
def test_name_with_a_pause_or_with_slots_cannot_become_a_budget(earlier) -> None:
    table = TaskTable()
    table.do(earlier)
    assert "first remove them" in table.do(configure(BUDGET, shared=True, unit="t")).detail


def test_budget_has_a_bounded_number_of_limits_and_can_be_removed_after_them() -> None:
    table = TaskTable()
    table.configure(BUDGET, shared=True, unit="t")
    names = [f"/m/{number}" for number in range(MAX_MEMBERS)]
    table.entry(*[configure(name, shared=True, budgets=BUDGET) for name in names])
    assert "at most 32 limits" in table.do(configure(LIMIT, shared=True, budgets=BUDGET)).detail
    assert table.do(change_settings(names[0], rate="1/s")) == Done()
    table.entry(*map(configure, names))
    assert table.do(configure(BUDGET)) == Done()


@pytest.mark.parametrize("budget", RATES)
def test_snapshot_keeps_the_debt(budget) -> None:
    table, _ = in_debt(budget)
    table.machine = restore(table.machine.snapshot())
    assert_waits(table, 1_000)
