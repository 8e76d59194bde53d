"""Listings and statistics: what queries answer. Cases 3, 10-12 and 31-36 of EntroQ's."""

from collections.abc import Generator
from typing import Any

import pytest
from tests.support.state_machine.doc_table import transact
from tests.support.state_machine.task_table import START_MS, TaskTable, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.queries import reads
from raftq_cluster.core.outcomes import QueueStats, QueueTotals
from raftq_cluster.core.stored_value import Stored
from raftq_cluster.core.transitions import stored_values

NAMES = ("/a/one", "/a/two", "/b/key=value", "/c")


def filled() -> TaskTable:
    """One task in the first queue, two in the second, …"""
    table = TaskTable()
    for number, name in enumerate(NAMES, start=1):
        for _ in range(number):
            table.insert(name)
    return table


def counts(rows: list[QueueStats]) -> dict[str, int]:
    return {row.name: row.tasks for row in rows}


def test_queues_query_deduplicates_matches() -> None:
    found = filled().queues("/a/t", "/a", "/a/", names=["/c", "/a/one", "/c"])
    assert [row.name for row in found] == ["/a/one", "/a/two", "/c"]


def test_queues_query_returns_counts_sorted_by_name() -> None:
    assert [(row.name, row.tasks) for row in filled().queues()] == [
        ("/a/one", 1), ("/a/two", 2), ("/b/key=value", 3), ("/c", 4),
    ]  # fmt: skip


@pytest.mark.parametrize("name", NAMES)
def test_queues_query_by_exact_name_returns_only_that_queue(name: str) -> None:
    assert counts(filled().queues(names=[name])) == {name: NAMES.index(name) + 1}


def test_queues_query_skips_unknown_names() -> None:
    assert counts(filled().queues(names=["/c", "/none", "/a/one"])) == {"/a/one": 1, "/c": 4}


def test_queues_query_matches_prefix() -> None:
    assert counts(filled().queues("/a")) == {"/a/one": 1, "/a/two": 2}


def test_queues_query_unites_prefixes_and_names() -> None:
    assert set(counts(filled().queues("/b", "/a/t", names=["/c"]))) == set(NAMES[1:])


@pytest.mark.parametrize(
    ("prefixes", "names"), [((), ()), (("/a",), ("/b/key=value", "/c")), (("/b",), NAMES)]
)
def test_queues_query_begins_at_start(prefixes: tuple[str, ...], names: tuple[str, ...]) -> None:
    found = filled().ask(queries.Queues(prefixes, names, 2, start="/a/two"))
    assert [row.name for row in found] == ["/a/two", "/b/key=value"]


def test_queues_query_of_schedules_lists_only_their_queues_with_tasks() -> None:
    table = filled()
    inserts = [op.Insert(f"/{app}/raftq-schedules", app) for app in "ab"]
    table.do(op.with_header(modify(inserts=inserts), is_scheduler=True))
    table.delete(table.task("a"))
    found = table.ask(queries.Queues((), (), 9, of_schedules=True))
    assert counts(found) == {"/b/raftq-schedules": 1}
    assert list(table.machine.schedule_queues) == ["/b/raftq-schedules"]


def test_queues_query_with_unmatched_prefix_is_empty() -> None:
    assert filled().queues("/x") == []


@pytest.mark.parametrize("limit", [0, 2, 4, 9])
def test_queues_query_limit_keeps_first_names(limit: int) -> None:
    assert [row.name for row in filled().queues(limit=limit)] == list(NAMES[:limit])


def test_queues_query_omits_emptied_queue() -> None:
    table = TaskTable()
    table.delete(table.insert("/a"))
    assert table.queues() == []
    assert table.queues(names=["/a"]) == []


def test_queues_query_omits_queue_with_only_settings() -> None:
    table = TaskTable()
    table.configure("/a", paused=True)
    assert table.queues(names=["/a"]) == []


