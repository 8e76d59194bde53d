"""Names that ask for collection: how they come, go, and have their turns."""

import pytest

from raftq.wire.names import MALFORMED
from raftq_cluster.core.tables.indexes.gc_index import MAX_SCANNED, GcIndex, rotating_slice

HOUR_MS = 3_600_000


def marked_with(moments: dict[str, int]) -> GcIndex:
    gc_index = GcIndex()
    for name, from_ms in moments.items():
        gc_index.add(name, from_ms)
    return gc_index


def test_gc_index_due_returns_names_in_bucket_order() -> None:
    gc_index = marked_with({"late": 9 * HOUR_MS, "b": HOUR_MS, "always": 0, "c": HOUR_MS + 1})
    assert gc_index.due(HOUR_MS - 1, 0) == (["always"], 0)
    assert gc_index.due(HOUR_MS, 0) == (["always", "b"], 0)
    assert gc_index.due(9 * HOUR_MS, 7) == (["always", "b", "c", "late"], 7)


def test_gc_index_counts_malformed_names_but_never_returns_them() -> None:
    gc_index = marked_with({"a": MALFORMED, "b": MALFORMED, "c": 0})
    assert (gc_index.malformed, len(gc_index)) == (2, 3)
    assert gc_index.due(MALFORMED - 1, 0)[0] == ["c"]
    gc_index.remove("a", MALFORMED)
    assert (gc_index.malformed, len(gc_index)) == (1, 2)


def test_gc_index_remove_leaves_no_buckets() -> None:
    moments = {f"n{number}": number * HOUR_MS // 7 for number in range(40)}
    gc_index = marked_with(moments)
    for name, from_ms in moments.items():
        gc_index.remove(name, from_ms)
    assert len(gc_index) == 0
    assert gc_index.buckets() == []
    assert gc_index.due(99 * HOUR_MS, 3) == ([], 3)
    gc_index.add("n1", 0)
    assert gc_index.due(0, 0) == (["n1"], 0)


@pytest.mark.parametrize("count", [MAX_SCANNED, 2 * MAX_SCANNED, 2 * MAX_SCANNED + 7])
def test_gc_index_due_is_bounded_and_round_robin(count: int) -> None:
    gc_index = marked_with({str(number): number * 1_000 for number in range(count)})
    rounds = -(-count // MAX_SCANNED)
    seen: list[str] = []
    for turn in range(rounds):
        names, before = gc_index.due(count * 1_000, turn)
        assert len(names) <= MAX_SCANNED
        assert before == 0
        seen += names
    assert seen == [str(number) for number in range(count)]
    assert gc_index.due(count * 1_000, rounds)[1] == 1


def test_gc_index_rotation_pairs_every_name_window_with_every_item_window() -> None:
    """Both counts are above the limit, and one turn serves both."""
    names = marked_with({str(number): 0 for number in range(2 * MAX_SCANNED)})
    met = set()
    for turn in range(4):
        found, further = names.due(0, turn)
        first = next(rotating_slice(range(2 * MAX_SCANNED), 2 * MAX_SCANNED, further))
        met.add((found[0], first))
    assert len(met) == 4
