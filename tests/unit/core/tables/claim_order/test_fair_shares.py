"""How groups share the workers, and what must not cost or gain a group anything."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.outcomes import TaskRow

BATCH_CLAIM = op.Claim(None, "w1", ("/a",), 60_000, 1, False, batch_queues=("/a",))


def backlog(groups: str, **settings: Any) -> TaskTable:
    table = TaskTable()
    table.configure("/a", **settings)
    for group in groups:
        table.insert("/a", group=group)
    return table


def served(table: TaskTable, claims: int, every_ms: int = 0) -> str:
    """Return the groups of the claimed tasks. Those of the quick group "q" end at once, and the others never."""
    groups = ""
    for _ in range(claims):
        for row in table.do(BATCH_CLAIM).tasks:
            groups += row.group
            if row.group == "q":
                table.delete(row)
        table.pass_ms(every_ms)
    return groups


@pytest.mark.parametrize("order", ["random", "fifo", "priority"])
def test_claim_prefers_group_with_fewest_running_tasks(order: str) -> None:
    assert served(backlog("stq" * 3, order=order), 9) == "stqqqstst"


def test_claim_puts_priority_before_running_tasks() -> None:
    table = backlog("qq", order="priority")
    for _ in range(2):
        table.insert("/a", group="s", priority=1)
    assert served(table, 4) == "ssqq"


def test_claim_prefers_group_with_fewest_running_batches() -> None:
    table = backlog("sq" * 4, batch_size=2, batch_per_group=True)
    assert served(table, 4) == "ssqqqqss"


def test_mixed_batch_has_one_task_of_each_group() -> None:
    assert served(backlog("sssqqqttt", batch_size=3), 3) == "sqt" * 3


@pytest.mark.parametrize(
    ("rate", "every_ms", "groups"),
    [("1/s", 1_000, "sqsqsq"), ("1/s", 2_000, "sqqqss"), ("100/s", 0, "sqqqss")],
)
def test_groups_take_turns_only_while_rate_is_bottleneck(
    rate: str, every_ms: int, groups: str
) -> None:
    assert served(backlog("sq" * 3, rate=rate), 6, every_ms) == groups


@pytest.mark.parametrize("sleep_ms", [60_000, 0])
def test_groups_take_turns_while_started_workflow_waits(sleep_ms: int) -> None:
    table, groups = TaskTable(), "sqsqsq"
    for group in "sq" * 6:
        table.insert("/a", group=group, kind=WORKFLOW)
    for group in groups:
        row = table.claim_one("/a")
        assert row.group == group
        if group == "q":
            table.delete(row)
            continue
        is_new = row.claims == 1
        more = op.More(appends=[op.Append(row.id, row.claims, 0, b"1")]) if is_new else None
        table.do(modify(changes=[change(row, arrival=op.DELAY, ms=sleep_ms)])._replace(more=more))


def test_throttled_group_does_not_hold_back_lower_priority() -> None:
    table = backlog("q", order="priority", rate_per_group="1/h")
    for _ in range(2):
        table.insert("/a", group="s", priority=9)
    assert served(table, 3) == "sq"


def cancel(row: TaskRow) -> op.Change:
    return change(row, arrival=op.DELAY)._replace(options=op.ChangeOptions(cancel="unwanted"))


def test_cancelled_backlog_does_not_delay_next_task_of_its_group() -> None:
    table = backlog("s" * 20 + "qq", rate_per_group="2/s")
    table.do(modify(changes=[cancel(row) for row in table.tasks("/a") if row.group == "s"]))
    table.insert("/a", group="s")
    assert served(table, 9) == "qsq"


@pytest.mark.parametrize("end", ["lease expires", "cancellation", "snooze"])
def test_attempt_that_does_not_succeed_gives_no_token_back(end: str) -> None:
    table = backlog("ss", rate_per_group="1/h")
    row = table.claim_one("/a", lease_ms=100)
    snooze = change(row, arrival=op.DELAY, ms=50)._replace(options=op.ChangeOptions(snooze="group"))
    if end != "lease expires":
        assert table.do(modify(changes=[snooze if end == "snooze" else cancel(row)])).changed
    table.pass_ms(3_599_000)
    assert [served(table, 1, 1_000) for _ in range(2)] == ["", "s"]


def test_raised_rate_applies_at_once() -> None:
    table = backlog("ss", rate_per_group="100/h")
    assert served(table, 2, 100) == "s"
    table.configure("/a", rate_per_group="5/s")
    assert served(table, 1) == "s"


def test_task_without_group_runs_after_groups_get_limits() -> None:
    table = TaskTable()
    row = table.insert("/a")
    table.configure("/a", max_running_per_group=1, rate_per_group="1/h")
    assert table.claim_one("/a").id == row.id
