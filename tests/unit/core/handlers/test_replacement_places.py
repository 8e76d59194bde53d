"""A replacement inherits the time that its key has waited."""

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
