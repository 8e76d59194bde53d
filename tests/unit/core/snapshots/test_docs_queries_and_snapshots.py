"""What is asked of docs, and what of them is kept: listings, idempotency keys, snapshots, digests."""

import gc

import pytest
from tests.support.state_machine.doc_table import NS, DocTable, claim_docs, doc, held, transact

from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.queries import reads
from raftq_cluster.core.outcomes import DocRow, DocsClaimed, NamespaceStats
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.snapshot import DOC, DOC_SET
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.tables.docs import EMPTY_WINDOW_MS, DocSet, Namespace


def target(row: DocRow) -> op.DocTarget:
    return op.DocTarget(row.namespace, row.id, row.version)


# --- listings ------------------------------------------------------------------------------------------------------


def filled() -> DocTable:
    table = DocTable()
    keys = [("x", "b", "2"), ("y", "b", "1"), ("z", "a", ""), ("w", "c", "")]
    table.transact(doc_inserts=[doc(*names, value=b"1") for names in keys])
    table.put_doc("other", namespace="/ns/2")
    return table


@pytest.mark.parametrize(
    ("query", "ids"),
    [
        ({}, "zyxw"),
        ({"limit": 2}, "zy"),
        ({"key": "b"}, "yx"),
        ({"key": "none"}, ""),
        ({"key_start": "b"}, "yxw"),
        ({"key_end": "b"}, "z"),
        ({"key_start": "aa", "key_end": "c"}, "yx"),
        ({"ids": ("w", "none", "x")}, "wx"),
        ({"namespace": "/none"}, ""),
    ],
)
def test_docs_query_filters_by_range_key_and_id(query: dict[str, object], ids: str) -> None:
    assert "".join(row.id for row in filled().docs(**query)) == ids  # type: ignore[arg-type]


def test_docs_query_omit_values_keeps_other_fields() -> None:
    table = filled()
    bare = [row._replace(value=b"") for row in table.docs()]
    assert table.docs(omit_values=True) == bare


def test_docs_query_includes_set_added_after_earlier_query() -> None:
    table = filled()
    table.docs()
    table.put_doc("v", "aa")
    assert "".join(row.id for row in table.docs()) == "zvyxw"


def test_namespaces_query_returns_counts() -> None:
    table = filled()
    table.hold("b", "empty")
    everything = [NamespaceStats(NS, 4, 2, 3), NamespaceStats("/ns/2", 1, 0, 1)]
    ask = table.ask
    assert ask(queries.Namespaces((), (), 9)) == everything
    assert ask(queries.Namespaces((), (), 1)) == everything[:1]
    assert ask(queries.Namespaces(("/ns/",), (), 9)) == everything[1:]
    assert ask(queries.Namespaces(("/ns/",), (NS,), 9)) == everything
    assert ask(queries.Namespaces((), (NS, NS, "/none"), 9)) == everything[:1]
    table.pass_ms(30_000)
    assert ask(queries.Namespaces((), (NS,), 9))[0].claimed == 0


def test_namespaces_query_scans_many_namespaces_incrementally(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 2)
    table = DocTable()
    rows = [table.put_doc(name, namespace=f"/{name}") for name in "abcdefg"]

    def end_some(step: int) -> None:
        if not step:
            table.transact(doc_deletes=[target(row) for row in rows[1:4]])
            table.pass_ms(EMPTY_WINDOW_MS)
            table.put_doc("h", namespace="/h")

    steps, found = table.ask_in_steps(queries.Namespaces((), (), 4), end_some)
    assert steps == 2
    assert [row.name for row in found] == ["/a", "/b", "/e", "/f"]


def test_namespaces_query_scans_large_namespace_incrementally(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 2)
    table = filled()
    last = table.docs()[-1]
    steps, found = table.ask_in_steps(
        queries.Namespaces((), (NS,), 1), lambda _: table.transact(doc_deletes=[target(last)])
    )
    assert steps == 1
    assert found == [NamespaceStats(NS, 3, 0, 2)]


def test_docs_query_is_incremental_and_point_in_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reads, "MAX_ROWS", 2)
    table = filled()
    rows = table.docs()
    query = queries.Docs(NS, (), None, "", "", 9, omit_values=False)
    steps, found = table.ask_in_steps(
        query, lambda step: step or table.transact(doc_deletes=[target(row) for row in rows])
    )
    assert steps == 2
    assert found == rows


# --- keys, snapshots --------------------------------------------------------------------------------------------------


def test_modify_retry_returns_first_outcome() -> None:
    table = DocTable()
    operation = transact(
        key="k",
        fingerprint=b"m",
        inserts=[op.Insert("/q", "t")],
        doc_inserts=[doc("d", value=b"1")],
    )
    first = table.do(operation)
    again = table.do(operation)
    assert again == first._replace(
        docs_inserted=tuple(row._replace(value=b"") for row in first.docs_inserted)
    )
    assert (
        table.refusal(op.with_header(operation, fingerprint=b"n")).code == "idempotency_key_reused"
    )
    assert table.machine.usage()[3] > 700


