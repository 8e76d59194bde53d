"""What a database tells that keeps the log: tasks that programs have committed there, and lost entries."""

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.outcomes import Done
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables import numbered_queues


def test_insert_committed_ignores_queue_limit_and_skips_existing_ids() -> None:
    table = TaskTable()
    table.do(op.Configure(None, "", "/a", op.Settings(max_tasks=1)))
    table.insert("/a", "x", value=b"1")
    inserts = [op.Insert("/a", id_, value=b"2") for id_ in ("x", "y", "y")]
    assert table.do(op.InsertCommitted(inserts)) == Done()
    assert {row.id: row.value for row in table.claim("/a", limit=9)} == {"x": b"1", "y": b"2"}


@pytest.mark.parametrize(
    ("rules", "key_rule", "waiting", "dead"),
    [
        (1, op.REPLACE_FAILED, [], ["old"]),
        (2, op.REPLACE_FAILED, ["new"], []),
        (2, op.KEEP_OLD, [], ["new", "old"]),
    ],
)
def test_insert_committed_replaces_a_dead_letter_if_permitted(rules, key_rule, waiting, dead):
    table, keyed = TaskTable(), OptionalFields(key="k")
    table.machine.rules = rules
    table.change(table.insert("/a", "old", optional=keyed), queue="/a/err", err="boom")
    options = op.InsertOptions(key_rule=key_rule)
    table.do(op.InsertCommitted([op.Insert("/a", "new", optional=keyed, options=options)]))
    assert [row.id for row in table.tasks("/a")] == waiting
    assert sorted(row.id for row in table.tasks("/a/err")) == dead


def test_serial_skip_advances_every_queue_that_issued_integer_ids(monkeypatch) -> None:
    monkeypatch.setattr(numbered_queues, "MAX_KEPT", 1)
    table = TaskTable()
    for queue in ("kept", "ended", "folded", "ended"):
        table.enq(queue)
    table.insert("plain")
    for queue, serial in (("folded", 1), ("ended", 1), ("ended", 2)):
        table.deq(queue)
        table.settle(dialect.ACK, queue, serial)
    table.pass_ms(0)
    snapshot = table.machine.snapshot()
    assert table.do(op.SkipSerials(100)) == Done()
    queues = ("kept", "ended", "folded", "plain")
    assert [table.enq(queue).serial for queue in queues] == [102, 103, 102, 1]
    table.machine = restore(snapshot)
    assert [table.enq(queue).serial for queue in queues] == [2, 3, 2, 1]


@pytest.mark.parametrize(("rules", "waiting", "dead"), [(2, ["new"], []), (3, [], ["new"])])
def test_insert_committed_spares_a_dead_letter_of_another_function(rules, waiting, dead):
    table, keyed = TaskTable(), OptionalFields(key="k")
    table.machine.rules = rules
    table.change(table.insert("/shop/pay", "old", optional=keyed), queue="/bank/pay")
    table.change(table.tasks("/bank/pay")[0], queue="/bank/pay/err", err="declined")
    options = op.InsertOptions(key_rule=op.REPLACE_FAILED)
    table.do(op.InsertCommitted([op.Insert("/shop/pay", "new", optional=keyed, options=options)]))
    assert [row.id for row in table.tasks("/shop/pay")] == waiting
    assert [row.id for row in table.tasks("/shop/pay/err")] == dead
    assert len(table.tasks("/bank/pay/err")) == len(dead)


def test_insert_committed_replaces_a_cancelled_task_although_its_role_may_only_insert():
    table, keyed = TaskTable(), OptionalFields(key="k", keep_ms=1_000)
    cancel = op.ChangeOptions(cancel="why")
    table.change(table.insert("/shop/pay", "old", optional=keyed), options=cancel)
    options = op.InsertOptions(key_rule=op.KEEP_OLD)
    table.do(op.InsertCommitted([op.Insert("/shop/pay", "new", optional=keyed, options=options)]))
    assert [row.id for row in table.tasks("/shop/pay")] == ["new"]
