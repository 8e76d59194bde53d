"""Docs and their sets: one lock per set, one transaction space with tasks."""

import pytest
from tests.support.state_machine.doc_table import NS, DocTable, claim_docs, doc, held, transact
from tests.support.state_machine.task_table import START_MS

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import (
    DocRow,
    FailedDoc,
    Refused,
    SetRow,
)
from raftq_cluster.core.tables.docs import EMPTY_WINDOW_MS


def target(row: DocRow) -> op.DocTarget:
    return op.DocTarget(row.namespace, row.id, row.version)


# --- a set's lock ------------------------------------------------------------------------------------


def test_doc_insert_sets_all_fields_and_version_0() -> None:
    row = DocTable().put_doc("d", "k", "s", value=b"1", encoding=op.BYTES)
    assert row == DocRow(NS, "d", 0, "k", "s", "", START_MS, b"1", op.BYTES, START_MS, START_MS)


def test_doc_count_spans_namespaces() -> None:
    table = DocTable()
    table.put_doc("a")
    table.put_doc("a", namespace="/other")
    assert table.machine.docs.doc_count() == 2


def test_doc_inserts_in_one_transaction_share_set_version() -> None:
    table = DocTable()
    rows = table.transact(doc_inserts=[doc("a"), doc("b"), doc("c", "other")]).docs_inserted
    assert [(row.id, row.version) for row in rows] == [("a", 0), ("b", 0), ("c", 0)]


def test_doc_write_bumps_version_of_whole_set() -> None:
    table = DocTable()
    first = table.put_doc("a")
    assert table.put_doc("b").version == 1
    changed = table.change_doc(first._replace(version=1), value=b"2")
    assert (changed.version, changed.value) == (2, b"2")
    assert [(row.id, row.version, row.value) for row in table.docs()] == [
        ("a", 2, b"2"),
        ("b", 2, b""),
    ]


def test_doc_write_on_behalf_of_holder_keeps_holder_as_claimant() -> None:
    table = DocTable()
    row = table.put_doc("a")
    lease = [op.SetLease(NS, "k", row.version, op.LEASE, 50)]
    (held_set,) = table.transact(doc_leases=lease, claimant="w1").sets
    lease = [op.SetLease(NS, "k", held_set.version, op.LEASE, 50)]
    (held_set,) = table.transact(doc_leases=lease, claimant="w1", by="eve").sets
    assert held_set.claimant == "w1"


def test_modify_bumps_set_version_once() -> None:
    table = DocTable()
    a, b = table.transact(doc_inserts=[doc("a"), doc("b")]).docs_inserted
    done = table.transact(
        doc_inserts=[doc("c")],
        doc_changes=[op.DocChange(NS, "a", a.version, value=b"1")],
        doc_deletes=[target(b)],
    )
    assert done.docs_inserted[0].version == done.docs_changed[0].version == 1
    assert [row.id for row in table.docs()] == ["a", "c"]


def test_doc_change_without_value_keeps_value() -> None:
    table = DocTable()
    row = table.put_doc("a", value=b"1", encoding=op.BYTES)
    table.pass_ms(10)
    changed = table.change_doc(row)
    assert (changed.value, changed.encoding) == (b"1", op.BYTES)
    assert (changed.created, changed.modified) == (START_MS, START_MS + 10)


@pytest.mark.parametrize(("arrival", "ms"), [(op.LEASE, 500), (dialect.HOLD_UNTIL, START_MS + 500)])
def test_doc_write_with_lease_locks_set_for_writer(arrival: int, ms: int) -> None:
    table = DocTable()
    row = table.put_doc("a", arrival=arrival, ms=ms)
    assert (row.claimant, row.at) == ("w1", START_MS + 500)
    assert table.reasons(claimant="w2", doc_changes=[op.DocChange(NS, "a", 0)]) == [
        ("doc_change", 0, "a", "claimed")
    ]


def test_doc_write_without_lease_releases_set() -> None:
    table = DocTable()
    row = table.put_doc("a", arrival=op.LEASE, ms=500)
    changed = table.change_doc(row, arrival=dialect.HOLD_UNTIL, ms=START_MS - 5)
    assert (changed.claimant, changed.at) == ("", START_MS)


def test_modify_uses_longest_lease_of_its_doc_writes() -> None:
    table = DocTable()
    parts = [doc("a", arrival=op.LEASE, ms=5), doc("b", arrival=op.LEASE, ms=50), doc("c")]
    assert {row.at for row in table.transact(doc_inserts=parts).docs_inserted} == {START_MS + 50}


def test_doc_change_succeeds_after_other_lease_expires() -> None:
    table = DocTable()
    row = table.put_doc("a", arrival=op.LEASE, ms=500)
    table.pass_ms(500)
    assert table.change_doc(row, claimant="w2").version == 1


