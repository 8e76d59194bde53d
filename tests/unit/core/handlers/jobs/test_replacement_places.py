"""A replacement inherits the time that its key has waited."""

from collections import Counter

import pytest
from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import with_fields
from raftq_cluster.core.restore import restore


def replace(table: TaskTable, id_: str = "", group: str = "") -> None:
    options = op.InsertOptions(key_rule=op.REPLACE)
    table.insert("/a", id_, group=group, optional=with_fields((), key="k"), options=options)


def test_replace_has_same_effect_on_restored_replica_after_last_named_group_has_left() -> None:
    original, replica = TaskTable(), TaskTable()
    for table in (original, replica):
        table.configure("/a", order="fifo")
        replace(table, "old")
        table.delete(table.insert("/a", group="acme"))
    replica.machine = restore(replica.machine.snapshot())
    for table in (original, replica):
        table.pass_ms(1_000)
        replace(table, "new")
    assert list(replica.machine.snapshot()) == list(original.machine.snapshot())


def test_replace_of_only_ready_task_keeps_turn_of_its_group() -> None:
    table = TaskTable()
    table.configure("/a", order="fifo")
    replace(table, "old", "acme")
    table.insert("/a", group="other")
    replace(table, "new", "acme")
    assert table.claim_one("/a").id == "new"


def batches_while_replacing(table: TaskTable, seconds: int) -> Counter[str]:
    """Replace the only task of "acme" once a second, and return how many batches each group has run."""
    batches = Counter[str]()
    for _ in range(seconds):
        replace(table, group="acme")
        rows = table.claim("/a", batch_queues=("/a",))
        batches.update({row.group for row in rows})
        for row in rows:
            table.delete(row)
        table.pass_ms(1_000)
    return batches


@pytest.mark.parametrize("per_group", [False, True])
@pytest.mark.parametrize("order", ["priority", "fifo", "random"])
def test_batch_wait_counts_from_first_ready_task_of_key(order: str, per_group: bool) -> None:
    table = TaskTable()
    table.configure("/a", order=order, batch_size=9, batch_wait_ms=5_000, batch_per_group=per_group)
    assert batches_while_replacing(table, 18) == {"acme": 3}


def test_batch_of_replaced_key_gets_its_turns_under_a_rate() -> None:
    table = TaskTable()
    table.configure(
        "/a", order="priority", rate="12/m", batch_size=2, batch_wait_ms=5_000, batch_per_group=True
    )
    for group in "bc" * 20:
        table.insert("/a", group=group)
    assert batches_while_replacing(table, 60) == {"acme": 4, "b": 4, "c": 4}
