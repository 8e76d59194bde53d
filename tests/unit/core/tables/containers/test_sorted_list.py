"""Positions in a sorted list that has several parts."""

import pytest

from raftq_cluster.core.tables.containers.sorted_list import SortedList


def test_at_finds_members_in_later_parts() -> None:
    numbers = SortedList[int](int)
    for number in range(5_000):
        numbers.add(2 * number)
    assert list(numbers.at([0, 1, 2_500, 4_999])) == [0, 2, 5_000, 9_998]


@pytest.mark.parametrize("count", [0, 1, 2, 1_000, 2_001])
def test_add_all_leaves_a_list_that_supports_further_changes(count: int) -> None:
    numbers = SortedList[int](int)
    even = list(range(0, 2 * count, 2))
    odd = [number + 1 for number in even]
    numbers.add_all(even[::-1])
    numbers.add_all(odd)
    assert list(numbers) == list(range(2 * count))
    for number in even:
        numbers.remove(number)
    assert list(numbers) == odd
    assert len(numbers) == count