# --- what does not hold --------------------------------------------------------------------------------


def test_modify_reports_every_failed_part_and_changes_nothing() -> None:
    table = DocTable()
    table.put_doc("old")
    table.hold("held", claimant="w2")
    before = table.machine.digest()
    refused = table.refusal(
        transact(
            inserts=[op.Insert("/q", "t")],
            deletes=[op.Target("none", 0)],
            doc_inserts=[doc("old"), doc("x", "held"), doc("fine", "free")],
            doc_changes=[op.DocChange(NS, "lost", 3)],
            doc_deletes=[op.DocTarget(NS, "gone", 0)],
            doc_depends=[
                op.DocTarget(NS, "away", 0),
                op.DocTarget(NS, "", 7, "k"),
                op.DocTarget(NS, "", 0, "no such key"),
            ],
            doc_leases=[
                op.SetLease(NS, "held", 1, op.LEASE, 5),
                op.SetLease("/other", "k", 1, op.LEASE, 5),
            ],
        )
    )
    assert [
        (part.part, part.position, part.id, part.reason, part.version) for part in refused.failed
    ] == [
        ("delete", 0, "none", "missing", -1),
        ("doc_insert", 0, "old", "exists", -1),
        ("doc_insert", 1, "x", "claimed", 1),
        ("doc_change", 0, "lost", "missing", -1),
        ("doc_delete", 0, "gone", "missing", -1),
        ("doc_depend", 0, "away", "missing", -1),
        ("doc_depend", 1, "", "version", 0),
        ("doc_depend", 2, "", "missing", -1),
        ("doc_lease", 0, "", "claimed", 1),
        ("doc_lease", 1, "", "missing", -1),
    ]
    assert refused.failed[2] == FailedDoc(
        "doc_insert", 1, "x", "claimed", 1, "w2", START_MS + 30_000, NS, "held"
    )
    assert refused.detail == "10 of 12 parts failed"
    table.machine.index -= 1
    assert table.machine.digest() == before


def test_doc_delete_rejects_stale_version_and_reports_current() -> None:
    table = DocTable()
    row = table.put_doc("a")
    table.change_doc(row)
    refused = table.refusal(transact(doc_deletes=[target(row)]))
    assert refused.failed[0].version == 1


def test_doc_depend_checks_version_regardless_of_holder() -> None:
    table = DocTable()
    table.put_doc("a")
    table.hold("k", claimant="w2")
    depends = [op.DocTarget(NS, "a", 1), op.DocTarget(NS, "", 1, "k")]
    table.transact(inserts=[op.Insert("/q", "t")], doc_depends=depends)
    assert table.docs()[0].version == 1


def test_doc_write_by_set_holder_succeeds() -> None:
    table = DocTable()
    table.hold("k")
    assert table.put_doc("a").version == 2


@pytest.mark.parametrize(
    "parts",
    [
        {"doc_inserts": [doc("a"), doc("a", "other")]},
        {
            "doc_changes": [op.DocChange(NS, "a", 0)],
            "doc_deletes": [op.DocTarget(NS, "a", 0)],
        },
        {
            "doc_leases": [op.SetLease(NS, "k", 0)],
            "doc_depends": [op.DocTarget(NS, "", 0, "k")],
        },
        {"inserts": [op.Insert("/q", "t")], "deletes": [op.Target("t", 0)]},
    ],
)
def test_modify_rejects_contradictory_parts(parts: dict[str, list[object]]) -> None:
    assert DocTable().refusal(transact(**parts)).code == "invalid"  # type: ignore[arg-type]


# --- claims ------------------------------------------------------------------------------------------------


def test_claim_docs_returns_sets_with_docs_including_empty_sets() -> None:
    table = DocTable()
    table.transact(doc_inserts=[doc("b2", "b", "2"), doc("b1", "b", "1"), doc("a", "a")])
    claimed = table.hold("b", "empty", "a")
    at = START_MS + 30_000
    assert claimed.sets == (
        SetRow(NS, "b", 1, "w1", at, 2),
        SetRow(NS, "empty", 1, "w1", at, 0),
        SetRow(NS, "a", 1, "w1", at, 1),
    )
    assert [row.id for row in claimed.docs] == ["b1", "b2", "a"]
    assert {(row.version, row.claimant, row.at) for row in claimed.docs} == {(1, "w1", at)}


def test_claim_docs_omit_docs_returns_only_sets() -> None:
    table = DocTable()
    table.put_doc("a")
    claimed = table.do(claim_docs(held("k", omit_docs=True)))
    assert (claimed.sets[0].docs, claimed.docs) == (1, ())


