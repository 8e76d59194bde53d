"""How many tasks of each group a queue hands out in a time: the setting ``rate_per_group``."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, renew, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Imported
from raftq_cluster.core.queries import Groups
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import END, HEAD, QUEUE_THROTTLED
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.tables.claim_order.rates import WAKE_MS
from raftq_cluster.core.tables.indexes import rate_tokens

LEASE = {"arrival": op.LEASE, "ms": 5_000}


def set_rate(table: TaskTable, rate: str | None, pattern: str = "/a") -> None:
    configure = op.Configure(None, "", pattern, op.Settings(order="fifo", rate_per_group=rate))
    table.do(configure)


def table_of(*groups: str, rate: str = "2/s") -> TaskTable:
    table = TaskTable()
    set_rate(table, rate)
    for number, group in enumerate(groups):
        table.insert("/a", f"{group}{number}", group=group)
    return table


def taken(table: TaskTable) -> list[str]:
    return [row.id for row in table.claim("/a", limit=1_000, lease_ms=90_000)]


def test_rate_per_group_limits_each_group_and_ungrouped_tasks_as_one() -> None:
    table = table_of(*"xxxxyyy", "", "", "")
    assert taken(table) == ["x0", "y4", "7", "x1", "y5", "8"]
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert table.machine.next_due_ms() == table.now_ms + 500
    table.pass_ms(499)
    assert (table.ready, taken(table)) == ({}, [])
    table.pass_ms(1)
    assert table.ready == {"/a": 4}
    assert taken(table) == ["9", "x2", "y6"]


def test_groups_reports_next_token() -> None:
    table = table_of("x", "x", rate="1/m")
    assert table.ask(Groups("/a"))[0].next_claim_at == 0
    table.claim_one("/a")
    assert table.ask(Groups("/a"))[0].next_claim_at == table.now_ms + 60_000


def test_rate_per_group_throttles_inserted_and_moved_tasks() -> None:
    table = table_of("x", rate="1/m")
    table.delete(table.claim_one("/a"))  # the queue has no tasks now
    table.insert("/a", "new", group="x")
    table.insert("/b", "moved", group="x")
    table.change(table.task("moved"), queue="/a")
    assert taken(table) == []
    table.delete(table.task("new"))
    table.pass_ms(60_000)
    assert taken(table) == ["moved"]


def test_rate_per_group_charges_leasing_change_but_not_late_renewal() -> None:
    table = table_of(*"xxxy", rate="1/m")
    both = [change(table.task(id_), **LEASE) for id_ in ("x0", "x1", "y3")]
    (failed,) = table.refused(modify(changes=both))
    assert failed.id == "x1"
    late = table.change(table.task("x0"), **LEASE)
    assert taken(table) == ["y3"]
    table.pass_ms(5_000)
    (late,) = table.do(renew(target(late), lease_ms=5_000)).renewed
    assert taken(table) == []


def test_rate_per_group_change_applies_immediately() -> None:
    table = table_of(*"xxxx", rate="1/h")
    assert taken(table) == ["x0"]
    table.pass_ms(1_000)
    set_rate(table, "1/s")
    assert table.ready == {"/a": 3}
    assert taken(table) == ["x1"]
    set_rate(table, None)
    assert taken(table) == ["x2", "x3"]


def test_rate_per_group_throttling_survives_restore() -> None:
    table = table_of(*"xxyyz", rate="1/m")
    assert taken(table) == ["x0", "y2", "z4"]
    table.insert("/a", "z", group="w")
    digest = table.machine.digest()
    table.machine = restore(table.machine.snapshot())
    assert table.machine.digest() == digest
    assert taken(table) == ["z"]
    table.pass_ms(60_000)
    assert taken(table) == ["x1", "y3"]


def test_rate_per_group_evicts_oldest_groups_above_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rate_tokens, "MAX_KEPT", 1)
    table = table_of(*"xxyy", rate="1/m")
    assert taken(table) == ["x0", "y2"]
    table.pass_ms(1)
    assert taken(table) == ["x1"]


def test_rate_per_group_unthrottles_bounded_number_of_groups_per_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Machine, "max_groups", 2)
    table = table_of(*"vvwwxxyyzz", rate="1/m")
    assert len(taken(table)) == 5
    table.now_ms += 60_000
    free = []
    while table.machine.has_work_due(table.now_ms):
        table.pass_ms(0)
        free.append(table.ready["/a"])
    assert free == [2, 4, 5]


def test_rate_per_group_change_updates_bounded_number_of_groups_per_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Machine, "max_groups", 2)
    table = table_of(*"xxyyzz", rate="1/h")
    assert len(taken(table)) == 3
    set_rate(table, None)
    assert (table.ready, table.machine.is_behind()) == ({"/a": 2}, True)
    table.pass_ms(0)
    assert (table.ready, table.machine.is_behind()) == ({"/a": 3}, False)


def test_restore_rejects_rate_token_of_unknown_queue() -> None:
    head, *_ = next(iter(Machine().snapshot()))
    assert head[0] == HEAD
    with pytest.raises(MachineError, match="unknown queue waits for a rate token"):
        restore([[head, (QUEUE_THROTTLED, "/a", 5), (END, 2)]])


def test_import_begin_clears_pending_group_unthrottling(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Machine, "max_groups", 1)
    table = table_of(*"xyz", rate="1/h")
    for row in table.claim("/a", limit=3):
        table.delete(row)
    table.configure("/a")
    assert table.machine.is_behind()
    assert table.do(op.Import("begin", "file", 9)) == Imported(0)
    assert not table.machine.is_behind()


def test_throttled_group_wakes_at_the_same_time_with_and_without_an_entry() -> None:
    table = table_of(*"xx", rate="1/h")
    table.pass_ms(1)  # the next token is due between two wake-up times
    assert taken(table) == ["x0"]
    table.delete(table.task("x0"))
    table.now_ms += 3_600_000
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert taken(table) == []
    table.pass_ms(WAKE_MS - 1)
    assert taken(table) == ["x1"]


def test_rate_removal_wakes_a_group_whose_bucket_has_just_refilled() -> None:
    table = table_of(*"xx", rate="1/h")
    table.pass_ms(1)  # the bucket is forgotten before the group's wake-up time
    assert taken(table) == ["x0"]
    table.delete(table.task("x0"))
    table.pass_ms(3_600_000)
    set_rate(table, None)
    assert taken(table) == ["x1"]


def test_used_tokens_are_forgotten_after_the_last_limit_is_removed() -> None:
    table = table_of("x", rate="1/s")
    assert taken(table) == ["x0"]
    set_rate(table, None)
    table.pass_ms(1_000)
    assert list(table.machine.rate_limits.items()) == []


@pytest.mark.parametrize("setting", ["rate", "rate_per_group"])
@pytest.mark.parametrize(("burst", "most"), [(None, 13), (1, 7)])
def test_burst_limits_claims_in_any_second(setting: str, burst: int | None, most: int) -> None:
    table, times = TaskTable(), list[int]()
    table.configure("/a", burst=burst, **{setting: "7/s"})
    for _ in range(21):
        table.insert("/a", group="x")
    while len(times) < 21:
        times += [table.now_ms] * len(taken(table))
        table.pass_ms((table.machine.next_due_ms() or 0) - table.now_ms)
    assert max(sum(start <= ms < start + 1_000 for ms in times) for start in times) == most
    assert times[-1] - times[0] <= 20 * 143  # hardly any of the rate is wasted
