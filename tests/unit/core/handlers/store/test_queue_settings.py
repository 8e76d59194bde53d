"""Settings: which pattern decides, pausing, and when changes take effect."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change_settings, claim, configure

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import (
    Done,
    Refused,
)
from raftq_cluster.core.restore import restore
from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.core.tables import settings as settings_table
from raftq_cluster.core.tables.settings import SettingsRow


def lease_ms(table: TaskTable, queue: str) -> int:
    table.insert(queue)
    return table.claim_one(queue, lease_ms=None).at - table.now_ms


def test_settings_prefer_exact_name_then_longest_prefix() -> None:
    table = TaskTable()
    for pattern, ms in (("*", 1), ("/a/b", 4), ("/a*", 2), ("/a/b*", 3)):
        table.configure(pattern, lease_ms=ms)
    queues = ("/x", "/a", "/ab", "/a/b/c", "/a/b")
    assert [lease_ms(table, queue) for queue in queues] == [1, 2, 2, 3, 4]


def test_settings_resolve_each_field_from_most_specific_pattern() -> None:
    table = TaskTable()
    table.configure("*", order="fifo", paused=True, lease_ms=9)
    table.configure("/a*", order="priority")
    table.configure("/a", paused=False)
    stats = {}
    for queue in ("/a", "/ab", "/b"):
        table.insert(queue)
        stats[queue] = (table.stats(queue).order, table.stats(queue).paused)
    assert stats == {"/a": ("priority", False), "/ab": ("priority", True), "/b": ("fifo", True)}
    assert lease_ms(table, "/a") == 9


def test_settings_pattern_with_star_matches_literal_and_prefix() -> None:
    table = TaskTable()
    table.configure("/a*", lease_ms=5)
    assert [lease_ms(table, queue) for queue in ("/a*", "/a", "/b")] == [5, 5, 60_000]


def test_configure_replaces_settings_and_removes_empty_ones() -> None:
    table = TaskTable()
    table.configure("/b", paused=True)
    table.configure("/a", order="fifo", lease_ms=5)
    table.configure("/a", lease_ms=7)
    rows = [SettingsRow("/a", None, None, 7), SettingsRow("/b", None, True, None)]
    assert table.ask(queries.AllSettings()) == rows
    table.configure("/a")
    table.configure("/none")
    assert table.ask(queries.AllSettings()) == rows[1:]


def test_change_settings_keeps_other_fields() -> None:
    table = TaskTable()
    table.configure("/a", order="fifo", paused=True, lease_ms=5)
    assert table.do(change_settings("/a", "paused", lease_ms=7)) == Done()
    assert table.ask(queries.AllSettings()) == [SettingsRow("/a", "fifo", None, 7)]
    table.do(change_settings("/a", "order", "lease_ms"))
    assert table.ask(queries.AllSettings()) == []


def test_change_settings_rejects_only_changes_that_invert_lease_bounds() -> None:
    table = TaskTable()
    table.do(change_settings("/a", max_lease_ms=10))
    refused = table.do(change_settings("/a", min_lease_ms=11))
    assert refused == Refused("invalid", "min_lease_ms 11 is above max_lease_ms 10")
    refused = table.do(change_settings("/a", lease_ms=11))
    assert refused == Refused("invalid", "lease_ms 11 is not between min_lease_ms and max_lease_ms")
    table.do(op.Configure(None, "", "/a", op.Settings(min_lease_ms=11, max_lease_ms=10)))
    assert table.do(change_settings("/a", paused=True)) == Done()


def test_configure_of_other_patterns_leaves_queue_unchanged() -> None:
    table = TaskTable()
    table.insert("/a")
    table.configure("/a", paused=True)
    for pattern in ("/ab", "/a/*", "a*", "/a*"):
        table.configure(pattern, paused=False)
        assert table.stats("/a").paused
    table.configure("/a")
    assert not table.stats("/a").paused


def test_paused_queue_blocks_claims_and_accepts_writes() -> None:
    table = TaskTable()
    table.insert("/a", "before")
    held = table.claim_one("/a")
    table.configure("/a", paused=True)
    table.insert("/a", "after")
    assert table.ready == {}
    assert table.claim("/a", "/b", limit=9) == ()
    assert not table.machine.claim_needs_entry(("/a",), table.now_ms)
    table.change(held, arrival=op.DELAY)
    assert table.ready == {}
    assert (table.stats("/a").ready, table.stats("/a").paused) == (2, True)


def test_claim_skips_paused_queue_and_serves_others() -> None:
    table = TaskTable()
    table.insert("/a")
    table.insert("/b", "b")
    table.configure("/a", paused=True)
    assert [row.id for row in table.claim("/a", "/b", limit=9)] == ["b"]


def test_resume_announces_tasks_that_arrived_while_paused() -> None:
    table = TaskTable()
    table.configure("/a", paused=True)
    table.insert("/a")
    table.insert("/a", arrival=op.DELAY, ms=1_000)
    table.pass_ms(1_000)
    assert (table.ready, table.stats("/a").ready) == ({}, 2)
    table.configure("/a", paused=False)
    assert table.ready == {"/a": 2}
    assert len(table.claim("/a", limit=9)) == 2


def test_configure_without_resume_announces_nothing() -> None:
    table = TaskTable()
    table.insert("/a")
    table.configure("/a", lease_ms=5)
    assert table.ready == {}
    table.configure("/a", paused=True)
    table.configure("/a", paused=True, lease_ms=6)
    assert table.ready == {}


def test_resume_of_queue_without_ready_tasks_announces_nothing() -> None:
    table = TaskTable()
    table.insert("/a")
    table.claim_one("/a")
    table.configure("/a", paused=True)
    table.configure("/a", paused=False)
    assert table.ready == {}


def test_settings_apply_to_queue_created_later() -> None:
    table = TaskTable()
    table.configure("/a", order="fifo")
    table.configure("/b", order="priority")
    row = table.insert("/a")
    assert table.stats("/a").order == "fifo"
    table.change(row, queue="/b")
    assert table.stats("/b").order == "priority"


def test_configure_at_pattern_limit_still_changes_and_removes_patterns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(settings_table, "MAX_PATTERNS", 2)
    table = TaskTable()
    table.configure("/a", lease_ms=5)
    table.configure("/b", lease_ms=5)
    refused = table.do(configure("/c", lease_ms=5))
    assert isinstance(refused, Refused)
    assert (refused.code, refused.limit_name) == ("store_full", "max_settings")
    table.configure("/a", lease_ms=6)
    table.configure("/b")
    table.configure("/c", lease_ms=5)
    assert [row.pattern for row in table.ask(queries.AllSettings())] == ["/a", "/c"]


def test_configure_rejection_can_be_retried_with_same_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """``store_full`` is retryable: its answer must not be kept."""
    monkeypatch.setattr(settings_table, "MAX_PATTERNS", 1)
    table = TaskTable()
    table.configure("/a", lease_ms=5)
    assert isinstance(table.do(configure("/b", lease_ms=5, key="k")), Refused)
    table.configure("/a")
    table.configure("/none")
    assert not isinstance(table.do(configure("/b", lease_ms=5, key="k")), Refused)


def test_claim_of_paused_queue_is_not_cached() -> None:
    table = TaskTable()
    table.insert("/a")
    table.configure("/a", paused=True)
    table.do(claim("/a", key="k"))
    table.configure("/a", paused=False)
    assert len(table.do(claim("/a", key="k")).tasks) == 1


def test_settings_table_put_does_not_scan_other_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    table = settings_table.SettingsTable()
    for number in range(9):
        table.put(SettingsRow(f"/a{number}*", "fifo", None, None, max_running=number), NEWEST)
    looked_at = []
    original = settings_table.SettingsRow.has_limits.fget
    assert original is not None

    def has_limits(one: settings_table.SettingsRow) -> bool:
        looked_at.append(one.max_running)
        return bool(original(one))

    monkeypatch.setattr(settings_table.SettingsRow, "has_limits", property(has_limits))
    table.put(SettingsRow("/b", "fifo", None, None), NEWEST)
    assert looked_at == [None]


def test_settings_table_resolve_caches_until_pattern_changes() -> None:
    table = settings_table.SettingsTable()
    table.put(SettingsRow("/a*", "fifo", None, None), NEWEST)
    table.put(SettingsRow("*", None, None, 5), NEWEST)
    found = table.resolve("/a/1")
    assert (found.order, found.lease_ms) == ("fifo", 5)
    assert table.resolve("/a/2") is found
    table.put(SettingsRow("*", None, None, 7), NEWEST)
    assert table.resolve("/a/1").lease_ms == 7


def fill(table: TaskTable, pattern: str) -> tuple[int, Refused]:
    """Configure new patterns until one is refused. Return how many have fitted, and the refusal."""
    for count in range(10_000):
        if isinstance(outcome := table.do(configure(pattern.format(count), order="fifo")), Refused):
            return count, outcome
    pytest.fail("settings have no limit")


def test_configure_keeps_room_for_functions_and_pauses_beside_sqs_queues() -> None:
    table = TaskTable()
    count, refused = fill(table, "/sqs/q{}")
    assert (count, refused.limit_name) == (1_000, "max_sqs_queues")
    table.configure("/sqs/q0", paused=True)
    table.configure("/sqs/*", paused=True)
    table.configure("*", paused=True)
    count, refused = fill(table, "/shop/f{}")
    assert (count, refused.limit_name, refused.limit) == (998, "max_settings", 2_000)
    assert restore(table.machine.snapshot()).digest() == table.machine.digest()


def test_configure_has_one_limit_for_all_patterns_in_first_format() -> None:
    table = TaskTable()
    table.machine.rules = FIRST
    count, refused = fill(table, "/sqs/q{}")
    assert (count, refused.detail) == (1_000, "the limit max_settings is 1000")
    assert fill(table, "/shop/f{}") == (0, refused)
