"""Budgets: the settings ``unit`` and ``budgets``, and the costs of tasks."""

from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields

BUDGET, LIMIT, A = "/m/tokens", "/m/limit", "/m/a"


def table_of(**budget):
    """Return a table in which A uses a limit with one budget of the unit ``t``."""
    table = TaskTable()
    table.configure(BUDGET, shared=True, unit="t", **budget)
    table.configure(LIMIT, shared=True, budgets=BUDGET)
    table.configure(A, uses=LIMIT, order="fifo")
    return table


def put(table, *amounts, queue=A, **fields):
    for amount in amounts:
        table.insert(queue, optional=with_fields((), cost=f"t={amount}"), **fields)


def finish(table, row, cost, claimant=None):
    delete = op.Delete(row.id, row.version, op.DeleteOptions(cost=cost))
    table.do(op.Modify(None, claimant or row.claimant, deletes=[delete]))


def wait_ms(table):
    return table.machine.next_due_ms() - table.now_ms


def test_task_starts_whatever_it_costs_and_the_next_waits_for_the_debt() -> None:
    table = table_of(rate="100/s")
    put(table, 150, 1)
    assert len(table.claim(A, limit=9)) == 1
    table.pass_ms(999)
    assert not table.claim(A)
    table.pass_ms(1)
    assert table.claim(A)


def test_end_of_the_attempt_corrects_the_estimate() -> None:
    table = table_of(rate="100/s")
    put(table, 150, 1)
    finish(table, table.claim_one(A), "t=50")
    assert table.claim(A)
