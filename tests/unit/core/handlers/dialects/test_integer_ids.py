"""TaskQ's queues: integer ids, deq, ack, touch and nack. Cases T7-T9, T12, T15, T16 of TaskQ's."""

import pytest
from tests.support.state_machine.task_table import TaskTable, settle

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables import numbered_queues


def is_unknown(table: TaskTable, action: str, queue: str, serial: int) -> bool:
    outcome = table.do(settle(action, queue, serial))
    return isinstance(outcome, Refused) and outcome.code == "task_not_found"


def test_enq_numbers_tasks_from_one_per_queue() -> None:
    table = TaskTable()
    assert [table.enq(queue).serial for queue in ("q1", "q1", "q2", "q1", "q2")] == [1, 2, 1, 3, 2]


def test_deq_is_fifo_without_expiry() -> None:
    table = TaskTable()
    for _ in range(4):
        table.enq("q")
    assert [table.deq("q").serial for _ in range(4)] == [1, 2, 3, 4]


@pytest.mark.parametrize("body", [b"", b"a\n\x00 b\n", b" ", bytes(range(256))])
def test_deq_returns_body_byte_for_byte(body: bytes) -> None:
    table = TaskTable()
    table.enq("q", body)
    row = table.deq("q")
    assert (row.value, row.encoding) == (body, op.BYTES)


def test_deq_of_empty_or_unknown_queue_returns_nothing() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    assert table.claim("q", lease_ms=None, serial=True) == ()
    assert table.claim("none", lease_ms=None, serial=True) == ()


@pytest.mark.parametrize("action", [dialect.ACK, dialect.TOUCH, dialect.NACK])
def test_settle_rejects_unknown_undelivered_and_acked_ids(action: str) -> None:
    table = TaskTable()
    table.enq("q")
    table.enq("q")
    table.deq("q")
    table.settle(dialect.ACK, "q", 1)
    assert is_unknown(table, action, "q", 7)
    assert is_unknown(table, action, "none", 1)
    assert is_unknown(table, action, "q", 2)
    assert is_unknown(table, action, "q", 1)


def test_ack_deletes_task_regardless_of_claimant() -> None:
    table = TaskTable()
    table.enq("q")
    row = table.claim_one("q", claimant="w9")
    assert table.settle(dialect.ACK, "q", 1) == row
    assert table.tasks("q") == []


def test_deq_redelivers_expired_task_before_newer_ones() -> None:
    table = TaskTable()
    for _ in range(3):
        table.enq("q")
    assert [table.deq("q").serial, table.deq("q").serial] == [1, 2]
    table.pass_ms(60_000)
    table.enq("q")
    assert [table.deq("q").serial for _ in range(4)] == [1, 2, 3, 4]


def test_deq_redelivers_expired_tasks_in_id_order() -> None:
    """However they were taken, and however many buckets of time lie between their leases."""
    table = TaskTable()
    for _ in range(6):
        table.enq("q")
    for lease_ms in (9_000, 100, 5_000, 1_023, 1_024, 1):
        table.claim_one("q", lease_ms=lease_ms)
    table.pass_ms(10_000)
    assert [table.deq("q").serial for _ in range(6)] == [1, 2, 3, 4, 5, 6]


def test_ack_deletes_expired_task_not_yet_redelivered() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    table.pass_ms(60_000)
    assert table.stats("q").ready == 1
    table.settle(dialect.ACK, "q", 1)
    assert table.claim("q") == ()


def test_ack_deletes_task_after_redelivery() -> None:
    """An ack carries no lease token: TaskQ's server lets the slow first worker end the task."""
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    table.pass_ms(60_000)
    table.deq("q")
    table.settle(dialect.ACK, "q", 1)
    assert table.tasks("q") == []


def test_touch_extends_lease_by_queue_default() -> None:
    table = TaskTable()
    table.enq("q")
    taken = table.deq("q")
    table.now_ms += 50_000
    touched = table.settle(dialect.TOUCH, "q", 1)
    assert touched == taken._replace(version=2, at=table.now_ms + 60_000, modified=table.now_ms)
    table.pass_ms(59_999)
    assert table.claim("q") == ()


def test_touch_rejects_expired_task() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    table.pass_ms(60_000)
    assert is_unknown(table, dialect.TOUCH, "q", 1)


def test_nack_releases_task_immediately_or_after_delay() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    back = table.settle(dialect.NACK, "q", 1)
    assert (back.at, back.claimant, back.version) == (table.now_ms, "", 2)
    table.deq("q")
    assert table.settle(dialect.NACK, "q", 1, 5_000).at == table.now_ms + 5_000
    assert table.stats("q").delayed == 1
    table.pass_ms(5_000)
    assert table.deq("q").claims == 3


def test_settle_rejects_unknown_action() -> None:
    table = TaskTable()
    table.enq("q")
    taken = table.deq("q")
    refused = table.do(settle("eat", "q", 1))
    assert isinstance(refused, Refused)
    assert refused.code == "invalid"
    assert table.tasks("q") == [taken]


def test_deq_assigns_stable_integer_id_to_task_without_one() -> None:
    table = TaskTable()
    table.insert("q", "named")
    assert table.deq("q").serial == 1
    table.settle(dialect.NACK, "q", 1)
    assert table.deq("q").serial == 1
    assert table.settle(dialect.ACK, "q", 1).id == "named"


def test_enq_makes_new_queue_fifo_unless_configured() -> None:
    table = TaskTable()
    table.configure("p", order="priority")
    for queue in ("q", "p"):
        table.enq(queue)
    table.insert("r")
    table.enq("r")
    assert [table.stats(queue).order for queue in ("q", "p", "r")] == ["fifo", "priority", "random"]
    table.configure("p")
    assert table.stats("p").order == "fifo"


def test_enq_never_reuses_id_after_queue_empties() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    table.settle(dialect.ACK, "q", 1)
    assert table.queues() == []
    assert table.enq("q").serial == 2
    assert table.stats("q").order == "fifo"


def test_enq_never_reuses_id_after_restore_of_empty_queue() -> None:
    table = TaskTable()
    table.enq("q")
    table.deq("q")
    table.settle(dialect.ACK, "q", 1)
    table.machine = restore(table.machine.snapshot())
    assert table.enq("q").serial == 2
    assert table.stats("q").order == "fifo"


def test_move_drops_integer_id() -> None:
    table = TaskTable()
    table.enq("q")
    taken = table.deq("q")
    moved = table.change(taken, claimant="", queue="q/err", arrival=op.DELAY)
    assert moved.serial == 0
    assert is_unknown(table, dialect.ACK, "q", 1)
    back = table.change(moved, queue="q")
    assert (back.serial, table.deq("q").serial) == (0, 2)


def test_rejected_enq_consumes_no_id() -> None:
    table = TaskTable()
    table.insert("other", "mine")
    serial = op.Insert("q", "mine", serial=True)
    assert isinstance(table.do(op.Modify(None, "", [serial], (), (), ())), Refused)
    assert table.enq("q").serial == 1


def test_numbered_queues_are_bounded_and_never_reuse_ids(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(numbered_queues, "MAX_KEPT", 3)
    table = TaskTable()
    given: dict[str, int] = {}
    for turn in range(3):
        for number in range(20):
            name = f"reply/{number}"
            serial = table.enq(name).serial
            assert serial > given.get(name, 0)
            assert turn or serial == 1
            given[name] = serial
            table.deq(name)
            table.settle(dialect.ACK, name, serial)
        table.machine = restore(table.machine.snapshot())
    table.pass_ms(0)
    assert (len(table.machine.queues), len(table.machine.numbered_queues)) == (0, 3)
