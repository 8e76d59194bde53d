"""One limit for several queues: the settings ``shared`` and ``uses``."""

from collections import Counter

import pytest
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    change_settings,
    claim,
    configure,
    modify,
    renew,
    target,
)

from raftq.wire.names import FUNCTIONS_SUFFIX
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Done, Modified, Refused
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.export import ExportParts
from raftq_cluster.core.tables.indexes import rate_tokens
from raftq_cluster.core.tables.shared_limit import MAX_MEMBERS, TURN_MS

LIMIT, A, B = "/m/limit", "/m/a", "/m/b"
LEASE = {"arrival": op.LEASE, "ms": 5_000}


def table_of(groups="", **limit):
    """Return a table in which A and B use the limit, and each has a task for each letter of ``groups``."""
    table = TaskTable()
    table.configure(LIMIT, shared=True, **limit)
    for queue in (A, B):
        table.configure(queue, uses=LIMIT, order="fifo")
        for group in groups:
            table.insert(queue, group=group.strip())
    return table


def groups_taken(table, **fields):
    return sorted(row.group for row in table.claim(A, B, limit=100, **fields))


def snooze(table, row, scope, ms=1_000):
    table.change(row, arrival=op.DELAY, ms=ms, options=op.ChangeOptions(snooze=scope))


def test_max_running_counts_all_members_and_wakes_them() -> None:
    table = table_of("   ", max_running=2)
    first, _ = table.claim(A, B, limit=100)
    assert not table.machine.claim_needs_entry([A, B], table.now_ms)
    table.delete(first)
    assert table.ready == {first.queue: 1}


def test_rate_has_no_burst_by_default_and_wakes_a_member() -> None:
    table = table_of("   ", rate="20/s")
    assert len(groups_taken(table)) == 1
    assert table.machine.next_due_ms() == table.now_ms + 50
    table.pass_ms(50)
    assert list(table.ready.values()) == [1]
    table.configure(LIMIT, shared=True, rate="20/s", burst=3)
    table.pass_ms(1_000)
    assert len(groups_taken(table)) == 3


def test_rate_outlasts_the_tasks_of_all_members() -> None:
    table = table_of(rate="1/m")
    table.insert(A)
    table.delete(table.claim_one(A))
    table.insert(B)
    assert groups_taken(table) == []


def test_rate_holds_while_the_buckets_of_groups_are_evicted(monkeypatch) -> None:
    monkeypatch.setattr(rate_tokens, "MAX_KEPT", 2)
    table = table_of("abcdefgh", rate="1/s", rate_per_group="1/h")
    for _ in range(5):
        assert len(groups_taken(table)) == 1
        assert groups_taken(table) == []
        table.pass_ms(1_000)


def test_limit_inherits_nothing_and_members_keep_their_own_limits() -> None:
    table = table_of("    ", max_running=9)
    table.configure("/m/*", max_running=3)
    assert Counter(row.queue for row in table.claim(A, B, limit=100)) == {A: 3, B: 3}


@pytest.mark.parametrize("limit", [{"max_running_per_group": 1}, {"rate_per_group": "1/m"}])
def test_limits_of_groups_span_the_members(limit) -> None:
    table = table_of("xxy ", **limit)
    assert groups_taken(table) == ["", "x", "y"]
    table.pass_ms(60_000)
    assert groups_taken(table) == ["", "x", "y"]


def test_plan_and_pause_of_a_group_apply_to_all_members() -> None:
    table = table_of("xxyz", max_running_per_group=1)
    table.do(op.ConfigureGroup(None, LIMIT, "x", op.PLAN_LIMITS, 3, None))
    table.do(op.PauseGroup(None, LIMIT, "y", True))
    assert groups_taken(table) == [*"xxxz"]
    table.do(op.PauseGroup(None, LIMIT, "y", False))
    assert table.machine.queues[A].resumed_at == table.now_ms
    assert groups_taken(table) == ["y"]


def test_changed_limit_applies_to_running_tasks() -> None:
    table = table_of("xx", max_running_per_group=1)
    assert groups_taken(table) == ["x"]
    table.configure(LIMIT, shared=True, max_running_per_group=3, paused=True)
    assert groups_taken(table) == []
    table.do(change_settings(LIMIT, paused=None))
    assert table.ready
    assert groups_taken(table) == ["x", "x"]


def test_queue_brings_and_takes_its_leases() -> None:
    table = table_of("x", max_running_per_group=1)
    table.configure(B)
    table.claim_one(B)
    table.configure(B, uses=LIMIT)
    assert groups_taken(table) == []
    table.configure(B)
    assert table.ready == {A: 1}


def test_limit_exists_while_a_member_has_tasks() -> None:
    table = table_of(" ", max_running=1)
    table.configure(table.machine.limits[LIMIT].turn.name)
    (row,) = table.claim(table.machine.limits[LIMIT].members[0].name)
    table.delete(row)
    assert table.machine.limits == {}


