"""From documents to operations on docs: what is built, and what is refused."""

from itertools import count
from typing import Any

import msgspec
import pytest

from raftq.wire import docs
from raftq.wire import documents as wire
from raftq.wire.formats import decode
from raftq_cluster.core import operations as op
from raftq_cluster.service.checks.names import check_doc_key
from raftq_cluster.service.limits import Limits
from raftq_cluster.service.protocol import requests
from raftq_cluster.service.refusals import Refusal

D = {"namespace": "/ns", "id": "d", "version": 3}


class Builder:
    def __init__(self, prefix: str = "id") -> None:
        self.limits = Limits(max_value_bytes=100, max_operations=4)
        numbers = count(1)
        self.new_id = lambda: f"{prefix}{next(numbers)}"


def modify(builder: Builder | None = None, **document: Any) -> op.Modify:
    request = decode(msgspec.json.encode(document), wire.ModifyRequest)
    built = requests.modify_of(builder or Builder(), request)
    assert isinstance(built, op.Modify)
    return built


def claim(**document: Any) -> op.ClaimDocs:
    request = decode(msgspec.json.encode(document), docs.ClaimDocsRequest)
    return requests.claim_docs_of(Builder(), request)


def test_modify_of_builds_every_doc_part() -> None:
    built = modify(
        claimant="w",
        doc_inserts=[{"namespace": "/ns", "key": "k k", "value": [1], "lease_ms": 5}],
        doc_changes=[{**D, "value_b64": "AA=="}],
        doc_depends=[{"namespace": "/ns", "key": "", "version": 1}],
        doc_leases=[{"namespace": "/ns", "key": "k", "version": 1, "lease_ms": 0}],
    )
    assert op.docs_of(built) == op.DocParts(
        [op.DocInsert("/ns", "k k", "", "id1", op.LEASE, 5, b"[1]")],
        [op.DocChange("/ns", "d", 3, value=b"\0", encoding=op.BYTES)],
        [],
        [op.DocTarget("/ns", "", 1, "")],
        [op.SetLease("/ns", "k", 1)],
    )
    assert (built.kind, built.claimant, built.inserts) == (op.MODIFY, "w", [])


def test_modify_of_builds_doc_deletes_and_depends() -> None:
    built = modify(doc_deletes=[D], doc_depends=[D])
    assert op.docs_of(built).deletes == op.docs_of(built).depends == [op.DocTarget("/ns", "d", 3)]


def test_modify_of_builds_options_for_reset_claims() -> None:
    built = modify(
        changes=[{"id": "t", "version": 1, "reset_claims": True}, {"id": "u", "version": 1}]
    )
    assert [change.options for change in built.changes] == [
        op.ChangeOptions(reset_claims=True),
        None,
    ]
    assert [change.id for change in built.changes] == ["t", "u"]


def test_fingerprint_ignores_generated_task_and_doc_ids() -> None:
    document = {
        "idempotency_key": "k",
        "inserts": [{"queue": "/q"}, {"queue": "/q", "id": "t"}],
        "doc_inserts": [{"namespace": "/ns", "key": "k"}, {"namespace": "/ns", "key": "k", "id": "d"}],
    }  # fmt: skip
    one, other = modify(Builder("a"), **document), modify(Builder("b"), **document)
    assert one.header.fingerprint == other.header.fingerprint != b""
    assert [row.id for row in one.inserts] == ["a1", "t"]
    assert [row.id for row in op.docs_of(one).inserts] == ["a2", "d"]


def test_claim_docs_of_builds_operation() -> None:
    sets = [{"namespace": "/ns", "key": "a"}, {"namespace": "/ns", "key": "b", "omit_docs": True}]
    built = claim(sets=sets, idempotency_key="k")
    assert built.sets == [op.SetClaim("/ns", "a"), op.SetClaim("/ns", "b", True)]
    assert (built.lease_ms, built.task, len(built.header.fingerprint)) == (30_000, None, 8)
    task = claim(sets=sets, task={"id": "t", "version": 2}).task
    assert task == op.Depend("t", 2)


@pytest.mark.parametrize(
    ("document", "code", "field"),
    [
        ({"doc_inserts": [{"namespace": "a b", "key": ""}]}, "invalid", "doc_inserts[0].namespace"),
        ({"doc_inserts": [{"namespace": "/é" * 500, "key": ""}]}, "too_large", "doc_inserts[0].namespace"),
        ({"doc_inserts": [{"namespace": "/n", "key": "é" * 129}]}, "too_large", "doc_inserts[0].key"),
        ({"doc_inserts": [{"namespace": "/n", "key": "", "id": " "}]}, "invalid", "doc_inserts[0].id"),
        ({"doc_inserts": [{"namespace": "/n", "key": "", "value": "x" * 99}]}, "too_large", "doc_inserts[0].value"),
        ({"doc_changes": [{**D, "id": " "}]}, "invalid", "doc_changes[0].id"),
        ({"doc_depends": [{**D, "key": "k"}]}, "invalid", "doc_depends[0]"),
        ({"doc_depends": [{"namespace": "/n", "version": 0}]}, "invalid", "doc_depends[0]"),
        ({"doc_depends": [{**D, "id": " "}]}, "invalid", "doc_depends[0].id"),
        ({"doc_deletes": [D] * 5}, "too_large", ""),
    ],
)  # fmt: skip
def test_modify_of_names_invalid_doc_field(document: dict[str, Any], code: str, field: str) -> None:
    with pytest.raises(Refusal) as refused:
        modify(**document)
    assert (refused.value.code, refused.value.field) == (code, field)


def test_claim_docs_of_rejects_invalid_task_id() -> None:
    with pytest.raises(Refusal):
        claim(sets=[{"namespace": "/ns", "key": "a"}], task={"id": " ", "version": 2})


def test_check_doc_key_rejects_nul() -> None:
    with pytest.raises(Refusal):
        check_doc_key("a\0")
    check_doc_key("")
