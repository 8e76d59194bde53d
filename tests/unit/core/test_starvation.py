"""Workloads in which a simpler rule for the order of claims starves a group. They run in virtual time."""

from collections import Counter
from functools import partial

import pytest
from tests.support.progress.pool import Load, Pool
from tests.support.state_machine.task_table import TaskTable, renew, target
from tests.support.state_machine.workflow_table import WorkflowTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.tables.claim_order.groups import KEPT_TURNS

pytestmark = pytest.mark.slow

FOREVER = 10**9
LEASE_MS = 30_000
POLLER = Load("", 1_000, runs=FOREVER, delay_ms=15_000, is_workflow=True)
SHORT_WORKFLOW = Load("", 100, is_workflow=True)


def with_backlogs(groups: str, jobs: int) -> TaskTable:
    table = TaskTable()
    table.configure("/a", order="priority")
    for group in groups * jobs:
        table.insert("/a", group=group)
    return table


def run_next(table: TaskTable, run_ms: int) -> str:
    """Run the next task to its end, and return its group."""
    row = table.claim_one("/a", lease_ms=LEASE_MS)
    table.pass_ms(run_ms)
    table.delete(row)
    return row.group


# --- idle time pays debts --------------------------------------------------------------------------


def test_claim_serves_group_after_slow_step_while_sleeping_workflows_fill_limit():
    pool = Pool(1, slots=32, max_running=2)
    steady = Load("a", 20, runs=2, delay_ms=10_000, is_workflow=True)
    unlucky = steady._replace(group="b")
    pool.add(Load("b", 5_000))
    pool.add(steady, 150)
    pool.add(unlucky, 150)
    pool.run(600_000)
    assert pool.finished[unlucky] >= 0.35 * pool.finished.total()


def test_claim_serves_group_after_slow_run_while_jobs_snooze_at_a_quota():
    table = with_backlogs("abcd", 100)
    unlucky = run_next(table, 10_000)
    starts = Counter[str]()
    for _ in range(15):
        starts.update(run_next(table, 20) for _ in range(20))
        snooze = op.ChangeOptions(snooze="queue")
        table.change(table.claim_one("/a"), arrival=op.DELAY, ms=60_000, options=snooze)
        table.pass_ms(60_000)
    assert starts[unlucky] >= starts.total() / 4 / 2


def test_claim_serves_group_after_slow_run_while_another_function_fills_slots():
    pool = Pool(1, slots=4)
    pool.add(Load("a", 10_000))
    loads = [Load(group, 20, is_endless=True) for group in "abc"]
    for load in (*loads, Load("", 5_000, is_endless=True, queue="/shop/busy")):
        pool.add(load, 8)
    pool.run(600_000)
    assert pool.starts[loads[0]] >= pool.starts[loads[1]] / 2


def test_claim_prefers_quick_group_to_slow_ones_while_another_function_fills_slots():
    """If all idle time raised the level, it would pay the debts of the slow groups at once."""
    pool = Pool(1, slots=4)
    for number in range(100):
        pool.add(Load(f"slow{number}", 1_000, is_endless=True), 2)
    pool.add(Load("", 10_000, is_endless=True, queue="/shop/busy"), 8)
    pool.run(300_000)
    healthy = Load("healthy", 20)
    pool.every(5_000, partial(pool.add, healthy))
    pool.run(500_000)
    assert pool.finished[healthy] >= 60  # of 100


def test_claim_serves_new_group_although_idle_time_has_raised_level_above_other_marks():
    table = with_backlogs("abc", 60)
    run_next(table, 10_000)
    for _ in range(40):
        table.pass_ms(10_000)
        run_next(table, 20)
    table.insert("/a", group="new")
    served = []
    for _ in range(8):
        table.pass_ms(10_000)
        served.append(run_next(table, 20))
    assert "new" in served


# --- expired leases --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("renewed_after_ms", "expiries", "is_in_debt"),
    [
        pytest.param(0, 1, False, id="its worker dies at once"),
        pytest.param(20_000, 1, True, id="its worker dies during a long run"),
        pytest.param(0, 2, True, id="its lease expires again"),
    ],
)
def test_expired_lease_counts_until_last_renewal_only_once(renewed_after_ms, expiries, is_in_debt):
    table = with_backlogs("ab", 30)
    for _ in range(expiries):
        while (row := table.claim_one("/a", lease_ms=LEASE_MS)).group != "a":
            table.delete(row)
        table.pass_ms(renewed_after_ms)
        table.do(renew(target(row), lease_ms=LEASE_MS))
        table.pass_ms(LEASE_MS)
    assert ("a" not in [run_next(table, 500) for _ in range(10)]) == is_in_debt


def test_claim_prefers_healthy_group_to_those_whose_leases_keep_expiring():
    table = with_backlogs("abcdefgh", 1)
    for _ in range(100):
        table.insert("/a", group="healthy")
    finished = 0
    for _ in range(100):
        row = table.claim_one("/a", lease_ms=LEASE_MS)
        if row.group == "healthy":
            table.delete(row)
            finished += 1
        else:
            table.pass_ms(LEASE_MS)
    assert finished >= 80


# --- new and woken workflows -----------------------------------------------------------------------


def test_claim_finishes_short_workflows_beside_pollers_that_fill_all_slots():
    pool = Pool(1, slots=8)
    for _ in range(200):
        pool.add(POLLER)
        pool.run(500)
    pool.add(SHORT_WORKFLOW, 500)
    pool.run(30_000)
    pool.store.restore()
    pool.run(90_000)
    assert pool.finished[SHORT_WORKFLOW] == 500


def test_claim_prefers_woken_workflows_again_however_many_short_ones_have_ended():
    table = WorkflowTable()
    for _ in range(4 * KEPT_TURNS):
        table.insert("/a", kind=WORKFLOW)
    rows = table.claim("/a", limit=4 * KEPT_TURNS)
    for poller in rows[:20]:
        table.accepted(table.appending(poller))
        table.change(table.task(poller.id), arrival=op.DELAY)
    for short in rows[20:]:
        table.delete(short)
    for _ in range(4 * KEPT_TURNS):
        table.insert("/a", kind=WORKFLOW)
    starts = 0
    for _ in range(6 * KEPT_TURNS):
        row = table.claim_one("/a")
        if row.claims == 1:
            starts += 1
        else:
            table.change(row, arrival=op.DELAY)
    assert KEPT_TURNS <= starts < 1.5 * KEPT_TURNS
