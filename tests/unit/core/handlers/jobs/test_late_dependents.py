"""``after`` follows a task that was replaced before the dependent was inserted."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, modify, restricted

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.field_types import NEEDS_RESULT, with_fields
from raftq_cluster.core.handlers.jobs import replacements
from raftq_cluster.core.restore import restore
from raftq_cluster.core.rules import FIRST
from raftq_cluster.core.tables.idempotency import WINDOW_MS


def load(table: TaskTable, *ids: str, key: str = "k") -> None:
    """Insert tasks with one key, each of which replaces the one before."""
    options = op.InsertOptions(key_rule=op.REPLACE)
    for id_ in ids:
        table.insert("/load", id_, optional=with_fields((), key=key), options=options)


def awaited(table: TaskTable, *after: str, **fields: Any) -> str:
    return table.insert("/publish", options=op.InsertOptions(after=after), **fields).after


def test_after_waits_for_latest_replacement_also_after_restart() -> None:
    table = TaskTable()
    load(table, "a", "b", "c", "d")
    table.machine = restore(table.machine.snapshot())
    assert [awaited(table, *ids) for ids in ("a", "b", "d", "ac")] == ["d"] * 4


def test_after_ignores_replaced_task_in_first_format() -> None:
    table = TaskTable()
    table.machine.rules = FIRST
    load(table, "a", "b")
    assert (awaited(table, "a"), len(table.machine.keys)) == ("", 0)


def test_after_of_change_waits_for_replacement() -> None:
    table = TaskTable()
    load(table, "a", "b")
    changed = table.change(table.insert("/publish"), options=op.ChangeOptions(after=("a",)))
    assert changed.after == "b"


def test_after_remembers_each_replacement_for_five_minutes() -> None:
    table = TaskTable()
    load(table, "a", "b", "c")
    table.pass_ms(WINDOW_MS - 1)
    load(table, "d")
    table.pass_ms(1)
    assert (awaited(table, "b"), awaited(table, "c")) == ("", "d")
    table.pass_ms(WINDOW_MS)
    assert len(table.machine.keys) == 0


def test_after_does_not_wait_for_later_use_of_key() -> None:
    table = TaskTable()
    load(table, "a", "b")
    table.delete(table.claim_one("/load"))
    load(table, "c")
    assert awaited(table, "a") == ""


def test_after_waits_for_new_task_that_reuses_replaced_id() -> None:
    table = TaskTable()
    load(table, "a", "b")
    table.insert("/other", "a")
    assert awaited(table, "a") == "a"


def test_after_waits_for_insert_of_same_request_that_reuses_replaced_id() -> None:
    table = TaskTable()
    load(table, "a", "b")
    dependent = op.Insert("/publish", "dependent", options=op.InsertOptions(after=("a",)))
    table.do(modify(inserts=[op.Insert("/other", "a"), dependent]))
    assert table.task("dependent").after == "a"


def test_after_keeps_replacements_of_reused_id_apart() -> None:
    table = TaskTable()
    load(table, "a", "b", "c")
    load(table, "a", "x", key="other")
    load(table, "d")
    assert (awaited(table, "a"), awaited(table, "b")) == ("x", "d")


def test_after_follows_running_task_until_it_has_finished() -> None:
    table = TaskTable()
    load(table, "a")
    table.claim_one("/load")
    load(table, "b")
    assert awaited(table, "a") == "b"
    table.change(table.task("a"), queue="/load/done/gc=0", arrival=op.DELAY, ms=60_000)
    assert awaited(table, "a") == ""


def test_task_that_needs_results_follows_only_a_task_that_is_gone() -> None:
    table = TaskTable()
    load(table, "running")
    table.claim_one("/load")
    load(table, "gone", "latest")
    optional = with_fields((), after_needs=NEEDS_RESULT)
    assert awaited(table, "running", optional=optional) == "running"
    assert awaited(table, "gone", optional=optional) == "latest"


def test_after_hides_replacement_from_token_that_may_not_read_it() -> None:
    table = TaskTable()
    load(table, "a", "b")
    insert = op.Insert("/publish", "p", options=op.InsertOptions(after=("a",)))
    outcome: Any = table.do(restricted((("/publish", permissions.ALL),), modify(inserts=[insert])))
    assert (outcome.inserted[0].after, table.task("p").after) == ("", "b")


def test_replacement_records_have_a_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replacements, "MAX_RECORDS_BYTES", 1_000)
    table = TaskTable()
    load(table, *"abcdefgh")
    assert table.machine.keys.size_bytes < 3_000