def test_stats_separate_ready_claimed_and_delayed() -> None:
    table = TaskTable()
    table.insert("/a")
    table.insert("/a")
    at = table.stats("/a").oldest_ready_at
    assert table.stats("/a") == QueueStats(
        "/a", 2, 2, 0, 0, 0, at, "random", False, claimable=2, claimable_since=at, demand=2
    )
    table.insert("/a", arrival=op.DELAY, ms=9_000)
    table.claim_one("/a")
    stats = table.stats("/a")
    assert (stats.tasks, stats.ready, stats.claimed, stats.delayed) == (3, 1, 1, 1)
    assert stats.max_claims == 1


def test_stats_max_claims_tracks_claims_moves_and_deletes() -> None:
    table = TaskTable()
    table.insert("/a", "often")
    table.insert("/b", "once")
    for _ in range(3):
        row = table.claim_one("/a")
        row = table.change(row, arrival=op.DELAY)
    table.claim_one("/b")
    assert [table.stats(name).max_claims for name in ("/a", "/b")] == [3, 1]
    row = table.change(row, queue="/b")
    assert table.stats("/b").max_claims == 3
    table.delete(row)
    assert table.stats("/b").max_claims == 1


def test_tasks_query_separates_delayed_from_claimed() -> None:
    table = TaskTable()
    table.insert("/a", "late", arrival=op.DELAY, ms=2_000)
    for number in range(10):
        table.insert("/a")
        table.claim_one("/a", lease_ms=10_000 * (number + 1))
    (row,) = table.ask(queries.Tasks("/a", "", (), 9, omit_values=True, state="delayed"))
    assert row.id == "late"
    assert len(table.ask(queries.Tasks("/a", "", (), 99, omit_values=True, state="claimed"))) == 10


def test_stats_count_task_released_with_delay_as_delayed() -> None:
    table = TaskTable()
    table.insert("/a")
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=5_000)
    stats = table.stats("/a")
    assert (stats.ready, stats.claimed, stats.delayed) == (0, 0, 1)


def test_stats_oldest_ready_at_is_accurate_to_a_second() -> None:
    table = TaskTable()
    assert table.insert("/a", "old").at == START_MS
    table.now_ms += 60_000
    table.insert("/a", "young")
    oldest = table.stats("/a").oldest_ready_at
    assert oldest is not None
    assert START_MS - 1_024 < oldest <= START_MS
    table.delete(table.task("old"))
    oldest = table.stats("/a").oldest_ready_at
    assert oldest is not None
    assert table.now_ms - 1_024 < oldest <= table.now_ms
    table.claim_one("/a")
    assert table.stats("/a").oldest_ready_at is None


def test_tasks_query_filters_by_state() -> None:
    table = TaskTable()
    for id_ in ("held", "ready"):
        table.insert("/a", id_)
    table.configure("/a", order="fifo")
    table.claim_one("/a")
    table.insert("/a", "late", arrival=op.DELAY, ms=1_000)
    for state, id_ in (("claimed", "held"), ("ready", "ready"), ("delayed", "late")):
        for ids in ((), ("held", "ready", "late")):
            rows = table.ask(queries.Tasks("/a", "", ids, 9, omit_values=True, state=state))
            assert [row.id for row in rows] == [id_]


def test_stuck_query_finds_paused_and_unclaimed_queues() -> None:
    table = TaskTable()
    table.insert("/paused")
    table.pass_ms(1)
    for queue in ("/old", "/old/err"):
        table.insert(queue)
    table.pass_ms(60_000)
    table.insert("/new")
    table.configure("/paused", paused=True)
    table.insert("/late", arrival=op.DELAY, ms=1_000)
    query = queries.StuckQueues(table.now_ms - 30_000, 9)
    assert [row.name for row in table.ask(query)] == ["/old", "/paused"]
    assert [row.name for row in table.ask(query._replace(limit=1))] == ["/old"]


def test_stuck_query_tells_when_the_pause_of_a_group_ran_out() -> None:
    table = TaskTable()
    table.insert("/a", group="g")
    table.do(op.PauseGroup(None, "/a", "g", True, 1_000))
    table.pass_ms(1_000)
    table.do(op.Tick())
    (row,) = table.ask(queries.StuckQueues(table.now_ms, 9))
    assert row.resumed_at == table.now_ms


