"""What a full store still takes: whatever does not make it grow."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import DocTable, doc, transact
from tests.support.state_machine.task_table import (
    NO_ROOM,
    TaskTable,
    change,
    header,
    modify,
    restricted,
    target,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.outcomes import Modified, Refused

LIMIT = ("max_stored_bytes", 7)


def when_full(operation: Any, key: str = "") -> Any:
    return op.with_header(operation, key=key, ceilings=NO_ROOM)


def is_store_full(outcome: Any) -> bool:
    return isinstance(outcome, Refused) and (outcome.code, outcome.limit_name, outcome.limit) == (
        "store_full",
        *LIMIT,
    )


def test_when_full_accepts_replacing_task_with_smaller_result() -> None:
    table = TaskTable()
    table.insert("/pages", value=b"x" * 50)
    page = table.claim_one("/pages")
    result = op.Insert("/sums", "sum", value=b"50")
    outcome = table.do(when_full(modify(inserts=[result], deletes=[target(page)], claimant="w1")))
    assert isinstance(outcome, Modified)
    assert table.stats("/sums").tasks == 1


@pytest.mark.parametrize(
    "inserts",
    [[op.Insert("/sums", "a", value=b"x" * 51)], [op.Insert("/sums", "a"), op.Insert("/sums", "b")],
     [op.Insert("/sums", "a", optional=OptionalFields(headers=b'{"a":"%b"}' % (b"x" * 50)))]],
    ids=["larger", "more", "headers"],
)  # fmt: skip
def test_when_full_rejects_replacing_task_with_larger_result(inserts: list[op.Insert]) -> None:
    table = TaskTable()
    page = table.insert("/pages", value=b"x" * 50)
    outcome = table.do(when_full(modify(inserts=inserts, deletes=[target(page)])))
    assert is_store_full(outcome)
    assert table.stats("/pages").tasks == 1


def test_when_full_rejection_can_be_retried_with_same_key() -> None:
    table = TaskTable()
    insert = modify(inserts=[op.Insert("/a", "x")])
    assert is_store_full(table.do(when_full(insert, key="k")))
    assert isinstance(table.do(insert._replace(header=header("k"))), Modified)


def test_when_full_reports_missing_task_as_dependency_error() -> None:
    late = op.Change("gone", 0, value=b"x" * 1_000)
    outcome = TaskTable().do(when_full(modify(changes=[late])))
    assert isinstance(outcome, Refused)
    assert outcome.code == "dependency"


def test_when_full_accepts_value_change_but_not_large_growth() -> None:
    table = TaskTable()
    row = table.insert("/a", value=b"9")
    assert isinstance(table.do(when_full(modify(changes=[change(row, value=b"10")]))), Modified)
    row = table.task(row.id)
    grown = change(row, value=b"x" * 1_000)
    assert is_store_full(table.do(when_full(modify(changes=[grown]))))
    assert isinstance(table.do(when_full(modify(changes=[change(row, value=b"")]))), Modified)


def test_when_full_accepts_dead_lettering_with_full_error() -> None:
    table = TaskTable()
    row = table.insert("/a")
    moved = change(row, queue="/a/err", err="x" * 60_000)
    assert isinstance(table.do(when_full(modify(changes=[moved]))), Modified)


def test_when_full_reports_failed_dependency_before_limit() -> None:
    table = TaskTable()
    operation = modify(inserts=[op.Insert("/a", "x")], deletes=[op.Target("gone", 1)])
    outcome = table.do(when_full(operation))
    assert isinstance(outcome, Refused)
    assert outcome.code == "dependency"


def test_when_full_reports_missing_docs_before_limit() -> None:
    table = DocTable()
    change = op.DocChange("/ns", "gone", 0, value=b"x" * 900)
    parts = transact(
        doc_inserts=[doc("f")], doc_changes=[change], doc_deletes=[op.DocTarget("/ns", "too", 0)]
    )
    outcome = table.do(when_full(parts))
    assert isinstance(outcome, Refused)
    assert outcome.code == "dependency"


def test_when_full_does_not_leak_size_of_unreadable_task() -> None:
    table = TaskTable()
    secret = table.insert("/secret", value=b"x" * 500)
    for size in (1, 1_000):
        insert = op.Insert("/own", "x", value=b"x" * size)
        inner = modify(inserts=[insert], deletes=[target(secret)])
        grants = (("/own", permissions.ALL),)
        outcome = table.do(when_full(restricted(grants, inner)))
        assert isinstance(outcome, Refused)
        assert outcome.code == "dependency"


def test_when_full_accepts_replacing_docs_with_smaller_ones() -> None:
    table = DocTable()
    table.do(transact(doc_inserts=[doc("d", value=b"x" * 900), doc("e")]))
    assert is_store_full(table.do(when_full(transact(doc_inserts=[doc("f")]))))
    grown = op.DocChange("/ns", "e", 0, value=b"x" * 900)
    assert is_store_full(table.do(when_full(transact(doc_changes=[grown]))))
    smaller = transact(
        doc_deletes=[op.DocTarget("/ns", "d", 0)],
        doc_inserts=[doc("f")],
        doc_changes=[grown._replace(value=b"10")],
    )
    assert isinstance(table.do(when_full(smaller)), Modified)


def test_when_full_counts_the_id_of_a_new_doc_as_growth() -> None:
    table = DocTable()
    table.do(transact(doc_inserts=[doc("d" * 60, value=b"1")]))
    larger = transact(
        doc_deletes=[op.DocTarget("/ns", "d" * 60, 0)], doc_inserts=[doc("e" * 60, value=b"1" * 61)]
    )
    assert is_store_full(table.do(when_full(larger)))


def test_when_full_passes_through_operation_that_cannot_grow() -> None:
    table = TaskTable()
    row = table.insert("/a")
    renew = op.Renew(None, "w1", (target(row),), 5)
    for inner in (
        modify(),
        restricted((("*", permissions.ALL),), renew),
    ):
        assert table.do(when_full(inner)) == table.do(inner)


@pytest.mark.parametrize(
    ("operation", "is_new", "grows"),
    [
        (op.Tick(), False, False),
        (modify(inserts=[op.Insert("/a", "x")]), True, True),
        (modify(inserts=[op.Insert("/a", "x")], deletes=[op.Target("y", 0)]), False, True),
        (modify(deletes=[op.Target("y", 0)]), False, False),
        (modify(changes=[op.Change("y", 0, err="x")]), False, True),
        (transact(doc_inserts=[doc("d")]), True, True),
        (transact(doc_inserts=[doc("d")], doc_deletes=[op.DocTarget("/ns", "e", 0)]), False, True),
        (transact(doc_changes=[op.DocChange("/ns", "d", 0, value=b"1")]), False, True),
        (transact(doc_changes=[op.DocChange("/ns", "d", 0)]), False, True),
    ],
)
def test_is_new_work_and_can_grow_classify_operations(
    operation: Any, is_new: bool, grows: bool
) -> None:
    assert (op.is_new_work(operation), op.can_grow(operation)) == (is_new, grows)


def test_starts_work_is_false_for_a_claim() -> None:
    assert not op.starts_work(op.Claim(None, "w1", ("/a",), 1_000, 1, False))
