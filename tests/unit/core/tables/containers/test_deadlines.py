"""Names with times: the earliest is found, and times that have changed leave nothing behind."""

from raftq_cluster.core.tables.containers.sorted_list import Deadlines


def test_deadlines_take_due_orders_by_time_then_name() -> None:
    deadlines = Deadlines()
    for name, ms in (("b", 5), ("a", 5), ("c", 3), ("d", 9), ("c", 7), ("e", 1)):
        deadlines.put(name, ms)
    deadlines.remove("e")
    assert deadlines.next_ms() == 5
    assert list(deadlines.take_due(7, 2)) == ["a", "b"]
    assert list(deadlines.take_due(7, 9)) == ["c"]
    assert list(deadlines.take_due(9, 9)) == ["d"]
    assert deadlines.next_ms() is None


def test_deadlines_remove_leaves_no_stale_entries() -> None:
    deadlines = Deadlines()
    for number in range(1_000):
        deadlines.put("late", 10_000)
        deadlines.put("early", 1_000 - number)
        deadlines.remove("late")
    assert len(deadlines) == 1
    assert len(deadlines._order) == 1
    assert list(deadlines.take_due(10_000, 9)) == ["early"]
