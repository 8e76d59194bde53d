"""Transactions and claims of docs by somebody with few permissions: what cannot be read does not exist."""

from typing import Any

from tests.support.state_machine.doc_table import DocTable, claim_docs, doc, held, transact
from tests.support.state_machine.task_table import restricted

from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions, queries
from raftq_cluster.core.outcomes import DocsClaimed, Modified, Refused

GRANTS = (("/mine*", permissions.ALL), ("/seen", permissions.READ))


def guarded(operation: op.Modify | op.ClaimDocs) -> Any:
    return restricted(GRANTS, operation)


def table() -> DocTable:
    filled = DocTable()
    for queue in ("/mine", "/seen", "/hidden"):
        filled.insert(queue, queue)
        filled.claim_one(queue)
    return filled


def test_restricted_transact_succeeds_with_permission() -> None:
    outcome = table().do(guarded(transact(deletes=[op.Target("/mine", 1)], doc_inserts=[doc("d")])))
    assert isinstance(outcome, Modified)


def test_restricted_transact_reports_unreadable_task_as_missing() -> None:
    tasks = table()
    operation = transact(deletes=[op.Target("/hidden", 1)], doc_inserts=[doc("d")])
    refused = tasks.refusal(guarded(operation))
    assert [(part.id, part.reason) for part in refused.failed] == [("/hidden", "missing")]
    foretold = tasks.ask(queries.DryRun(restricted(GRANTS, operation)))
    assert foretold == refused


def test_restricted_transact_forbids_write_to_read_only_task() -> None:
    tasks = table()
    operation = transact(deletes=[op.Target("/seen", 1)], doc_inserts=[doc("d")])
    assert tasks.refusal(guarded(operation)).code == "forbidden"
    assert tasks.ask(queries.DryRun(restricted(GRANTS, operation))).code == "forbidden"


def test_restricted_transact_reports_first_missing_permission() -> None:
    deletes = [op.Target("/seen", 1)]
    operation = transact(deletes=deletes, inserts=[op.Insert("/away", "t")])
    assert "insert on queue /away" in table().refusal(guarded(operation)).detail


def test_restricted_claim_docs_requires_readable_task() -> None:
    tasks = table()
    assert isinstance(
        tasks.do(guarded(claim_docs(held("k"), task=op.Depend("/seen", 1)))), DocsClaimed
    )
    for id_ in ("/hidden", "none"):
        outcome = tasks.do(guarded(claim_docs(held("k"), task=op.Depend(id_, 1))))
        assert isinstance(outcome, Refused)
        assert [(part.id, part.reason) for part in outcome.failed] == [(id_, "missing")]