def test_claim_docs_is_all_or_nothing() -> None:
    table = DocTable()
    table.put_doc("a")
    table.hold("taken", claimant="w2")
    refused = table.refusal(claim_docs(held("k"), held("taken")))
    assert [(part.part, part.position, part.id, part.reason) for part in refused.failed] == [
        ("doc_claim", 1, "", "claimed")
    ]
    assert table.docs()[0].claimant == ""
    table.pass_ms(30_000)
    assert [row.version for row in table.hold("k", "taken").sets] == [1, 2]


def test_claim_docs_can_inherit_task_lease() -> None:
    table = DocTable()
    table.insert("/q", "t")
    task = table.claim_one("/q", lease_ms=7_777)
    for queue in ("", "/q"):
        claimed = table.hold("k", task=op.Depend("t", task.version, queue))
        assert claimed.sets[0].at == task.at


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (op.Depend("none", 1), "missing"),
        (op.Depend("t", 0), "version"),
        (op.Depend("t", 1, "/other"), "missing"),
    ],
)
def test_claim_docs_rejects_mismatched_task(task: op.Depend, reason: str) -> None:
    table = DocTable()
    table.insert("/q", "t")
    table.claim_one("/q")
    table.hold("k", claimant="w2")
    refused = table.refusal(claim_docs(held("k"), task=task))
    assert [(part.part, part.position, part.id, part.reason) for part in refused.failed] == [
        ("task", 0, task.id, reason),
        ("doc_claim", 0, "", "claimed"),
    ]


def test_claim_docs_rejects_task_with_expired_lease() -> None:
    table = DocTable()
    table.insert("/q", "t")
    table.claim_one("/q", lease_ms=1_000)
    table.pass_ms(1_000)
    assert (
        table.refusal(claim_docs(held("k"), task=op.Depend("t", 1))).failed[0].reason == "version"
    )


def test_claim_docs_rejects_repeated_set() -> None:
    assert DocTable().refusal(claim_docs(held("k"), held("k"))).code == "invalid"


def test_set_lease_renews_and_releases_empty_set() -> None:
    table = DocTable()
    (claimed,) = table.hold("empty").sets
    renewed = table.lease(claimed, 60_000)
    assert (renewed.version, renewed.claimant, renewed.at) == (2, "w1", START_MS + 60_000)
    released = table.lease(renewed, 0)
    assert (released.version, released.claimant, released.at) == (3, "", START_MS)
    assert table.hold("empty", claimant="w2").sets[0].version == 4


def test_set_lease_counts_docs_inserted_in_same_transaction() -> None:
    table = DocTable()
    table.put_doc("a")
    done = table.transact(doc_inserts=[doc("b")], doc_leases=[op.SetLease(NS, "k", 0, op.LEASE, 9)])
    assert done.sets == (SetRow(NS, "k", 1, "w1", START_MS + 9, 2),)


# --- sets that nobody needs ------------------------------------------------------------------------------------


def test_empty_set_lock_is_dropped_after_retention_window() -> None:
    table = DocTable()
    row = table.put_doc("a")
    table.transact(doc_deletes=[target(row)])
    table.pass_ms(EMPTY_WINDOW_MS - 1)
    assert table.put_doc("a").version == 2
    (row,) = table.docs()
    table.transact(doc_deletes=[target(row)])
    table.pass_ms(EMPTY_WINDOW_MS)
    assert table.machine.usage()[1] == 0
    assert table.put_doc("a").version == 4  # above all that the old lock had


def test_empty_set_lock_is_kept_while_held() -> None:
    table = DocTable()
    table.hold("k", lease_ms=2 * EMPTY_WINDOW_MS)
    table.pass_ms(2 * EMPTY_WINDOW_MS)
    assert table.hold("k", claimant="w2").sets[0].version == 2


def test_empty_set_locks_are_evicted_early_above_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_EMPTY_SETS_KEPT", 2)
    table = DocTable()
    for number in range(4):
        (row,) = table.hold(f"k{number}", lease_ms=10).sets
        if number != 3:
            table.lease(row, 0)
        table.pass_ms(1)
    assert {docs.key for docs in table.machine.docs.sets()} == {"k2", "k3"}


def test_empty_set_locks_expire_in_bounded_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_DELETED_SETS", 2)
    table = DocTable()
    table.hold("a", "b", "c", "d", "e", lease_ms=10)
    table.pass_ms(10 + EMPTY_WINDOW_MS)
    left = []
    while sets := table.machine.docs.sets():
        left.append(len(sets))
        table.pass_ms(1)
    assert left == [3, 1]


