"""New tasks that wait for others, inserted by a restricted client: the answer does not tell which tasks exist."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import DocTable, transact
from tests.support.state_machine.task_table import restricted

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions, queries
from raftq_cluster.core.outcomes import Modified, TaskRow

GUEST = (("/blog/comments", permissions.INSERT),)


def table() -> DocTable:
    filled = DocTable()
    filled.insert("/payroll", "december")
    return filled


def waiting(*after: str, delay_ms: int = 0) -> op.Modify:
    return transact(
        inserts=[op.Insert("/blog/comments", "new", op.DELAY, delay_ms)], links=[(0, after)]
    )


def answers(operation: op.Modify, grants: permissions.Grants = GUEST) -> list[Any]:
    """Give the answers to the operation and its dry run."""
    tasks = table()
    foretold = tasks.ask(queries.DryRun(restricted(grants, operation)))
    return [foretold, tasks.do(restricted(grants, operation))]


@pytest.mark.parametrize("delay_ms", [0, 5_000])
def test_restricted_link_does_not_reveal_whether_task_exists(delay_ms: int) -> None:
    there, gone = [answers(waiting(id_, delay_ms=delay_ms)) for id_ in ("december", "january")]
    assert there == gone
    assert isinstance(there[0], Modified)


def test_restricted_link_blocks_on_unreadable_task() -> None:
    tasks = table()
    tasks.do(restricted(GUEST, waiting("december")))
    assert tasks.claim("/blog/comments") == ()
    tasks.delete(tasks.task("december"))
    assert len(tasks.claim("/blog/comments")) == 1


def test_restricted_link_response_names_only_readable_tasks() -> None:
    grants = (*GUEST, ("/seen", permissions.READ))
    tasks = table()
    tasks.insert("/seen", "seen")
    operation = restricted(grants, waiting("december", "seen"))
    row: TaskRow = tasks.do(operation).inserted[0]
    assert row.after == "seen"
