"""The tasks that free workers could claim now, and since when."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core.handlers.queries import demand, reads
from raftq_cluster.core.queries import Groups, LargestQueues, Queues

MINUTE_MS = 60_000
DAY_MS = 86_400_000


def backlog(groups: Any, **settings: Any) -> TaskTable:
    """Tasks that are a minute old."""
    table = TaskTable()
    table.configure("/a", **settings)
    for group in groups:
        table.insert("/a", group=group)
    table.pass_ms(MINUTE_MS)
    return table


def work(table: TaskTable) -> tuple[int, int | None]:
    """The claimable tasks, and their age in minutes."""
    total, (row,) = table.ask(LargestQueues((), (), 1))
    count, since = row.claimable, row.claimable_since
    assert (total.claimable, total.claimable_since) == (count, since)
    return count, since and (table.now_ms - since) // MINUTE_MS


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({}, 7),
        ({"max_running": 2}, 2),
        ({"rate": "2/s"}, 2),
        ({"max_running_per_group": 2}, 3),
        ({"rate_per_group": "2/s"}, 3),
        ({"order": "strict"}, 2),
        ({"batch_size": 2, "max_running": 2}, 4),
        ({"batch_size": 2, "max_running_per_group": 2}, 5),
    ],
)
def test_claimable_is_what_a_claim_gets(settings: Any, count: int) -> None:
    table = backlog("xxxxxxy", **settings)
    assert work(table) == (count, 1)
    assert len(table.claim("/a", limit=99, batch_queues=("/a",))) == count
    assert work(table) == (0, None)


@pytest.mark.parametrize("group", ["", "x"])
@pytest.mark.parametrize(
    "limit", ["max_running", "max_running_per_group", "rate", "rate_per_group"]
)
def test_age_excludes_wait_for_a_limit(group: str, limit: str) -> None:
    table = backlog([group] * 3, **{limit: "1/h" if "rate" in limit else 1})
    running = table.claim_one("/a", lease_ms=DAY_MS)
    table.pass_ms(60 * MINUTE_MS + 10)
    table.delete(running)
    assert work(table) == (1, 0)
    table.pass_ms(MINUTE_MS)
    assert work(table) == (1, 1)


def test_age_ignores_backlog_of_group_at_its_limit() -> None:
    table = backlog("xx", max_running_per_group=1)
    table.claim_one("/a")
    table.insert("/a", group="y")
    assert work(table) == (1, 0)


def test_age_grows_while_slow_workers_stay_below_the_limits() -> None:
    table = backlog("xxx", max_running=2, max_running_per_group=2, rate="9/s", rate_per_group="9/s")
    table.delete(table.claim_one("/a"))
    assert work(table) == (2, 1)


@pytest.mark.parametrize("scope", ["queue", "group"])
def test_snoozed_tasks_wait_from_end_of_snooze(scope: str) -> None:
    table = backlog("xx")
    release = change(table.claim_one("/a"), arrival=op.DELAY, ms=MINUTE_MS)
    release = release._replace(options=op.ChangeOptions(snooze=scope))
    table.do(modify(changes=[release], claimant="w1"))
    assert work(table) == (0, None)
    table.pass_ms(MINUTE_MS)
    assert work(table) == (2, 0)


def test_paused_tasks_wait_from_resume() -> None:
    table = backlog("x", paused=True)
    assert work(table) == (0, None)
    table.configure("/a", paused=False)
    assert work(table) == (1, 0)


def test_woken_workflow_is_claimable_at_the_limit() -> None:
    table = backlog("xx", max_running=1)
    row = table.claim_one("/a")
    sleep, start = change(row, arrival=op.DELAY, ms=1), op.Append(row.id, 1, 0, b"1")
    table.do(modify(changes=[sleep], appends=[start], claimant="w1"))
    assert work(table) == (0, None)
    table.pass_ms(MINUTE_MS + 1)
    assert work(table) == (1, 1)
    table.delete(table.claim_one("/a"))
    assert work(table) == (1, 0)


@pytest.mark.parametrize(("groups", "full"), [([""], 0), ("xxy", 2)])
def test_batch_becomes_claimable_without_a_log_entry(groups: Any, full: int) -> None:
    table = backlog(groups, batch_size=2, batch_wait_ms=2 * MINUTE_MS, batch_per_group=bool(full))
    assert work(table)[0] == full
    table.now_ms += 2 * MINUTE_MS
    assert work(table) == (len(groups), 1)


@pytest.mark.parametrize(
    ("settings", "count"),
    [({}, 9), ({"max_running_per_group": 2}, 6), ({"rate_per_group": "1/h"}, 3)],
)
def test_some_groups_stand_for_many(monkeypatch, settings: Any, count: int) -> None:
    monkeypatch.setattr(demand, "MAX_GROUPS", 2)
    assert work(backlog("xyz" * 3, **settings)) == (count, 1)


def test_listing_yields_sooner_after_queue_with_groups(monkeypatch) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 3)
    table = backlog("xyz")
    table.insert("/b")
    assert table.ask_in_steps(Queues((), (), 9), lambda _step: None)[0] == 1


def sharing(**settings: Any) -> TaskTable:
    """Six tasks of two groups in each of /a/x and /a/y, which share a limit."""
    table = TaskTable()
    table.configure("/a/api", shared=True, **settings)
    for name in ("/a/x", "/a/y"):
        table.configure(name, uses="/a/api")
        for group in "gggggh":
            table.insert(name, group=group)
    table.pass_ms(MINUTE_MS)
    return table


@pytest.mark.parametrize(
    ("settings", "slots"),
    [
        ({}, 12),
        ({"paused": True}, 0),
        ({"max_running": 4}, 4),
        ({"rate": "9/s", "burst": 2}, 2),
        ({"max_running_per_group": 1}, 4),
        ({"rate_per_group": "9/s"}, 4),
    ],
)
def test_demand_respects_shared_limit(settings: Any, slots: int) -> None:
    total, _ = sharing(**settings).ask(LargestQueues((), (), 2))
    assert total.demand == slots


@pytest.mark.parametrize(
    "settings",
    [{"max_running": 1}, {"rate": "1/h"}, {"max_running_per_group": 1}, {"rate_per_group": "1/h"}],
)
def test_queries_name_setting_of_shared_limit_that_is_used_up(settings: Any) -> None:
    table = sharing(**settings)
    while table.claim("/a/x", "/a/y"):
        pass
    (row,) = table.ask(Queues((), ("/a/y",), 1))
    (group,) = table.ask(Groups("/a/y", group="g"))
    wait = row.limit_wait or group.limit_wait
    assert (row.claimable, {wait.setting: wait.value}) == (
        0,
        {it: str(settings[it]) for it in settings},
    )


@pytest.mark.parametrize("scope", ["limit", "limit_group"])
def test_queries_name_snooze_of_shared_limit(scope: Any) -> None:
    table = sharing()
    (task,) = table.claim("/a/x", "/a/y")
    options = op.ChangeOptions(snooze=scope, snooze_reason="HTTP 429")
    table.do(modify(changes=[change(task, arrival=op.DELAY, ms=MINUTE_MS, options=options)]))
    (row,) = table.ask(Queues((), ("/a/y",), 1))
    (group,) = table.ask(Groups("/a/y", group=task.group))
    assert (row.limit_wait or group.limit_wait).pause.reason == "HTTP 429"


def test_queries_name_no_shared_limit_for_queue_without_one() -> None:
    (group,) = backlog("g").ask(Groups("/a", group="g"))
    assert group.limit_wait is None