def test_queue_that_leaves_is_not_blocked() -> None:
    table = table_of("x", max_running_per_group=1)
    (row,) = table.claim(A, B)
    other = A if row.queue == B else B
    table.configure(other)
    assert table.ready == {other: 1}


@pytest.mark.parametrize(("scope", "left"), [("limit", []), ("limit_group", ["y", "y"])])
def test_snooze_holds_back_all_members(scope, left) -> None:
    table = table_of("xy")
    snooze(table, table.claim_one(A), scope)
    assert groups_taken(table) == left
    table.pass_ms(1_000)
    assert table.ready.keys() == {A, B}


def test_snooze_of_a_missing_limit_holds_back_the_queue() -> None:
    table = TaskTable()
    table.insert(A)
    table.insert(A)
    snooze(table, table.claim_one(A), "limit")
    assert table.claim(A) == ()


def test_batch_counts_once_and_has_one_group() -> None:
    table = table_of(max_running=2)
    table.configure(A, uses=LIMIT, batch_size=3, order="fifo")
    for group in "xyxyzz":
        table.insert(A, group=group)
    assert groups_taken(table, batch_queues=(A,)) == [*"xxyy"]


def test_claim_by_group_obeys_the_limit_of_a_group() -> None:
    table = table_of(max_running_per_group=1)
    table.configure(A, uses=LIMIT, order="strict")
    for group in "xxy":
        table.insert(A, group=group)
    assert groups_taken(table, batches_groups=True) == ["x", "y"]


def test_change_cannot_start_a_task_but_resumes_a_lease_if_a_slot_is_free() -> None:
    table = table_of("  ", max_running=1)
    outside = table.insert("/m/other")
    assert table.refused(modify(changes=[change(outside, queue=A, **LEASE)]))
    expired = table.claim_one(A, B, lease_ms=10)
    table.pass_ms(10)
    table.pass_ms(TURN_MS)
    other = table.claim_one(A if expired.queue == B else B)
    assert table.refused(modify(changes=[change(expired, **LEASE)]))
    assert table.do(renew(expired)).renewed == ()
    table.delete(other)
    assert isinstance(table.do(modify(changes=[change(expired, **LEASE)])), Modified)


def test_tasks_under_the_name_of_a_limit_are_charged_once() -> None:
    table = table_of(rate="9/s", burst=9)
    table.do(op.ConfigureGroup(None, LIMIT, "x", op.PLAN_LIMITS, None, "2/s"))
    for _ in range(3):
        table.insert(LIMIT, group="x")
    assert len(table.claim(LIMIT, limit=9)) == 2
    assert restore(table.machine.snapshot()).digest() == table.machine.digest()
    table.configure(A)
    table.configure(B)
    assert "tasks of its own" in table.do(configure(LIMIT)).detail


def test_tasks_under_the_name_of_a_limit_obey_pause_and_bound_of_pattern() -> None:
    table = table_of(max_running=9)
    table.insert(LIMIT)
    table.configure("*", paused=True, max_tasks=1)
    assert not table.claim(LIMIT)
    assert isinstance(table.do(modify(inserts=[op.Insert(LIMIT, "more")])), Refused)
    table.configure("*")
    assert len(table.claim(LIMIT, limit=9)) == 1


def test_resumed_limit_releases_its_own_tasks_from_pause_of_pattern() -> None:
    table = table_of(max_running=9)
    table.insert(LIMIT)
    table.configure("*", paused=True)
    table.configure(LIMIT, shared=True, paused=False)
    assert table.claim(LIMIT)


@pytest.mark.parametrize(
    ("operation", "detail"),
    [
        (configure("/m/c", uses="/m/typo"), "there is no limit /m/typo"),
        (configure("/other/c", uses=LIMIT), "only a limit below /other"),
        (configure("/m/*", uses=LIMIT), "exact name"),
        (configure("/m/*", shared=True), "exact name"),
        (configure("/m/a/err", uses=LIMIT), "exact name"),
        (configure(A, shared=True), "is a queue"),
        (configure("/m/flow", shared=True), "is a queue"),
        (configure("/m/flow", uses=LIMIT), "flow.child"),
        (configure(LIMIT), "first remove uses from the queues that share it (2)"),
        (configure("/m/unused", uses="/m/unused"), "cannot use itself"),
        (change_settings(LIMIT, order="fifo"), "cannot have order"),
        (change_settings("/m/unused", uses=LIMIT), "cannot have uses"),
    ],
)
def test_configure_refuses_what_would_not_limit(operation, detail) -> None:
    table = table_of(" ")
    table.configure("/m/unused", shared=True)
    record = op.DocInsert("/m" + FUNCTIONS_SUFFIX, "flow", "", "1", value=b'{"kind":"workflow"}')
    table.do(modify(docs=op.DocParts([record])))
    refused = table.do(operation)
    assert isinstance(refused, Refused)
    assert detail in refused.detail


