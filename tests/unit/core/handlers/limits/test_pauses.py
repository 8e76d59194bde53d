"""An operator's pause of a group, and a worker's snooze of a group or a queue."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, change, change_settings, modify

from raftq.wire.names import MAX_SNOOZE_MS
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW
from raftq_cluster.core.outcomes import Done, GroupStats, Pause, TaskRow
from raftq_cluster.core.queries import Groups
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order import pauses


def table_of(*groups: str) -> TaskTable:
    table = TaskTable()
    table.configure("/a", order="fifo")
    for number, group in enumerate(groups):
        table.insert("/a", f"{group}{number}", group=group)
    return table


def taken(table: TaskTable) -> list[str]:
    return [row.id for row in table.claim("/a", limit=99, lease_ms=9 * MAX_SNOOZE_MS)]


def pause(group: str, ms: int = 0, queue: str = "/a", *, is_paused: bool = True) -> op.PauseGroup:
    return op.PauseGroup(None, queue, group, is_paused, ms, "upgrade", is_path="*" in queue)


def snooze(
    row: TaskRow, ms: int, scope: str = "group", claimant: str = "w1", **fields: Any
) -> op.Modify:
    options = op.ChangeOptions(snooze=scope, snooze_reason="429")
    release = change(row, **{"arrival": op.DELAY, "ms": ms} | fields)._replace(options=options)
    return modify(changes=[release], claimant=claimant)


@pytest.mark.parametrize("group", ["x", ""])
def test_snooze_holds_back_group_without_touching_its_backlog(group: str) -> None:
    table = table_of(group, group, "y")
    table.do(snooze(table.claim_one("/a"), 10_000))
    table.machine = restore(table.machine.snapshot())
    assert taken(table) == ["y2"]
    table.pass_ms(9_999)
    assert (taken(table), table.task(f"{group}1").version) == ([], 0)
    table.pass_ms(1)
    assert table.ready == {"/a": 2}
    assert taken(table) == [f"{group}1", f"{group}0"]


def test_snooze_allows_other_changes_in_the_same_modification() -> None:
    table = TaskTable()
    table.insert("/a")
    other = table.insert("/b")
    release = snooze(table.claim_one("/a"), 10_000)
    both = release._replace(
        changes=[op.Change(other.id, other.version, priority=3), *release.changes]
    )
    assert [row.priority for row in table.do(both).changed] == [3, 0]


def test_snooze_of_queue_ends_only_when_it_is_resumed() -> None:
    table = table_of("x", "y", "z")
    table.do(pause("z"))
    table.do(snooze(table.claim_one("/a"), 10_000, "queue"))
    table.do(change_settings("/a", max_running=9))
    assert taken(table) == []
    stats = table.stats("/a")
    assert (stats.snoozed_until, stats.snooze_reason) == (table.now_ms + 10_000, "429")
    table.do(pause("z", queue="/b"))
    table.do(change_settings("/*", "paused"))
    assert (table.ready, sorted(taken(table))) == ({"/a": 2}, ["x0", "y1"])


def test_snooze_is_capped_and_never_shortened() -> None:
    table = table_of(*"xxxx")
    for row, ms in zip(table.claim("/a", limit=3), (3 * MAX_SNOOZE_MS, 1_000, 0), strict=True):
        table.do(snooze(row, ms))
    table.pass_ms(MAX_SNOOZE_MS - 1)
    assert taken(table) == []
    table.pass_ms(1)
    assert taken(table) == ["x3", "x0", "x1", "x2"]


@pytest.mark.parametrize("fields", [{"queue": "/b"}, {"arrival": op.LEASE}])
def test_snooze_must_release_task_in_its_queue(fields: dict[str, Any]) -> None:
    table = table_of("x")
    assert table.do(snooze(table.claim_one("/a"), 9, **fields)).code == "invalid"


def test_snooze_needs_lease() -> None:
    table = table_of("x")
    assert table.do(snooze(table.task("x0"), 9)).code == "invalid"
    assert taken(table) == ["x0"]


def test_snooze_never_ends_pause() -> None:
    table = table_of("x", "x")
    held = table.claim_one("/a")
    table.do(pause("x"))
    table.do(snooze(held, 1_000))
    table.pass_ms(1_000)
    assert taken(table) == []
    table.do(pause("x", is_paused=False))
    assert table.ready == {"/a": 2}


def test_resume_ends_snooze_too() -> None:
    table = table_of("x", "x")
    table.do(snooze(table.claim_one("/a"), 1_000))
    table.do(pause("x"))
    assert table.do(pause("x", is_paused=False)) == Done()
    assert taken(table) == ["x1", "x0"]


@pytest.mark.parametrize("group", ["x", ""])
def test_pause_holds_for_empty_queue_until_its_end(group: str) -> None:
    table = table_of()
    table.do(pause(group))
    table.do(pause(group, 500))
    table.insert("/a", "t", group=group)
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert table.machine.claim_needs_entry(["/a"], table.now_ms + 500)
    table.pass_ms(500)
    assert taken(table) == ["t"]


def test_pause_holds_back_started_workflow() -> None:
    table = table_of()
    table.insert("/a", "w", group="x", kind=WORKFLOW)
    release = change(table.claim_one("/a"), arrival=op.DELAY)
    table.do(modify(changes=[release], appends=[op.Append("w", 1, 0, b"1")]))
    table.do(pause("x"))
    table.machine = restore(table.machine.snapshot())
    assert taken(table) == []
    table.do(pause("x", is_paused=False))
    assert taken(table) == ["w"]


def test_pauses_and_snoozes_have_share_for_each_prefix(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pauses, "MAX_PAUSES", 2)
    monkeypatch.setattr(pauses, "MAX_PREFIX_PAUSES", 1)
    table = table_of(*"xyy")
    for row in table.claim("/a", limit=2):
        table.do(snooze(row, 1_000))
    assert taken(table) == ["y2"]  # the second snooze has delayed only its own task
    requests = [("x", "/a"), ("x", "/a"), ("y", "/a/b"), ("x", "/b"), ("x", "/c")]
    is_done = [table.do(pause(group, queue=queue)) == Done() for group, queue in requests]
    assert is_done == [True, True, False, True, False]


def test_groups_lists_largest_backlogs_and_paused_groups() -> None:
    table = table_of("x", "y")
    oldest_at = table.now_ms >> 10 << 10
    table.pass_ms(5_000)
    for group in "yyz":
        table.insert("/a", group=group)
    table.claim_one("/a")
    table.do(pause("idle"))
    rows = table.ask(Groups("/a", 9))
    assert [row[:3] for row in rows] == [("y", 3, 0), ("z", 1, 0), ("idle", 0, 0), ("x", 0, 1)]
    assert rows[2].pause == Pause("/a", "idle", False, 0, "upgrade")
    assert [row.oldest_ready_at for row in table.ask(Groups("/a", 1))] == [oldest_at]


def test_groups_of_queue_without_groups() -> None:
    table = table_of("", "")
    table.claim_one("/a")
    assert [row[:3] for row in table.ask(Groups("/a"))] == [("", 1, 1)]
    assert table.ask(Groups("/a", group="x")) == [GroupStats("x")]
    assert table.ask(Groups("/b")) == []


def test_pause_of_path_applies_to_all_work_queues_or_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pauses, "MAX_PREFIX_PAUSES", 3)
    table, queues = TaskTable(), ["/a/f", "/a/g/err", "/ab/f"]

    def paused(group: str) -> list[str]:
        return [it for it in [*queues, "/a/g"] if table.ask(Groups(it, group=group))[0].pause]

    assert table.do(pause("x", queue="/a/*")).code == "invalid"
    for queue in queues:
        table.insert(queue, queue)
    assert table.do(pause("x", queue="/a/*")) == table.do(pause("x", queue="/a/*")) == Done()
    assert table.do(pause("y", queue="/a/*")).code == "store_full"
    assert (paused("x"), paused("y")) == (["/a/f", "/a/g"], [])
    table.do(pause("x", queue="/ab/f"))
    table.do(pause("x", queue="/a/*", is_paused=False))
    assert paused("x") == ["/ab/f"]


def test_configure_group_removes_plans_below_path() -> None:
    table, plans = TaskTable(), [("/a/f", "x"), ("/a/g", "x"), ("/a/h", "y"), ("/ab/f", "x")]
    for queue, group in plans:
        table.do(op.ConfigureGroup(None, queue, group, op.PLAN_LIMITS, 2, "1/s"))
    table.do(op.ConfigureGroup(None, "/a", "x", op.PLAN_LIMITS, is_path=True))
    assert [it for it in plans if table.ask(Groups(it[0]))] == plans[2:]


@pytest.mark.parametrize("groups", [("x", "y", "y"), ("", "")])
def test_groups_can_be_ranked_by_retrying_tasks(groups: tuple[str, ...]) -> None:
    table = table_of(*groups)
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=1_000)
    (first,) = table.ask(Groups("/a", 1, by_retrying=True))
    assert (first.name, first.retrying) == (groups[0], 1)


def test_groups_of_empty_queue_are_its_paused_ones() -> None:
    table = TaskTable()
    table.do(pause("idle"))
    assert [row[:3] for row in table.ask(Groups("/a"))] == [("idle", 0, 0)]
