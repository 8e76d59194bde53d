"""The index of waiting claims finds what a plain scan finds, in the same order."""

from random import Random

import pytest

from raftq_cluster.backends.claim_index import MAX_SETS, ClaimIndex
from raftq_cluster.core.wide_claims import MAX_NARROW_QUEUES

NAMES = [f"q{number}" for number in range(3 * MAX_NARROW_QUEUES)]
ALL_QUEUES = dict.fromkeys([*NAMES, *map(str, range(2_000))])


@pytest.mark.parametrize("most_items", [4, 8 * MAX_SETS])
@pytest.mark.parametrize("seed", range(3))
def test_claim_index_agrees_with_a_scan(seed, most_items):
    random, index, items = Random(seed), ClaimIndex(), {}
    widths = [1, 2, MAX_NARROW_QUEUES, MAX_NARROW_QUEUES + 1, len(NAMES)]
    pools = [tuple(random.choices(NAMES, k=random.choice(widths))) for _ in range(most_items + 4)]
    awaited = set()
    for _ in range(500):
        if (item := random.randrange(most_items)) in items:
            del items[item]
            may_be_last = index.remove(item)
            assert may_be_last or set().union(*items.values()) == awaited
        else:
            items[item] = random.choice(pools)
            index.add(item, items[item])
        awaited = set().union(*items.values())
        for name in (some := random.sample(NAMES, 3)):
            assert [*index.of(name)] == [it for it, queues in items.items() if name in queues]
            assert index.has(name) == (name in awaited)
        for queues in (some, ALL_QUEUES):
            assert sorted(index.among(queues)) == sorted(it for it in awaited if it in queues)
        assert len(index._sets) <= MAX_SETS
    for item in items:
        index.remove(item)
    assert (index._items, index._buckets, index._sets) == ({}, {}, set())
