"""How many tasks of each group a queue hands out in a time: the setting ``rate_per_group``."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, renew, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Imported
from raftq_cluster.core.queries import GroupUse
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import END, HEAD, QUEUE_THROTTLED
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.tables import rate_tokens

LEASE = {"arrival": op.LEASE, "ms": 5_000}


def set_rate(table: TaskTable, rate: str | None, pattern: str = "/a") -> None:
    configure = op.Configure(op.CONFIGURE, "", b"", pattern, "fifo", None, None)
    table.do(configure._replace(rate_per_group=rate))


def table_of(*groups: str, rate: str = "2/s") -> TaskTable:
    table = TaskTable()
    set_rate(table, rate)
    for number, group in enumerate(groups):
        table.insert("/a", f"{group}{number}", group=group)
    return table


def taken(table: TaskTable) -> list[str]:
    return [row.id for row in table.claim("/a", limit=1_000, lease_ms=90_000)]


def test_each_group_has_its_own_tokens_and_tasks_without_a_group_need_none() -> None:
    table = table_of(*"xxxxyyy", "", "", "")
    assert taken(table) == ["x0", "y4", "7", "x1", "y5", "8", "9"]
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert table.machine.next_due_ms() == table.now_ms + 500
    table.pass_ms(499)
    assert (table.ready, taken(table)) == ({}, [])
    table.pass_ms(1)
    assert table.ready == {"/a": 3}
    assert taken(table) == ["x2", "y6"]


def test_a_group_tells_what_it_uses_of_its_limits() -> None:
    table = table_of("x", "x", rate="1/m")
    assert table.ask(GroupUse("/a", "x")) == (0, 0)
    table.claim_one("/a")
    assert table.ask(GroupUse("/a", "x")) == (0, table.now_ms + 60_000)
    configure = op.Configure(op.CONFIGURE, "", b"", "/a", "fifo", None, None)
    table.do(configure._replace(running_max_per_group=5))
    assert table.ask(GroupUse("/a", "x")) == (1, 0)
    assert table.ask(GroupUse("/b", "x")) == (0, 0)


def test_a_task_of_a_resting_group_waits_wherever_it_comes_from() -> None:
    table = table_of("x", rate="1/m")
    table.delete(table.claim_one("/a"))  # the queue has no tasks now
    table.insert("/a", "new", group="x")
    table.insert("/b", "moved", group="x")
    table.change(table.task("moved"), queue="/a")
    assert taken(table) == []
    table.delete(table.task("new"))
    table.pass_ms(60_000)
    assert taken(table) == ["moved"]


def test_a_change_with_a_lease_needs_a_token_and_a_late_renewal_does_not() -> None:
    table = table_of(*"xxxy", rate="1/m")
    both = [change(table.task(id_), **LEASE) for id_ in ("x0", "x1", "y3")]
    (failed,) = table.refused(modify(changes=both))
    assert failed.id == "x1"
    late = table.change(table.task("x0"), **LEASE)
    assert taken(table) == ["y3"]
    table.pass_ms(5_000)
    (late,) = table.do(renew(target(late), lease_ms=5_000)).renewed
    assert taken(table) == []


def test_another_rate_counts_at_once() -> None:
    table = table_of(*"xxxx", rate="1/h")
    assert taken(table) == ["x0"]
    table.pass_ms(1_000)
    set_rate(table, "1/s")
    assert table.ready == {"/a": 3}
    assert taken(table) == ["x1"]
    set_rate(table, None)
    assert taken(table) == ["x2", "x3"]


def test_a_restored_machine_has_the_same_resting_groups() -> None:
    table = table_of(*"xxyyz", rate="1/m")
    assert taken(table) == ["x0", "y2", "z4"]
    table.insert("/a", "z", group="w")
    digest = table.machine.digest()
    table.machine = restore(table.machine.snapshot())
    assert table.machine.digest() == digest
    assert taken(table) == ["z"]
    table.pass_ms(60_000)
    assert taken(table) == ["x1", "y3"]


def test_of_very_many_groups_the_first_ones_get_a_token_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rate_tokens, "KEPT_MAX", 1)
    table = table_of(*"xxyy", rate="1/m")
    assert taken(table) == ["x0", "y2"]
    table.pass_ms(1)
    assert taken(table) == ["x1"]


def test_of_very_many_groups_some_go_on_with_each_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Machine, "groups_max", 2)
    table = table_of(*"vvwwxxyyzz", rate="1/m")
    assert len(taken(table)) == 5
    table.now_ms += 60_000
    free = []
    while table.machine.has_work_due(table.now_ms):
        table.pass_ms(0)
        free.append(table.ready["/a"])
    assert free == [2, 4, 5]


def test_of_very_many_groups_some_follow_another_rate_with_each_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Machine, "groups_max", 2)
    table = table_of(*"xxyyzz", rate="1/h")
    assert len(taken(table)) == 3
    set_rate(table, None)
    assert (table.ready, table.machine.is_behind()) == ({"/a": 2}, True)
    table.pass_ms(0)
    assert (table.ready, table.machine.is_behind()) == ({"/a": 3}, False)


def test_a_snapshot_with_a_token_of_no_queue_is_refused() -> None:
    head, *_ = next(iter(Machine().snapshot()))
    assert head[0] == HEAD
    with pytest.raises(MachineError, match="unknown queue waits for a rate token"):
        restore([[head, (QUEUE_THROTTLED, "/a", 5), (END, 2)]])


def test_an_import_does_not_ask_for_entries_that_let_groups_go_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Machine, "groups_max", 1)
    table = table_of(*"xyz", rate="1/h")
    for row in table.claim("/a", limit=3):
        table.delete(row)
    table.configure("/a")
    assert table.machine.is_behind()
    assert table.do(op.Import(op.IMPORT, "begin", "file", 9)) == Imported(0)
    assert not table.machine.is_behind()
