"""How many tasks a queue hands out in a time, by whatever way they are handed out."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, renew, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.claim_order.rates import WAKE_MS, parse_rate
from raftq_cluster.core.tables.indexes import rate_tokens

LEASE = {"arrival": op.LEASE, "ms": 5_000}


def set_rate(table: TaskTable, rate: str | None, pattern: str = "/a") -> None:
    table.do(op.Configure(None, "", pattern, op.Settings(order="fifo", rate=rate)))


def table_of(rate: str, tasks: int = 50) -> TaskTable:
    table = TaskTable()
    set_rate(table, rate)
    table.entry(*[modify(inserts=[op.Insert("/a", f"t{number}")]) for number in range(tasks)])
    return table


def take(table: TaskTable) -> int:
    return len(table.claim("/a", limit=1_000))


def test_rate_bursts_one_second_of_tokens_then_paces() -> None:
    table = table_of("10/s")
    assert take(table) == 10
    assert [(table.pass_ms(50), take(table))[1] for _ in range(6)] == [0, 1, 0, 1, 0, 1]
    table.pass_ms(60_000)
    assert take(table) == 10


@pytest.mark.parametrize(("rate", "next_ms"), [("20/m", 3_000), ("5000/h", 720), ("7/h", 514_286)])
def test_rate_below_one_per_second_has_burst_of_one(rate: str, next_ms: int) -> None:
    table = table_of(rate)
    assert take(table) == 1
    table.pass_ms(next_ms - 1)
    assert take(table) == 0
    table.pass_ms(1)
    assert take(table) == 1


@pytest.mark.parametrize("rate", ["3/s", "7/s", "999/s", "999999/s", "61/m", "999999/h"])
def test_parse_rate_never_exceeds_requested_rate(rate: str) -> None:
    count, unit = rate.split("/")
    made = parse_rate(rate)
    unit_us = {"s": 10**6, "m": 60 * 10**6, "h": 3_600 * 10**6}[unit]
    assert made.spacing_us * int(count) >= unit_us
    assert made.capacity == max(1, int(count) * 10**6 // unit_us)


def test_rate_counts_single_and_multi_queue_claims_alike() -> None:
    table = table_of("2/s")
    table.insert("/b")
    assert table.claim_one("/a").id == "t0"
    assert {row.queue for row in table.claim("/a", "/b", limit=9)} == {"/a", "/b"}
    assert table.claim("/a") == ()
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert table.machine.claim_needs_entry(["/a"], table.now_ms + 500)


def test_rate_announces_next_token_when_available() -> None:
    table = table_of("10/s")
    take(table)
    assert table.ready == {}
    assert table.machine.next_due_ms() == table.now_ms + 100
    table.pass_ms(99)
    assert table.ready == {}
    table.pass_ms(1)
    assert table.ready == {"/a": 1}
    table.pass_ms(300)
    assert table.ready == {}  # nobody came for it, and nobody is told twice
    assert take(table) == 4


def test_rate_coalesces_wakeups_for_close_tokens() -> None:
    table = table_of("1000/s", tasks=1_010)
    take(table)
    assert table.machine.next_due_ms() == table.now_ms + WAKE_MS
    table.pass_ms(WAKE_MS)
    assert table.ready == {"/a": 10}


def test_rate_schedules_no_wakeup_without_ready_tasks() -> None:
    table = table_of("2/s", tasks=2)
    held = table.claim("/a", limit=2)
    lease_end_ms = held[0].at
    assert table.machine.next_due_ms() > table.now_ms + 500
    table.insert("/a")
    assert table.machine.next_due_ms() == table.now_ms + 500
    table.configure("/a", paused=True)
    assert table.machine.next_due_ms() > lease_end_ms - 2_000


def test_rate_is_not_reset_by_emptying_queue() -> None:
    table = table_of("1/h", tasks=1)
    table.delete(table.claim_one("/a"))
    table.insert("/a")
    assert table.claim("/a") == ()
    table.pass_ms(3_599_999)
    assert table.claim("/a") == ()
    table.pass_ms(1)
    assert len(table.claim("/a")) == 1


def test_rate_state_is_dropped_for_refilled_queues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rate_tokens, "MAX_KEPT", 2)
    table = TaskTable()
    set_rate(table, "1/m", "*")
    for name in "abc":
        table.insert(name)
        table.delete(table.claim_one(name))
        table.pass_ms(1)
    assert [name for name, *_ in table.machine.rate_limits.items()] == ["b", "c"]
    table.pass_ms(60_000)
    assert list(table.machine.rate_limits.items()) == []


def test_rate_change_carries_over_spent_tokens() -> None:
    table = table_of("1/h")
    take(table)
    table.pass_ms(100)
    set_rate(table, "10/s")
    assert table.ready == {"/a": 1}
    assert take(table) == 1
    set_rate(table, None)
    assert take(table) == 48


def test_rate_charges_leasing_change_but_not_late_renewal() -> None:
    table = table_of("1/m", tasks=3)
    late = table.claim_one("/a", lease_ms=10)
    other = change(table.task("t1"), **LEASE)
    (failed,) = table.refused(modify(changes=[other]))
    assert (failed.part, failed.reason) == ("change", "claimed")
    table.pass_ms(10)
    late = table.change(late, **LEASE)
    table.pass_ms(5_000)
    (late,) = table.do(renew(target(late))).renewed
    table.pass_ms(55_000)
    assert table.do(modify(changes=[other]))
    assert table.claim("/a") == ()


def test_rate_charges_task_moved_in_with_lease() -> None:
    table = table_of("1/m", tasks=0)
    for _ in range(2):
        table.insert("/b")
    first, second = table.claim("/b", limit=2)
    assert table.change(first, queue="/a", arrival=op.LEASE, ms=1_000).queue == "/a"
    move = modify(changes=[change(second, queue="/a", arrival=op.LEASE, ms=1_000)])
    assert table.refused(move)
    table.delete(table.task(first.id))
    assert table.refused(move)


def test_rate_does_not_charge_move_that_releases_task() -> None:
    table = table_of("1/m", tasks=0)
    for _ in range(2):
        table.insert("/b")
    for row in table.claim("/b", limit=2):
        assert table.change(row, queue="/a").queue == "/a"
    assert len(table.claim("/a", limit=2)) == 1


def test_rate_tokens_survive_restore() -> None:
    table = table_of("20/m")
    take(table)
    set_rate(table, "1/h", "/b")
    table.insert("/b")
    table.delete(table.claim_one("/b"))
    restored = restore(table.machine.snapshot())
    assert restored.digest() == table.machine.digest()
    assert restored.next_due_ms() == table.machine.next_due_ms() == table.now_ms + 3_000
    table.machine = restored
    table.insert("/b")
    assert table.claim("/a", "/b") == ()
    table.pass_ms(3_000)
    assert table.ready == {"/a": 1}


def test_stats_report_rate_and_next_claim_at() -> None:
    table = table_of("1/m")
    assert (table.stats("/a").rate, table.stats("/a").next_claim_at) == ("1/m", None)
    take(table)
    assert table.stats("/a").next_claim_at == table.now_ms + 60_000


def test_rate_state_of_large_prefix_is_dropped_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rate_tokens, "MAX_KEPT", 3)
    table = TaskTable()
    set_rate(table, "1/m", "*")
    for name in ("/shop/a", "/blog/a", "/blog/b", "/blog/c", "/blog/d"):
        table.insert(name)
        table.delete(table.claim_one(name))
        table.pass_ms(1)
    kept = [name for name, *_ in table.machine.rate_limits.items()]
    assert kept == ["/shop/a", "/blog/c", "/blog/d"]
