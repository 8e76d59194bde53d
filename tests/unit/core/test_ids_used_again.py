"""An id and a version name one task for ever, whatever tasks of that id come later; the same holds for sets of docs."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import DocTable, claim_docs, doc, held, transact
from tests.support.state_machine.task_table import TaskTable, modify, target

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.outcomes import VERSION, DocsClaimed, Refused, Transacted
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.docs import EMPTY_WINDOW_MS
from raftq_cluster.core.tables.first_versions import SLOTS, FirstVersions


def test_a_late_completion_does_not_end_a_newer_task_of_the_same_id() -> None:
    table = TaskTable()
    table.insert("/sync", "user-42", value=b"old")
    stale = table.claim_one("/sync", claimant="slow", lease_ms=300)
    table.pass_ms(300)
    table.delete(table.claim_one("/sync"))
    table.insert("/sync", "user-42", value=b"new")
    table.claim_one("/sync", claimant="dies", lease_ms=300)
    table.pass_ms(300)
    (failed,) = table.refused(modify(deletes=[target(stale)], claimant="slow"))
    assert failed.reason == VERSION
    assert table.task("user-42").value == b"new"


@pytest.mark.parametrize("end", ["delete", "ack", "collect"])
def test_each_way_to_end_a_task_is_remembered(end: str) -> None:
    table = TaskTable()
    queue = "/a/gc=0"
    table.insert(queue, "x", serial=True)
    if end == "delete":
        table.delete(table.task("x"))
    elif end == "ack":
        table.deq(queue)
        table.settle(dialect.ACK, queue, 1)
    else:
        table.do(op.Collect(op.COLLECT, queue, 1))
    assert table.insert(queue, "x").version == (2 if end == "ack" else 1)


def test_a_dry_run_foretells_the_version() -> None:
    table = TaskTable()
    table.delete(table.insert("/a", "x"))
    again = modify(inserts=[op.Insert("/a", "x")])
    assert table.ask(queries.DryRun(again)) == table.do(again)


def test_new_ids_begin_at_0_and_so_do_ids_that_nobody_used() -> None:
    table = TaskTable()
    table.delete(table.insert("/a", "x"))
    assert table.insert("/a", "x", is_new_id=True).version == 0
    assert table.insert("/a", "y").version == 0


def test_a_snapshot_keeps_what_is_remembered() -> None:
    table = TaskTable()
    table.delete(table.insert("/a", "x"))
    table.machine = restore(table.machine.snapshot())
    assert table.insert("/a", "x").version == 1


def test_a_set_whose_lock_was_forgotten_goes_on_above_its_old_versions() -> None:
    table = DocTable()
    stale: Any = table.do(transact(doc_inserts=[doc("balance", "k", value=b"1")]))
    (old,) = stale.docs_inserted
    table.do(transact(doc_deletes=[op.DocTarget("/ns", "balance", old.version)]))
    table.pass_ms(EMPTY_WINDOW_MS)
    table.machine = restore(table.machine.snapshot())
    renewed = table.do(transact(doc_inserts=[doc("balance", "k", value=b"1000")]))
    assert isinstance(renewed, Transacted)
    assert renewed.docs_inserted[0].version > old.version
    late = transact(doc_changes=[op.DocChange("/ns", "balance", old.version, value=b"2")])
    assert isinstance(table.do(late), Refused)


def test_a_claim_of_a_forgotten_set_goes_on_above_its_old_versions() -> None:
    table = DocTable()
    first = table.do(claim_docs(held("k"), lease_ms=1))
    table.pass_ms(EMPTY_WINDOW_MS + 1)
    second = table.do(claim_docs(held("k"), lease_ms=1))
    assert isinstance(first, DocsClaimed)
    assert isinstance(second, DocsClaimed)
    assert (first.sets[0].version, second.sets[0].version) == (1, 3)


def test_what_is_remembered_is_bounded() -> None:
    versions = FirstVersions()
    for number in range(3 * SLOTS):
        versions.end(f"id{number}", number % 3)
    assert len(versions.items()) <= SLOTS
    assert min(versions.of(f"id{number}") for number in range(3 * SLOTS)) > 0