def test_stuck_query_scans_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "MAX_SCANNED", 2)
    table = filled()
    table.configure("*", paused=True)
    ended = table.tasks("/a/one")[0]
    query = queries.StuckQueues(table.now_ms, 3)
    steps, found = table.ask_in_steps(query, lambda step: step or table.delete(ended))
    assert steps == 2
    assert [row.name for row in found] == ["/a/two", "/b/key=value"]


def test_largest_queues_query_ranks_and_totals_incrementally(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 3)
    table = filled()
    for queue in ("/a/two/err", "/a/two/done/gc=0"):
        table.insert(queue)
    table.configure("/b/*", paused=True)
    table.claim_one("/c")
    ended = table.tasks("/a/one")[0]
    query = queries.LargestQueues((), (), 2)
    steps, (total, found) = table.ask_in_steps(query, lambda step: step or table.delete(ended))
    assert steps == 2
    assert counts(found) == {"/c": 4, "/b/key=value": 3}
    oldest = table.stats("/a/two").oldest_ready_at
    assert total == QueueTotals(
        6, 6, 3, 1, 0, 1, 1, oldest, claimable=6, claimable_since=oldest, demand=7
    )


def test_queues_query_scans_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 2)
    table = filled()
    last = table.tasks("/b/key=value")
    query = queries.Queues((), (), 9)
    steps, found = table.ask_in_steps(query, lambda _: [table.delete(row) for row in last])
    assert steps == 1
    assert [row.name for row in found] == ["/a/one", "/a/two", "/c"]


def rest_of(listing: Generator[None, None, Any]) -> Any:
    """Let a listing come to its end, and give it."""
    while True:
        try:
            next(listing)
        except StopIteration as ended:
            return ended.value


def test_tasks_query_includes_task_that_changes_state_during_scan() -> None:
    table = TaskTable()
    for number in range(3 * reads.MIN_TASK_BATCH):
        table.insert("/a", f"{number:03d}", arrival=op.DELAY, ms=1_000 if number == 150 else 9_000)
    table.insert("/a", "held")
    table.claim_one("/a", lease_ms=600_000)
    listing = table.machine.query_in_steps(
        queries.Tasks("/a", "", (), 100, omit_values=True, state="claimed"), table.now_ms
    )
    next(listing)
    table.pass_ms(1_000)
    table.claim_one("/a", lease_ms=600_000)  # behind what was looked at
    assert "held" in [row.id for row in rest_of(listing)]


def test_tasks_query_returns_tasks_in_every_state() -> None:
    table = TaskTable()
    rows = [table.insert("/a", arrival=op.DELAY, ms=ms) for ms in (0, 10, 5_000)]
    table.insert("/b")
    assert sorted(table.tasks("/a")) == sorted(rows)


def test_tasks_query_by_ids_keeps_request_order_across_queues() -> None:
    table = TaskTable()
    rows = {name: table.insert(f"/{name}", name, value=name.encode()) for name in ("a", "b", "c")}
    assert table.tasks(ids=["c", "none", "a"]) == [rows["c"], rows["a"]]
    assert table.tasks("/a", ids=["c", "a"]) == [rows["a"]]


def test_tasks_query_omit_values_keeps_other_fields() -> None:
    table = TaskTable()
    row = table.insert("/a", value=b"12")
    assert table.tasks("/a", omit_values=True) == [row._replace(value=b"")]
    assert table.tasks("/a") == [row]


def test_tasks_query_limit_applies_after_filter() -> None:
    table = TaskTable()
    for _ in range(5):
        table.insert("/a")
    held = table.claim_one("/a", claimant="w2")
    assert table.tasks("/a", claimant="w2", limit=1) == [held]
    assert len(table.tasks("/a", limit=3)) == 3


