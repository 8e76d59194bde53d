"""Tasks whose leases expire again and again leave their queue: the setting ``max_expired_leases``."""

import pytest
from tests.support.state_machine.task_table import TaskTable, renew, target

from raftq.wire.names import dead_letter_queue
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import EXPIRED, FAILED
from raftq_cluster.core.outcomes import Renewed
from raftq_cluster.core.tables.indexes.error_masks import mask_error
from raftq_cluster.core.transitions import log_time

ONCE = op.Configure(None, "", "/a", op.Settings(max_expired_leases=1))


@pytest.fixture
def table() -> TaskTable:
    table = TaskTable()
    table.insert("/a", "t", err="no\nat line 1")
    return table


def test_max_expired_leases_dead_letters_task_when_last_lease_expires(table: TaskTable) -> None:
    table.do(ONCE)
    table.claim("/a", claimant="w2", lease_ms=500)
    table.pass_ms(500)
    assert [(event.kind, event.by, event.to) for event in table.events] == [
        (EXPIRED, "w2", ""),
        (FAILED, "w2", "/a/err"),
    ]
    task = table.task("t")
    assert (task.queue, task.origin, task.claimant) == ("/a/err", "/a", "")
    assert task.err == (
        "the lease expired once before the work was done:"
        " the task may crash its workers, or take longer than its lease"
        " (the limit is the queue's max_expired_leases)\nlast error: no"
    )


def test_renew_fails_for_dead_lettered_task(table: TaskTable) -> None:
    table.do(ONCE)
    held = table.claim_one("/a", lease_ms=500)
    table.now_ms += 500
    renewed = table.do(renew(target(held)))
    assert isinstance(renewed, Renewed)
    assert not renewed.renewed


def test_max_expired_leases_spares_delayed_tasks(table: TaskTable) -> None:
    table.do(ONCE)
    table.change(table.claim_one("/a"), arrival=op.DELAY, ms=500)
    table.insert("/a", "late", arrival=op.DELAY, ms=500)
    table.insert("/b", "without the setting")
    table.claim("/b", lease_ms=500)
    table.pass_ms(500)
    assert (table.stats("/a").ready, table.stats("/b").ready) == (2, 1)


def test_max_expired_leases_decrease_applies_at_next_lease_expiry(table: TaskTable) -> None:
    for _ in range(3):
        table.claim("/a", lease_ms=500)
        table.pass_ms(500)
    table.do(ONCE)
    assert table.claim_one("/a", lease_ms=500).expired_leases == 3
    table.pass_ms(500)
    assert table.task("t").err.startswith("the lease expired 4 times in a row")
    assert mask_error(table.task("t").err) == table.task("t").err


def test_companion_queue_truncates_long_name_to_fit_suffix() -> None:
    assert dead_letter_queue("é" * 128) == "é" * 126 + "/err"


def test_max_expired_leases_dead_letters_bounded_number_of_tasks_per_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_time, "MAX_MOVED", 2)
    table = TaskTable()
    table.do(ONCE)
    for _ in range(5):
        table.insert("/a")
    table.claim("/a", limit=5, lease_ms=500)
    table.now_ms += 500
    moved = []
    while table.machine.has_work_due(table.now_ms):
        table.pass_ms(0)
        moved.append(table.stats("/a/err").tasks)
    assert moved == [2, 4, 5]
    assert "/a" not in table.machine.queues