def test_empty_set_locks_are_never_evicted_while_held(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_EMPTY_SETS_KEPT", 1)
    table = DocTable()
    table.hold("a", "b", "c")
    table.pass_ms(1)
    assert len(list(table.machine.docs.sets())) == 3


def test_claim_docs_rejects_too_many_empty_sets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_EMPTY_SETS", 2)
    table = DocTable()
    table.put_doc("a", "with docs")
    refused = table.refusal(claim_docs(held("a"), held("b"), held("c")))
    assert (refused.code, refused.limit_name) == ("store_full", "max_empty_sets")
    assert len(table.hold("with docs", "a", "b").sets) == 3


def test_doc_deletion_heap_stays_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftq_cluster.core.tables.docs.MAX_STALE_DELETIONS", 3)
    table = DocTable()
    (row,) = table.hold("k").sets
    for number in range(20):
        row = table.lease(table.lease(row, 1_000_000 - 9 * number), 0)
        table.pass_ms(1)
    assert len(table.machine.docs.deletion_heap) < 8
    table.pass_ms(EMPTY_WINDOW_MS)
    assert list(table.machine.docs.sets()) == []


def test_claim_docs_rejects_oversized_response(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftq_cluster.core.handlers.doc_claims.MAX_CLAIM_BYTES", 1_000)
    table = DocTable()
    table.put_doc("a", value=bytes(700))
    refused = table.refusal(claim_docs(held("k")))
    assert (refused.code, refused.limit_name) == ("too_large", "max_claim_bytes")
    assert table.do(claim_docs(held("k", omit_docs=True))).sets[0].version == 1


# --- with tasks ----------------------------------------------------------------------------------------------------


def test_modify_changes_tasks_and_docs_atomically() -> None:
    table = DocTable()
    made = table.transact(inserts=[op.Insert("/q", "t")], doc_inserts=[doc("d")])
    assert (made.inserted[0].id, made.docs_inserted[0].id) == ("t", "d")
    change = op.Change("t", 0, "/done")
    assert table.reasons(changes=[change], doc_changes=[op.DocChange(NS, "d", 5)]) == [
        ("doc_change", 0, "d", "version")
    ]
    done = table.transact(changes=[change], doc_changes=[op.DocChange(NS, "d", 0, value=b"1")])
    assert (done.changed[0].queue, done.docs_changed[0].value) == ("/done", b"1")


def test_modify_treats_task_in_other_queue_as_missing() -> None:
    table = DocTable()
    for id_ in "abcd":
        table.insert("/q", id_)
    parts = {
        "changes": [op.Change("a", 0), op.Change("d", 0)],
        "deletes": [op.Target("b", 0)],
        "depends": [op.Target("c", 0)],
    }
    wrong = [("a", "/x"), ("b", "/x"), ("c", "/x"), ("d", "/q"), ("none", "/q")]
    assert table.reasons(queues=wrong, **parts) == [
        ("change", 0, "a", "missing"),
        ("delete", 0, "b", "missing"),
        ("depend", 0, "c", "missing"),
    ]
    table.transact(queues=[(id_, "/q") for id_ in "abcd"], **parts)


def test_modify_resets_claim_count() -> None:
    table = DocTable()
    table.insert("/q", "t")
    row = table.claim_one("/q")
    done = table.transact(changes=[op.Change("t", row.version, arrival=op.DELAY)], resets=["t"])
    assert done.changed[0].claims == 0
    stats = table.ask(queries.Queues((), (), 10))[0]
    assert (stats.max_claims, stats.ready) == (0, 1)
    table.transact(changes=[op.Change("t", 2)], resets=["t"])
    assert table.claim_one("/q").claims == 1


def test_modify_dry_run_predicts_outcome_and_changes_nothing() -> None:
    table = DocTable()
    table.insert("/q", "t")
    table.put_doc("d")
    row = table.claim_one("/q")
    before = table.machine.digest()
    operation = transact(
        inserts=[op.Insert("/q", "u")],
        changes=[op.Change("t", row.version, value=b"2")],
        resets=["t"],
        doc_inserts=[doc("e")],
        doc_changes=[op.DocChange(NS, "d", 0, op.LEASE, 5)],
        doc_leases=[op.SetLease(NS, "k", 0, op.LEASE, 50)],
    )
    foretold = table.ask(queries.DryRun(operation))
    assert table.machine.digest() == before
    assert table.do(operation) == foretold
    assert table.ask(queries.DryRun(operation)).code == "dependency"


def test_modify_failure_names_claimant_of_held_task() -> None:
    table = DocTable()
    table.insert("/q", "t")
    table.claim_one("/q", claimant="w2")
    refused = table.do(transact(deletes=[op.Target("t", 1)], doc_inserts=[doc("d")]))
    assert isinstance(refused, Refused)
    assert refused.failed[0].claimant == "w2"
