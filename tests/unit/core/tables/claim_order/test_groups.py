"""Groups of a queue take turns, and no more tasks of one are held than may be."""

from collections.abc import Sequence
from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, renew, target

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import LostTask
from raftq_cluster.core.tables.claim_order.groups import GroupedReady


def table_of(*groups: str, order: str = "fifo", max_group: int | None = None) -> TaskTable:
    """A queue with a task for each of these names, whose ids are name and number."""
    table = TaskTable()
    limit = {"max_running_per_group": max_group}
    table.do(op.Configure(None, "", "/a", op.Settings(order=order, **limit)))
    for number, group in enumerate(groups):
        table.insert("/a", f"{group}{number}", group=group)
    return table


def taken(table: TaskTable, limit: int = 1_000) -> Sequence[str]:
    return [row.id for row in table.claim("/a", limit=limit)]


def test_claim_serves_groups_round_robin_in_fifo_order() -> None:
    table = table_of(*"xxxxyyz")
    assert taken(table, 2) == ["x0", "y4"]
    assert taken(table) == ["z6", "x1", "y5", "x2", "x3"]


def test_claim_serves_returning_group_last() -> None:
    table = table_of(*"xyy")
    assert taken(table, 1) == ["x0"]
    table.insert("/a", "x9", group="x")
    assert taken(table) == ["y1", "x9", "y2"]


def test_claim_applies_priority_within_group() -> None:
    table = table_of("x", "x", "y", order="priority")
    table.insert("/a", "urgent", group="x", priority=9)
    assert taken(table) == ["urgent", "y2", "x0", "x1"]


