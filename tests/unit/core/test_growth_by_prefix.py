"""What an operation would add to each prefix, which the storage quotas compare with their limits."""

from typing import Any

from tests.support.state_machine.doc_table import DocTable, doc, transact
from tests.support.state_machine.task_table import (
    TaskTable,
    change,
    change_settings,
    claim,
    configure,
    modify,
    restricted,
    target,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.handlers.growth import TASK_BYTES
from raftq_cluster.core.tables.docs import DOC_BYTES
from raftq_cluster.core.tables.job_links import LINK_BYTES
from raftq_cluster.core.tables.settings import MAX_PATTERNS
from raftq_cluster.core.tables.usage import Amount, Growth


def added(table: TaskTable, operation: Any) -> dict[str, Amount]:
    return {growth.prefix: growth.added for growth in table.machine.growth(operation)}


def test_growth_predicts_what_each_prefix_stores_afterwards() -> None:
    table = TaskTable()
    inserts = [op.Insert("/a/x", "1", value=b"123"), op.Insert("a", "2"), op.Insert("/b", "3")]
    operation = modify(inserts=inserts)
    a, b = Amount(2, 2 * TASK_BYTES + 3), Amount(1, TASK_BYTES)
    assert table.machine.growth(operation) == [Growth("a", Amount(), a), Growth("b", Amount(), b)]
    table.do(operation)
    assert [growth.stored for growth in table.machine.growth(operation)] == [a, b]


def test_growth_counts_new_doc_but_not_change_that_keeps_the_value() -> None:
    table = DocTable()
    old = table.put_doc("old")
    assert added(table, transact(doc_changes=[op.DocChange(old.namespace, old.id, 0)])) == {}
    insert = transact(doc_inserts=[doc("new", value=b"12")])
    (before,) = table.machine.growth(insert)
    assert before.added == Amount(0, DOC_BYTES + len("new") + 2)
    table.do(insert)
    assert table.machine.growth(insert)[0].stored == before.stored.plus(before.added)


def test_growth_of_move_counts_only_for_another_prefix() -> None:
    table = TaskTable()
    row = table.insert("/a", value=b"12")
    assert added(table, modify(changes=[change(row, queue="/a/next")])) == {}
    assert added(table, modify(changes=[change(row, queue="/b")])) == {
        "b": Amount(1, TASK_BYTES + 2)
    }


def test_growth_of_change_counts_its_value_and_error() -> None:
    table = TaskTable()
    row = table.insert("/a", value=b"12", err="x")
    assert added(table, modify(changes=[change(row, value=b"123")])) == {"a": Amount(0, 1)}
    assert added(table, modify(changes=[change(row, err="boom")])) == {"a": Amount(0, 3)}


def test_growth_is_never_negative() -> None:
    table = TaskTable()
    deletes = [target(table.insert("/a")) for _ in range(2)]
    larger = op.Insert("/a", "large", value=bytes(TASK_BYTES + 1))
    assert added(table, modify(inserts=[larger], deletes=deletes)) == {"a": Amount(0, 1)}
    assert added(table, modify(deletes=deletes)) == added(table, claim("/a")) == {}


def test_growth_counts_links_for_the_prefix_of_the_waiting_task() -> None:
    table = TaskTable()
    waits = transact(
        inserts=[op.Insert("/a", "new")],
        changes=[change(table.insert("/b"))],
        links=[(0, ("x",)), (1, ("x", "y"))],
    )
    assert added(table, waits) == {
        "a": Amount(1, TASK_BYTES + LINK_BYTES),
        "b": Amount(0, 2 * LINK_BYTES),
    }


def test_growth_omits_prefixes_that_the_token_may_not_write() -> None:
    grants = (("/mine", permissions.INSERT), ("/others", permissions.READ))
    inserts = modify(inserts=[op.Insert("/mine", "1"), op.Insert("/others", "2")])
    assert added(TaskTable(), restricted(grants, inserts)) == {"mine": Amount(1, TASK_BYTES)}


def test_growth_of_settings_counts_only_new_patterns() -> None:
    table = TaskTable()
    table.configure("/a/old", paused=True)
    table.configure("/b", paused=True)
    one = Amount(settings=1)
    for new in (configure("/a/new", paused=True), change_settings("/a/new", paused=True)):
        assert table.machine.growth(new) == [Growth("a", one, one, MAX_PATTERNS - 2)]
    assert added(table, configure("/a/old", order="fifo")) == {}
    assert added(table, configure("/a/new")) == {}


def test_amount_adds_and_subtracts_each_field() -> None:
    assert Amount(5, 50, 500).plus(Amount(1, 2, 3)) == Amount(6, 52, 503)
    assert Amount(5, 50, 500).plus(Amount(1, 2, 3), -1) == Amount(4, 48, 497)


def test_growth_gives_no_credit_for_another_version() -> None:
    table = TaskTable()
    table.insert("/a/x", "t", value=b"12345")
    shrink = op.Change("t", 1, "/a/y", value=b"12")
    assert added(table, modify(changes=[shrink._replace(version=0)])) == {}
    assert added(table, modify(changes=[shrink])) == {"a": Amount(0, 2)}
    moved = modify(changes=[shrink._replace(queue="/b")])
    assert added(table, moved) == {"b": Amount(1, TASK_BYTES + 7)}
    replaced = modify(inserts=[op.Insert("/a/x", "new")], deletes=[op.Target("t", 1)])
    assert added(table, replaced) == {"a": Amount(1, TASK_BYTES)}


def test_growth_of_unknown_task_counts_wherever_the_token_may_change_it() -> None:
    grants = (
        ("/a/x", permissions.CHANGE),
        ("/a/y", permissions.CHANGE),
        ("/b*", permissions.CHANGE),
        ("/c/*", permissions.INSERT),
    )

    def changing(change: op.Change) -> Any:
        return restricted(grants, modify(changes=[change]))

    enlarge = op.Change("in flight", 0, value=b"12")
    assert added(TaskTable(), changing(enlarge)) == {"a": Amount(0, 2), "b": Amount(0, 2)}
    move = enlarge._replace(queue="/c/x")
    assert added(TaskTable(), changing(move)) == {"c": Amount(1, TASK_BYTES + 2)}
