"""Limits for one group of a queue."""

from collections import Counter
from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Done, Plan
from raftq_cluster.core.queries import Groups
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order import plans

DAY_MS = 86_400_000


def plan(group: str, queue: str = "/a", **limits: Any) -> op.ConfigureGroup:
    fields = tuple(limits) or op.PLAN_LIMITS
    return op.ConfigureGroup(None, queue, group, fields, **limits)


def backlog(**settings: Any) -> TaskTable:
    table = TaskTable()
    table.configure("/a", **settings)
    for group in "xy" * 8:
        table.insert("/a", group=group)
    return table


def started(table: TaskTable) -> Counter[str]:
    return Counter(row.group for row in table.claim("/a", limit=99, lease_ms=DAY_MS))


def test_plan_raises_limit_for_backlog_and_wakes_claims() -> None:
    table = backlog(max_running_per_group=2)
    assert started(table) == {"x": 2, "y": 2}
    table.do(plan("x", max_running=5))
    assert table.ready == {"/a": 3}
    table.machine = restore(table.machine.snapshot())
    assert started(table) == {"x": 3}


def test_plan_counts_tasks_that_already_run() -> None:
    table = backlog()
    first, second = [row for row in table.claim("/a", limit=4) if row.group == "x"]
    table.do(plan("x", max_running=1))
    table.delete(first)
    assert started(table) == {"y": 6}
    table.delete(second)
    assert (table.ready, started(table)) == ({"/a": 1}, {"x": 1})


@pytest.mark.parametrize("group", ["x", ""])
@pytest.mark.parametrize("limit", [{"max_running": 1}, {"rate": "1/h"}])
def test_plan_limits_new_queue_without_settings_until_removed(group: str, limit: Any) -> None:
    table = TaskTable()
    table.do(plan(group, **limit))
    for _ in range(3):
        table.insert("/a", group=group)
    assert [len(table.claim("/a")) for _ in range(2)] == [1, 0]
    table.do(plan(group))
    assert (table.ready, started(table)) == ({"/a": 2}, {group: 2})
    assert table.do(plan(group)) == Done()


def test_plan_changes_only_named_limits_and_is_listed_without_tasks() -> None:
    table = TaskTable()
    table.do(plan("x", max_running=2))
    table.do(plan("x", rate="5/s"))
    assert [it.plan for it in table.ask(Groups("/a", 9))] == [Plan("/a", "x", 2, "5/s")]
    table.do(plan("x", max_running=None))
    assert [it.plan for it in table.ask(Groups("/a", 9))] == [Plan("/a", "x", None, "5/s")]
    table.do(plan("x", rate=None))
    assert table.ask(Groups("/a", 9)) == []


@pytest.mark.parametrize(
    "settings",
    [{"order": "strict"}, {"max_running": 2}, {"rate": "2/s"}, {"rate_per_group": "1/s"}],
)
def test_plan_does_not_lift_other_limits(settings: Any) -> None:
    table = backlog(**settings)
    table.do(plan("x", max_running=5))
    assert started(table) == {"x": 1, "y": 1}


def test_groups_lists_idle_group_with_plan_after_running_one() -> None:
    table = backlog()
    table.entry(*[plan(group, max_running=9) for group in "xba"])
    started(table)
    assert [it.name for it in table.ask(Groups("/a", 3))] == ["x", "y", "a"]


def test_plan_neither_refills_nor_freezes_bucket() -> None:
    table = backlog(rate_per_group="100/h")
    assert started(table) == {"x": 1, "y": 1}
    table.do(plan("x", rate="5/s"))
    assert started(table) == {}
    table.pass_ms(200)
    assert started(table) == {"x": 1}
    table.do(plan("x"))
    table.pass_ms(35_990)
    assert started(table) == {"y": 1}
    table.pass_ms(10)
    assert started(table) == {"x": 1}


def test_plan_limits_leases_that_a_change_moves_to_empty_queue() -> None:
    table = backlog()
    table.do(plan("x", "/b", max_running=1))
    held = [row for row in table.claim("/a", limit=4) if row.group == "x"]
    moves = [change(row, queue="/b", arrival=op.LEASE, ms=1_000) for row in held]
    assert len(table.refused(modify(changes=moves))) == 1


def test_plan_gives_each_batch_one_group() -> None:
    table = backlog(batch_size=4)
    table.do(plan("x", max_running=1))
    claim = op.Claim(None, "w1", ("/a",), 1_000, 9, False, batch_queues=("/a",))
    assert "".join(row.group for row in table.do(claim).tasks) == "xxxxyyyyyyyy"


def test_burst_of_groups_does_not_lift_rate_of_queue() -> None:
    table = backlog(rate="2/s", rate_per_group="100/h", burst=100)
    for _ in range(3):
        assert started(table) == {"x": 1, "y": 1}
        table.pass_ms(1_000)


@pytest.mark.parametrize(("setting", "count"), [("rate", 1), ("rate_per_group", 6)])
def test_plan_gets_burst_unless_that_is_for_whole_queue(setting: str, count: int) -> None:
    table = backlog(burst=6, **{setting: "100/h"})
    table.do(plan("x", rate="10/h"))
    assert started(table)["x"] == count


def test_plans_have_share_for_each_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plans, "MAX_PLANS", 2)
    monkeypatch.setattr(plans, "MAX_PREFIX_PLANS", 1)
    table = TaskTable()
    queues = ["/a/1", "/a/2", "/b", "/c", "/a/1"]
    outcomes = [table.do(plan("x", queue, rate="1/s")) for queue in queues]
    assert [getattr(it, "code", "") for it in outcomes] == ["", "store_full", "", "store_full", ""]
    assert table.entry(plan("x", "/a/1"), plan("x", "/a/2", rate="1/s")) == [Done(), Done()]