def test_claim_docs_retry_returns_only_unmodified_sets() -> None:
    table = DocTable()
    table.transact(doc_inserts=[doc("a", "a", value=b"1"), doc("b", "b")])
    operation = claim_docs(held("a"), held("b", omit_docs=True), held("e"), key="k")
    first = table.do(operation)
    assert isinstance(first, DocsClaimed)
    assert table.do(operation) == first
    table.lease(first.sets[2], 60_000)
    table.lease(first.sets[1], 0)
    assert table.do(operation) == DocsClaimed(first.sets[:1], first.docs)
    table.pass_ms(200_000)
    table.hold("a", claimant="w2")
    assert table.do(operation) == DocsClaimed((), ())


def test_claim_docs_retry_omits_set_with_expired_lease() -> None:
    """Its caller would take the set for locked."""
    table = DocTable()
    operation = claim_docs(held("a"), key="k")
    (held_set,) = table.do(operation).sets
    table.pass_ms(held_set.at - table.machine.now_ms - 1)
    assert table.do(operation).sets == (held_set,)
    table.pass_ms(1)
    assert table.do(operation).sets == ()


def everything() -> DocTable:
    table = filled()
    table.hold("b", "empty", key="k1")
    table.refusal(transact(doc_deletes=[op.DocTarget(NS, "none", 0)], key="k2"))
    table.transact(
        inserts=[op.Insert("/q", "t")], doc_leases=[op.SetLease(NS, "b", 1, op.LEASE, 9)], key="k3"
    )
    return table


def test_restore_keeps_docs_locks_and_cached_outcomes() -> None:
    table = everything()
    restored = restore([[tuple(record) for record in chunk] for chunk in table.machine.snapshot(2)])
    assert restored.digest() == table.machine.digest()
    assert restored.usage() == table.machine.usage()
    operations = [
        transact(doc_deletes=[op.DocTarget(NS, "none", 0)], key="k2"),
        claim_docs(held("b"), held("empty"), key="k1"),
        transact(inserts=[op.Insert("/q", "t")],
                 doc_leases=[op.SetLease(NS, "b", 1, op.LEASE, 9)], key="k3"),
        op.Tick(),
    ]  # fmt: skip
    for later_ms in (0, 400_000, 800_000):
        index, now_ms = table.machine.index + 1, table.now_ms + later_ms
        there = restored.apply(index, now_ms, 1, [operations])
        assert table.machine.apply(index, now_ms, 1, [operations]) == there
        assert restored.digest() == table.machine.digest()


RECORDS = [record for chunk in everything().machine.snapshot() for record in chunk]
DOC_RECORDS = [n for n, record in enumerate(RECORDS) if record[0] in (DOC_SET, DOC)]


@pytest.mark.parametrize("position", DOC_RECORDS)
def test_restore_rejects_duplicate_set_or_doc(position: int) -> None:
    with pytest.raises(MachineError):
        restore([[*RECORDS[: position + 1], *RECORDS[position:]]])


def test_restore_rejects_doc_without_set() -> None:
    first = DOC_RECORDS[0]
    with pytest.raises(MachineError):
        restore([[*RECORDS[:first], *RECORDS[first + 1 :]]])


def test_snapshot_of_docs_is_isolated_from_concurrent_writes() -> None:
    table = everything()
    then = table.machine.digest()
    snapshot = table.machine.snapshot(1)
    chunks = [next(snapshot)]
    for row in table.docs(key="a"):
        table.change_doc(row, value=b"changed")
    table.transact(doc_deletes=[target(row) for row in table.docs(key="c")])
    table.put_doc("new")
    assert restore([*chunks, *snapshot]).digest() == then


def test_digest_distinguishes_docs_and_locks() -> None:
    tables = [DocTable() for _ in range(4)]
    tables[0].put_doc("a")
    tables[1].put_doc("a", value=b"1")
    tables[2].put_doc("a", "other")
    tables[3].hold("k")
    assert len({table.machine.digest() for table in tables}) == 4


def test_applied_hash_covers_doc_writes() -> None:
    chains = set()
    for operation in (
        transact(doc_inserts=[doc("a")]),
        transact(doc_inserts=[doc("b")]),
        transact(doc_inserts=[doc("a", value=b"1")]),
        transact(doc_inserts=[doc("a", "other")]),
        claim_docs(held("k")),
        claim_docs(held("other")),
    ):
        table = DocTable()
        table.do(operation)
        chains.add(table.machine.applied_hash)
    assert len(chains) == 6


def test_free_memory_releases_docs_without_gc() -> None:
    def sets() -> set[int]:
        return {id(item) for item in gc.get_objects() if type(item) in {DocSet, Namespace}}

    gc.collect()
    gc.disable()
    try:
        before = sets()
        machine = everything().machine
        made = sets() - before
        assert made
        machine.free_memory()
        assert not made & sets()
        assert (machine.docs.size_bytes, len(machine.keys)) == (0, 0)
    finally:
        gc.enable()


def test_dropped_machine_without_tasks_releases_docs_without_gc() -> None:
    gc.disable()
    try:
        table = filled()
        assert not table.machine.tasks
        made = {id(each) for each in table.machine.docs.sets()}
        assert made
        del table
        assert not made & {id(item) for item in gc.get_objects() if type(item) is DocSet}
    finally:
        gc.enable()