def test_tasks_query_by_claimant_returns_only_live_leases() -> None:
    table = TaskTable()
    table.insert("/a")
    held = table.claim_one("/a", claimant="w2", lease_ms=1_000)
    assert table.tasks("/a", claimant="w2") == [held]
    assert table.tasks("/a", claimant="w1") == []
    assert table.tasks(claimant="w2", ids=[held.id]) == [held]
    table.pass_ms(1_000)
    assert table.tasks("/a", claimant="w2") == []
    assert table.tasks(claimant="w2", ids=[held.id]) == []


def test_tasks_query_without_queue_or_ids_is_empty() -> None:
    assert filled().tasks() == []


def test_time_query_is_monotonic() -> None:
    table = TaskTable()
    table.pass_ms(5_000)
    assert table.ask(queries.Time()) == START_MS + 5_000
    table.now_ms = START_MS
    assert table.ask(queries.Time()) == START_MS + 5_000
    table.now_ms = START_MS + 9_000
    assert table.ask(queries.Time()) == START_MS + 9_000


def test_usage_counts_tasks_and_bytes_of_values_and_errors() -> None:
    table = TaskTable()
    row = table.insert("/a", value=b"12345", err="é!")
    assert table.machine.usage() == (1, 7, 0, 0)
    row = table.change(row, value=b"1")
    assert table.machine.usage() == (1, 3, 0, 0)
    table.delete(row)
    assert table.machine.usage() == (0, 0, 0, 0)


def test_digest_query_returns_machine_digest() -> None:
    table = TaskTable()
    assert table.ask(queries.Digest()) == table.machine.digest()
    assert len(table.machine.digest()) == 32


def test_delayed_tasks_are_counted_and_listed_by_cause() -> None:
    table = TaskTable()
    table.insert("/a", "scheduled", arrival=op.DELAY, ms=9_000)
    table.insert("/a", "retrying", arrival=op.DELAY, ms=1_000, err="boom")
    stats = table.stats("/a")
    assert (stats.delayed, stats.retrying, stats.blocked) == (2, 1, 0)
    for state, ids in {"scheduled": ["scheduled"], "retrying": ["retrying"], "blocked": []}.items():
        rows = table.ask(queries.Tasks("/a", "", (), 9, omit_values=True, state=state))
        assert [row.id for row in rows] == ids


def test_task_with_dependency_is_blocked_even_if_it_has_an_error() -> None:
    table = TaskTable()
    first = table.insert("/first")
    table.do(transact(inserts=[op.Insert("/a", "next", err="boom")], links=[(0, (first.id,))]))
    blocked = queries.Tasks("/a", "", (), 9, omit_values=True, state="blocked")
    assert [row.id for row in table.ask(blocked)] == ["next"]
    assert (table.stats("/a").blocked, table.stats("/a").retrying) == (1, 0)
    table.delete(first)
    assert (table.stats("/a").ready, table.stats("/a").blocked) == (1, 0)
    table.claim_one("/a")
    assert (table.stats("/a").claimed, table.stats("/a").retrying) == (1, 0)


def test_statuses_are_those_of_the_named_tasks_in_one_queue() -> None:
    table, options = TaskTable(), op.ChangeOptions(status=b"1")
    for id_, queue in {"a": "/q", "elsewhere": "/r", "unnamed": "/q"}.items():
        table.change(table.insert(queue, id_), options=options)
    table.insert("/q", "none")
    query = queries.Statuses("/q", ("a", "elsewhere", "none", "missing"))
    assert table.ask(query) == [("a", b"1", False)]


def test_largest_uses_count_values_on_disk_only_on_request():
    table = TaskTable()
    table.insert("/memory", value=bytes(1_000))
    task = table.machine.tasks[table.insert("/disk", value=bytes(5_000)).id]
    stored_values.swap_value(table.machine, task, task.value, Stored.at(1, 0, 0, 5_000))
    for with_disk, names in ((False, ["/memory", "/disk"]), (True, ["/disk", "/memory"])):
        assert [use.name for use in table.ask(queries.LargestUses(with_disk, 9))] == names
