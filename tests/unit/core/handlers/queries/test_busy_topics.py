"""Which topics the lanes have to watch."""

from tests.support.state_machine.task_table import TaskTable

from raftq_cluster.core import operations as op
from raftq_cluster.core.queries import BusyTopics


def test_busy_topics_leaves_out_delayed_messages_and_says_where_one_is_parked() -> None:
    table = TaskTable()
    due, delayed, parked = (f"/shop/raftq-topics/{name}" for name in "abc")
    table.insert(due)
    table.insert(delayed, arrival=op.DELAY, ms=1_000)
    table.change(table.insert(parked), arrival=op.DELAY, ms=1_000, err="waits")
    assert table.ask(BusyTopics()) == {due: False, parked: True}
