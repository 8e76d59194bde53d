"""Positions in a sorted list that has several parts."""

from raftq_cluster.core.tables.sorted_list import SortedList


def test_at_finds_members_in_later_parts() -> None:
    numbers = SortedList[int](int)
    for number in range(5_000):
        numbers.add(2 * number)
    assert list(numbers.at([0, 1, 2_500, 4_999])) == [0, 2, 5_000, 9_998]
