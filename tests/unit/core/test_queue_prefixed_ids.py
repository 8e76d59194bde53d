"""An id that begins with the name of a queue can be inserted only into that queue."""

import pytest
from tests.support.state_machine.doc_table import DocTable, doc, transact
from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.named_ids import can_use_id


@pytest.mark.parametrize(
    ("queue", "id_"),
    [
        ("/shop/send_mail", "/shop/send_mail:welcome-7"),
        ("/shop/send_mail", "/shop/send_mail:a:schedule"),
        ("/shop/a:b", "/shop/a:b:c"),
        ("/shop/schedules", "/shop/send_mail:schedule"),
        ("/shop/schedules", "/shop/schedules:7"),
        ("/schedules", "/send_mail:schedule"),
        ("/blog/comments", "order:7"),
        ("/blog/comments", "/shop/send_mail"),
        ("/blog/comments", "send_mail:0123456789abcdef0123"),
        ("/blog/comments", ""),
    ],
)
def test_can_use_id_accepts_own_prefix_and_unprefixed_ids(queue: str, id_: str) -> None:
    assert can_use_id(queue, id_)


@pytest.mark.parametrize(
    ("queue", "id_"),
    [
        ("/blog/comments", "/shop/send_mail:welcome-7"),
        ("/shop/send", "/shop/send_mail:welcome-7"),
        ("/shop/send_mail/err", "/shop/send_mail:welcome-7"),
        ("/shop/send_mail", "/shop/send_mail:schedule"),
        ("/blog/schedules", "/shop/send_mail:schedule"),
        ("/shop/schedules", "/shop/send_mail:welcome-7"),
        ("/shop/schedules", "/shopping/cart:schedule"),
    ],
)
def test_can_use_id_rejects_prefix_of_other_queue(queue: str, id_: str) -> None:
    assert not can_use_id(queue, id_)


FOREIGN = op.Insert("/blog/comments", "/shop/send_mail:7")


@pytest.mark.parametrize(
    "operation",
    [
        modify(inserts=[FOREIGN]),
        modify(inserts=[op.Insert("/blog/comments", "x"), FOREIGN]),
        transact(inserts=[FOREIGN], doc_inserts=[doc("d")]),
    ],
)
def test_insert_rejects_foreign_id_without_revealing_existence(
    operation: op.Modify,
) -> None:
    table = DocTable()
    refused = table.refusal(operation)
    assert refused.code == "invalid"
    assert "the id /shop/send_mail:7 begins with the name of a queue" in refused.detail
    table.insert("/shop/send_mail", "/shop/send_mail:7")
    assert table.do(operation) == table.ask(queries.DryRun(operation)) == refused


def test_move_keeps_queue_prefixed_id() -> None:
    table = TaskTable()
    row = table.insert("/shop/send_mail", "/shop/send_mail:7")
    assert table.change(row, queue="/shop/send_mail/err").id == row.id
