"""How many tasks a queue hands out in a time, by whatever way they are handed out."""

import pytest
from tests.support.state_machine.task_table import TaskTable, change, modify, renew, target

from raftq_cluster.core import operations as op
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables import rate_tokens
from raftq_cluster.core.tables.rates import parse_rate

LEASE = {"arrival": op.LEASE, "ms": 5_000}


def set_rate(table: TaskTable, rate: str | None, pattern: str = "/a") -> None:
    table.do(op.Configure(op.CONFIGURE, "", b"", pattern, "fifo", None, None, rate=rate))


def table_of(rate: str, tasks: int = 50) -> TaskTable:
    table = TaskTable()
    set_rate(table, rate)
    table.entry(*[modify(inserts=[op.Insert("/a", f"t{number}")]) for number in range(tasks)])
    return table


def take(table: TaskTable) -> int:
    return len(table.claim("/a", limit=1_000))


def test_the_tokens_of_a_second_are_saved_and_then_come_one_by_one() -> None:
    table = table_of("10/s")
    assert take(table) == 10
    assert [(table.pass_ms(50), take(table))[1] for _ in range(6)] == [0, 1, 0, 1, 0, 1]
    table.pass_ms(60_000)
    assert take(table) == 10


@pytest.mark.parametrize(("rate", "next_ms"), [("20/m", 3_000), ("5000/h", 720), ("7/h", 514_286)])
def test_a_slow_rate_saves_one_token(rate: str, next_ms: int) -> None:
    table = table_of(rate)
    assert take(table) == 1
    table.pass_ms(next_ms - 1)
    assert take(table) == 0
    table.pass_ms(1)
    assert take(table) == 1


@pytest.mark.parametrize("rate", ["3/s", "7/s", "999/s", "999999/s", "61/m", "999999/h"])
def test_no_more_is_handed_out_than_the_rate_says(rate: str) -> None:
    count, unit = rate.split("/")
    made = parse_rate(rate)
    unit_us = {"s": 10**6, "m": 60 * 10**6, "h": 3_600 * 10**6}[unit]
    assert made.spacing_us * int(count) >= unit_us
    assert made.capacity == max(1, int(count) * 10**6 // unit_us)


def test_claims_of_one_task_and_of_several_queues_count_alike() -> None:
    table = table_of("2/s")
    table.insert("/b")
    assert table.claim_one("/a").id == "t0"
    assert {row.queue for row in table.claim("/a", "/b", limit=9)} == {"/a", "/b"}
    assert table.claim("/a") == ()
    assert not table.machine.claim_needs_entry(["/a"], table.now_ms)
    assert table.machine.claim_needs_entry(["/a"], table.now_ms + 500)


def test_the_next_token_is_announced_when_it_is_there() -> None:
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


def test_tokens_that_come_closely_are_announced_together() -> None:
    table = table_of("1000/s", tasks=1_010)
    take(table)
    assert table.machine.next_due_ms() == table.now_ms + rate_tokens.WAKE_MS
    table.pass_ms(rate_tokens.WAKE_MS)
    assert table.ready == {"/a": 10}


def test_no_time_passes_for_tokens_that_no_task_waits_for() -> None:
    table = table_of("2/s", tasks=2)
    held = table.claim("/a", limit=2)
    lease_end_ms = held[0].at
    assert table.machine.next_due_ms() > table.now_ms + 500
    table.insert("/a")
    assert table.machine.next_due_ms() == table.now_ms + 500
    table.configure("/a", paused=True)
    assert table.machine.next_due_ms() > lease_end_ms - 2_000


def test_an_emptied_queue_does_not_begin_with_new_tokens() -> None:
    table = table_of("1/h", tasks=1)
    table.delete(table.claim_one("/a"))
    table.insert("/a")
    assert table.claim("/a") == ()
    table.pass_ms(3_599_999)
    assert table.claim("/a") == ()
    table.pass_ms(1)
    assert len(table.claim("/a")) == 1


def test_queues_that_have_all_their_tokens_again_are_forgotten(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rate_tokens, "KEPT_MAX", 2)
    table = TaskTable()
    set_rate(table, "1/m", "*")
    for name in "abc":
        table.insert(name)
        table.delete(table.claim_one(name))
        table.pass_ms(1)
    assert [name for name, *_ in table.machine.rate_limits.items()] == ["b", "c"]
    table.pass_ms(60_000)
    assert list(table.machine.rate_limits.items()) == []


def test_a_changed_rate_goes_on_from_what_is_spent() -> None:
    table = table_of("1/h")
    take(table)
    table.pass_ms(100)
    set_rate(table, "10/s")
    assert table.ready == {"/a": 1}
    assert take(table) == 1
    set_rate(table, None)
    assert take(table) == 48


def test_a_change_with_a_lease_needs_a_token_and_a_late_renewal_does_not() -> None:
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


def test_a_held_task_needs_a_token_where_it_goes() -> None:
    table = table_of("1/m", tasks=0)
    for _ in range(2):
        table.insert("/b")
    first, second = table.claim("/b", limit=2)
    assert table.change(first, queue="/a").queue == "/a"
    assert table.refused(modify(changes=[change(second, queue="/a")]))
    table.delete(table.task(first.id))
    assert table.refused(modify(changes=[change(second, queue="/a")]))


def test_a_restored_machine_goes_on_with_the_same_tokens() -> None:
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


def test_a_queue_tells_its_rate_and_when_the_next_task_goes() -> None:
    table = table_of("1/m")
    assert (table.stats("/a").rate, table.stats("/a").next_claim_at) == ("1/m", None)
    take(table)
    assert table.stats("/a").next_claim_at == table.now_ms + 60_000