def test_claim_serves_only_groups_with_highest_priority() -> None:
    table = table_of(*[f"tenant{number}-" for number in range(50)] * 2, order="priority")
    for number in range(6):
        table.insert("/a", f"urgent{number}", group="xy"[number // 3], priority=9)
    assert taken(table, 8) == [*[f"urgent{it}" for it in "031425"], "tenant0-0", "tenant1-1"]


def test_claim_serves_lower_priority_while_urgent_group_is_at_its_limit() -> None:
    table = table_of("x", order="priority", max_group=1)
    for id_ in ("urgent", "next"):
        table.insert("/a", id_, group="y", priority=9)
    assert taken(table) == ["urgent", "x0"]


def test_order_change_applies_priority_between_groups_and_takes_it_back() -> None:
    table = table_of(*"xxyy", order="fifo")
    for id_ in ("z1", "z2", "z3"):
        table.insert("/a", id_, group="z", priority=9)
    table.configure("/a", order="priority")
    assert taken(table, 2) == ["z1", "z2"]
    table.configure("/a", order="fifo")
    assert taken(table, 5) == ["x0", "y2", "x1", "y3", "z3"]


@pytest.mark.parametrize(
    "limit", [{"max_running_per_group": 1}, {"rate_per_group": "1/h"}, {"order": "strict"}]
)
def test_limit_per_group_applies_to_tasks_without_group(limit: dict[str, Any]) -> None:
    table = TaskTable()
    table.configure("/a", **limit)
    for _ in range(3):
        table.insert("/a")
    assert len(taken(table)) == 1


def test_new_limit_per_group_counts_held_and_retrying_tasks_without_group() -> None:
    table = table_of("", "", "")
    held = table.claim_one("/a")
    table.configure("/a", max_running_per_group=2)
    assert len(taken(table)) == 1
    table = table_of("", "", "")
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=held.at)
    table.configure("/a", order="strict")
    assert taken(table) == []


def test_collection_ignores_limits_per_group() -> None:
    table, done = TaskTable(), "/a/done/gc=0"
    table.configure("/a*", order="strict")
    for number, ms in enumerate((0, 0, 0, 0, 60_000)):
        table.insert("/a", group="xy"[number % 2] * (number > 0))
        table.change(table.claim_one("/a"), queue=done, arrival=op.DELAY, ms=ms)
    assert table.do(op.Collect(done, 9)).ended == 4


def test_claim_treats_ungrouped_tasks_as_one_group() -> None:
    table = table_of("", "", "", "x", "x")
    assert taken(table) == ["0", "x3", "1", "x4", "2"]


def test_claim_in_random_order_picks_any_task_of_next_group() -> None:
    firsts = set()
    for seed in range(20):
        table = TaskTable(seed)
        for number in range(6):
            table.insert("/a", f"{number}", group="xy"[number % 2])
        ids = taken(table)
        assert [int(id_) % 2 for id_ in ids] == [0, 1] * 3
        firsts.add(ids[0])
    assert firsts == {"0", "2", "4"}


def test_order_change_keeps_group_rotation() -> None:
    table = table_of(*"xxyy", order="random")
    table.configure("/a", order="fifo")
    assert taken(table, 2) == ["x0", "y2"]
    table.configure("/a", order="random")
    assert {id_[0] for id_ in taken(table)} == {"x", "y"}


def test_max_running_per_group_caps_claimed_tasks() -> None:
    table = table_of(*"xxxyy", "", "", max_group=1)
    assert taken(table) == ["x0", "y3", "5"]
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    table.insert("/a", "x9", group="x")
    assert table.ready == {}
    table.delete(table.task("x0"))
    assert table.ready == {"/a": 1}
    assert taken(table) == ["x1"]


def test_max_running_per_group_change_applies_immediately() -> None:
    table = table_of(*"xxxx", max_group=1)
    assert len(taken(table)) == 1
    limit = op.Configure(None, "", "/a", op.Settings(order="fifo", max_running_per_group=3))
    table.do(limit)
    assert table.ready == {"/a": 2}
    assert len(taken(table)) == 2
    table.do(limit._replace(settings=op.Settings(order="fifo")))
    assert len(taken(table)) == 1


def test_max_running_per_group_change_moves_no_group(monkeypatch: pytest.MonkeyPatch) -> None:
    table = table_of(*[f"g{number}." for number in range(50)] * 3)
    assert len(taken(table, 20)) == 20
    moved: list[str] = []
    monkeypatch.setattr(GroupedReady, "_reposition", lambda _, group: moved.append(group.name))
    for max_group, free in ((1, 30), (2, 80), (None, 130)):
        limit = {"max_running_per_group": max_group}
        table.do(op.Configure(None, "", "/a", op.Settings(order="fifo", **limit)))
        assert table.machine.queues["/a"].claimable_count(table.now_ms) == free
    assert not moved


def test_max_running_per_group_increase_keeps_rotation() -> None:
    table = table_of(*"xxyyz", max_group=1)
    assert taken(table, 2) == ["x0", "y2"]
    table.do(op.Configure(None, "", "/a", op.Settings(order="fifo", max_running_per_group=2)))
    assert taken(table) == ["z4", "x1", "y3"]


@pytest.mark.parametrize("arrival", [op.LEASE, dialect.HOLD_UNTIL])
def test_max_running_per_group_rejects_leasing_change_over_limit(arrival: int) -> None:
    table = table_of(*"xxy", max_group=1)
    lease = {"arrival": arrival, "ms": table.now_ms + 9}
    both = [change(table.task(id_), **lease) for id_ in ("x0", "x1", "y2")]
    (failed,) = table.refused(modify(changes=both))
    assert (failed.id, failed.reason) == ("x1", "claimed")
    table.do(modify(changes=[both[0], both[2]]))
    assert taken(table) == []


def test_max_running_per_group_rejects_late_renewal_at_limit() -> None:
    table = table_of(*"xx", max_group=1)
    late = table.claim_one("/a", lease_ms=10)
    table.pass_ms(10)
    table.change(table.task("x1"), arrival=op.LEASE, ms=5_000)
    assert table.do(renew(target(late))).lost == (LostTask(late.id, "claimed"),)


def test_move_keeps_task_group() -> None:
    table = table_of(*"xxy")
    for id_ in ("x0", "x1", "y2"):
        table.change(table.task(id_), queue="/b", err="boom")
    assert {row.group for row in table.ask(queries.Tasks("/b", "", (), 9, omit_values=True))} == {
        "x",
        "y",
    }
    assert {row.group for row in table.claim("/b", limit=2)} == {"x", "y"}