def test_configure_bounds_the_members_and_removes_an_unused_limit() -> None:
    table = TaskTable()
    table.configure(LIMIT, shared=True)
    names = [f"/m/{number}" for number in range(MAX_MEMBERS)]
    for name in names:
        table.configure(name, uses=LIMIT)
    assert "at most 32" in table.do(configure(A, uses=LIMIT)).detail
    assert table.do(change_settings(names[0], order="fifo")) == Done()
    for name in (*names, LIMIT):
        table.configure(name)


def test_turns_are_in_snapshots_and_not_in_exports() -> None:
    table = table_of("  ", max_running=1)
    table.pass_ms(TURN_MS)
    table.pass_ms(10_000)
    table.insert(A)
    limit = table.machine.limits[LIMIT]
    assert limit.turn is not None
    assert limit.absent_until
    assert restore(table.machine.snapshot()).digest() == table.machine.digest()
    parts = ExportParts()
    for chunk in table.machine.snapshot():
        for record in chunk:
            parts.add(record)
    imported = TaskTable()
    for step, number, records in (("begin", 9, ()), ("part", 0, parts.flush()), ("end", 1, ())):
        assert not isinstance(imported.do(op.Import(step, "file", number, records)), Refused)
    assert len(groups_taken(imported)) == 1


def test_token_that_arrives_during_a_turn_wakes_the_others() -> None:
    table = table_of("     ", rate="20/s", burst=2)
    assert len(groups_taken(table)) == 2
    table.pass_ms(50)
    assert len(table.ready) == 1
    assert table.machine.next_due_ms() == table.now_ms + 50
    table.pass_ms(50)
    assert len(table.ready) == 2


def starts_of(limit, workers, seconds=20):
    """Simulate a worker for each queue, which has ``(slots, ms for a task)``, and return each one's starts.

    A worker claims again in the entry that ends its task, and a claim that is woken needs 4 ms.
    """
    table = table_of(**limit)
    table.do(modify(inserts=[op.Insert(it, f"{it}{n}") for it in workers for n in range(900)]))
    running, starts, woken = [], Counter(), dict.fromkeys(workers, table.now_ms)
    for now_ms in range(table.now_ms, table.now_ms + seconds * 1_000, 2):
        table.now_ms = now_ms
        ended = [row for end_ms, row in running if end_ms <= now_ms]
        running = [it for it in running if it[0] > now_ms]
        busy = Counter(row.queue for _, row in running)
        asking = [row.queue for row in ended] + [it for it in workers if woken.get(it) == now_ms]
        if asking or (table.machine.next_due_ms() or now_ms + 1) <= now_ms:
            claims = [claim(it) for it in dict.fromkeys(asking) if busy[it] < workers[it][0]]
            _, *claimed = table.entry(modify(deletes=[*map(target, ended)]), *claims)
            for row in [row for outcome in claimed for row in outcome.tasks]:
                starts[row.queue] += 1
                running.append((now_ms + workers[row.queue][1], row))
            woken |= {it: now_ms + 4 for it in table.ready if woken[it] <= now_ms}
    return starts[A], starts[B]


@pytest.mark.parametrize(
    ("limit", "worker_of_b", "least"),
    [
        ({"max_running": 1}, (8, 50), (170, 170)),
        ({"max_running": 4}, (8, 2_000), (700, 18)),
        ({"rate": "20/s"}, (8, 50), (165, 165)),
        ({"rate_per_group": "20/s"}, (8, 50), (165, 165)),
        ({"rate": "20/s"}, (1, 230), (300, 5)),
        ({"rate": "20/s"}, (0, 0), (345, 0)),
    ],
)
def test_turns_starve_no_member_and_leave_little_unused(limit, worker_of_b, least) -> None:
    a, b = starts_of(limit, {A: (8, 50), B: worker_of_b})
    assert a >= least[0]
    assert b >= least[1]


@pytest.mark.parametrize(("rules", "is_ranked"), [(2, False), (3, True)])
def test_highest_priority_of_all_members_starts_first(rules, is_ranked) -> None:
    table = table_of(max_running=1)
    table.machine.set_rules(rules)
    table.configure("/m/c", uses=LIMIT)  # its order ignores priorities, so they count as 0
    for queue in (A, B):
        table.configure(queue, uses=LIMIT, order="priority")
    table.insert(A)
    row = table.claim_one(A)
    for queue, priority in [(A, -9), (B, 5), (A, 3), ("/m/c", 9), (B, -1)] * 3:
        table.insert(queue, priority=priority)
    started = []
    for _ in range(15):
        table.delete(row)
        row = table.claim_one(A, B, "/m/c")
        started.append(row.priority)
    assert (started[::3] == [5, 3, 9, -1, -9] == started[2::3]) == is_ranked


def test_member_without_workers_delays_lower_priorities_for_one_turn() -> None:
    table = table_of(max_running=1)
    table.configure(A, uses=LIMIT, order="priority")
    table.insert(A, priority=9)
    table.insert(B)
    assert not table.claim(B)
    table.pass_ms(TURN_MS)
    assert table.claim(B)
