"""Operations that carry grants: what a caller may not read is not there, what it may not do is refused."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import claim_docs, doc, held, transact
from tests.support.state_machine.task_table import TaskTable, modify, settle, target

from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions, queries
from raftq_cluster.core.outcomes import FailedPart, LostTask, Modified, Refused, Renewed, Settled

ALL_OF_MINE = (("/mine*", permissions.ALL),)
LOOKING_AT_OTHERS = (*ALL_OF_MINE, ("/others*", permissions.READ))
PARTS = {
    "changes": (permissions.CHANGE, lambda id_: op.Change(id_, 0, err="x")),
    "deletes": (permissions.DELETE, lambda id_: op.Target(id_, 0)),
    "depends": (permissions.READ, lambda id_: op.Target(id_, 0)),
}


def guarded(
    grants: permissions.Grants, operation: Any, key: str = "", fingerprint: bytes = b""
) -> Any:
    return op.with_header(operation, key=key, fingerprint=fingerprint, grants=grants)


def renew(*targets: op.Target) -> op.Renew:
    return op.Renew(None, "w", targets, 1_000)


@pytest.mark.parametrize("part", PARTS)
def test_restricted_modify_succeeds_with_permission_on_queue(part: str) -> None:
    right, make = PARTS[part]
    table = TaskTable()
    table.insert("/mine/a", "t")
    outcome = table.do(guarded((("/mine/*", right),), modify(**{part: [make("t")]})))
    assert isinstance(outcome, Modified)


@pytest.mark.parametrize("part", PARTS)
def test_restricted_modify_reports_unreadable_task_as_missing(part: str) -> None:
    _, make = PARTS[part]
    table = TaskTable()
    row = table.insert("/others", "t")
    outcomes = [
        table.do(guarded(ALL_OF_MINE, modify(**{part: [make(id_)]}))) for id_ in ("t", "nothing")
    ]
    kind = part.removesuffix("s")
    assert outcomes == [
        Refused("dependency", "1 of 1 parts failed", (FailedPart(kind, 0, id_, "missing"),))
        for id_ in ("t", "nothing")
    ]
    assert table.tasks(ids=["t"]) == [row]


@pytest.mark.parametrize(("part", "right"), [("changes", "change"), ("deletes", "delete")])
def test_restricted_modify_names_missing_permission_for_readable_task(
    part: str, right: str
) -> None:
    _, make = PARTS[part]
    table = TaskTable()
    table.insert("/others", "t")
    outcome = table.do(guarded(LOOKING_AT_OTHERS, modify(**{part: [make("t")]})))
    assert outcome == Refused("forbidden", f"this needs the permission {right} on queue /others")


def test_restricted_modify_reports_hidden_and_failed_parts_in_request_order() -> None:
    table = TaskTable()
    table.insert("/others", "hidden")
    table.insert("/mine", "old")
    parts = modify(
        inserts=[op.Insert("/mine", "old")],
        changes=[op.Change("hidden", 0, err="x")],
        deletes=[op.Target("none", 0)],
    )
    outcome = table.do(guarded(ALL_OF_MINE, parts))
    assert isinstance(outcome, Refused)
    assert [(part.part, part.id, part.reason) for part in outcome.failed] == [
        ("insert", "old", "exists"),
        ("change", "hidden", "missing"),
        ("delete", "none", "missing"),
    ]


def test_restricted_move_needs_only_delete_on_source_and_insert_on_target() -> None:
    table = TaskTable()
    table.insert("/a", "t")
    grants = (("/a", permissions.DELETE), ("/b", permissions.INSERT))
    outcome = table.do(guarded(grants, modify(changes=[op.Change("t", 0, "/b", value=b"1")])))
    assert isinstance(outcome, Modified)
    assert outcome.changed[0].queue == "/b"


@pytest.mark.parametrize(
    ("grants", "lacking"),
    [
        (
            (("/a", permissions.READ | permissions.CHANGE), ("/b", permissions.INSERT)),
            "delete on queue /a",
        ),
        (
            (("/a", permissions.ALL), ("/b", permissions.ALL - permissions.INSERT)),
            "insert on queue /b",
        ),
    ],
)
def test_restricted_move_is_forbidden_without_either_permission(
    grants: permissions.Grants, lacking: str
) -> None:
    table = TaskTable()
    table.insert("/a", "t")
    outcome = table.do(guarded(grants, modify(changes=[op.Change("t", 0, "/b")])))
    assert outcome == Refused("forbidden", f"this needs the permission {lacking}")


def test_restricted_change_to_same_queue_is_not_a_move() -> None:
    table = TaskTable()
    table.insert("/a", "t")
    grants = (("/a", permissions.CHANGE),)
    assert isinstance(
        table.do(guarded(grants, modify(changes=[op.Change("t", 0, "/a")]))), Modified
    )


def test_restricted_modify_checks_current_queue_of_reused_id() -> None:
    table = TaskTable()
    table.delete(table.insert("/mine", "t"))
    row = table.insert("/others", "t")  # the same id, and the same version
    outcome = table.do(guarded(ALL_OF_MINE, modify(deletes=[target(row)])))
    assert isinstance(outcome, Refused)
    assert table.tasks(ids=["t"]) == [row]


def test_restricted_renew_reports_unreadable_task_as_missing() -> None:
    table = TaskTable()
    mine, other = table.insert("/mine", "m"), table.insert("/others", "o")
    rows = table.do(op.Claim(None, "w", ("/mine", "/others"), 1_000, 2, False)).tasks
    assert {row.id for row in rows} == {mine.id, other.id}
    targets = [op.Target(id_, 1) for id_ in ("m", "o")]
    outcome = table.do(guarded(ALL_OF_MINE, renew(*targets)))
    assert isinstance(outcome, Renewed)
    assert [row.id for row in outcome.renewed] == ["m"]
    assert outcome.lost == (LostTask("o", "missing"),)


def test_restricted_renew_forbids_read_only_task() -> None:
    table = TaskTable()
    table.insert("/others", "o")
    outcome = table.do(guarded(LOOKING_AT_OTHERS, renew(op.Target("o", 0))))
    assert outcome == Refused("forbidden", "this needs the permission claim on queue /others")


def test_restricted_operation_with_key_is_applied_once() -> None:
    table = TaskTable()
    table.insert("/mine", "t")
    again = guarded(ALL_OF_MINE, modify(deletes=[op.Target("t", 0)]), "k", b"1")
    assert table.do(again) == table.do(again) == Modified((), ())


def test_restricted_operation_rejects_key_with_other_fingerprint() -> None:
    table = TaskTable()
    table.insert("/mine", "t")
    table.do(guarded(ALL_OF_MINE, modify(deletes=[op.Target("t", 0)]), "k", b"1"))
    outcome = table.do(guarded(ALL_OF_MINE, modify(deletes=[op.Target("t", 0)]), "k", b"2"))
    assert isinstance(outcome, Refused)
    assert outcome.code == "idempotency_key_reused"


def test_restricted_dry_run_matches_real_outcome() -> None:
    table = TaskTable()
    row = table.insert("/others", "t")
    question = queries.DryRun(op.with_header(modify(deletes=[target(row)]), grants=ALL_OF_MINE))
    outcome = table.machine.query(question, table.machine.now_ms)
    assert isinstance(outcome, Refused)
    assert outcome.failed == (FailedPart("delete", 0, "t", "missing"),)


def test_restricted_grants_round_trip_through_log() -> None:
    table = TaskTable()
    row = table.insert("/others", "t")
    operation = guarded(ALL_OF_MINE, modify(deletes=[target(row)]))
    (decoded,) = decode_segment(encode_segment([operation]))
    check_segment([decoded])
    assert isinstance(table.do(decoded), Refused)


@pytest.mark.parametrize(
    "bad",
    [op.with_header(modify(), grants=grants) for grants in ((("/a", "all"),), (("/a",),), "/a")],
)
def test_check_segment_rejects_malformed_restricted_operation(bad: Any) -> None:
    with pytest.raises(CodecError):
        check_segment(decode_segment(encode_segment([bad])))


def test_restricted_with_all_permissions_equals_unrestricted() -> None:
    guard, plain = TaskTable(), TaskTable()
    for table in (guard, plain):
        table.insert("/a", "t")
    operation = modify(changes=[op.Change("t", 0, "/b", err="x")])
    assert guard.do(guarded((("*", permissions.ALL),), operation)) == plain.do(operation)


@pytest.mark.parametrize(
    ("destination", "value", "needs_change"),
    [
        ("/mine/job", None, False),
        ("/others", None, False),
        ("/others/job", None, True),
        ("/others/job", b'{"a":1}', False),
        ("/mine/declared", None, True),
    ],
)
def test_restricted_move_needs_change_where_workers_would_trust_the_task(
    destination: str, value: bytes | None, needs_change: bool
) -> None:
    table = TaskTable()
    table.insert("/mine/a", "t")
    record = op.DocInsert("/mine/raftq-functions", "declared", "", "declared", value=b"{}")
    table.do(op.Modify(None, "", more=op.More(op.DocParts([record]))))
    grants = (("/mine/a", permissions.ALL), (destination, permissions.INSERT))
    move = modify(changes=[op.Change("t", 0, destination, value=value)])
    outcome = table.do(guarded(grants, move))
    refusal = Refused("forbidden", f"this needs the permission change on queue {destination}")
    assert (outcome == refusal) is needs_change
    assert table.task("t").queue == ("/mine/a" if needs_change else destination)


@pytest.mark.parametrize("action", [dialect.ACK, dialect.TOUCH, dialect.NACK])
def test_restricted_settle_of_held_task_needs_no_change(action: str) -> None:
    table = TaskTable()
    table.enq("/q")
    task = table.deq("/q")
    grants = (("/q", permissions.CLAIM | permissions.DELETE),)
    assert isinstance(table.do(guarded(grants, settle(action, "/q", task.serial))), Settled)


def test_restricted_nack_of_delayed_task_needs_change() -> None:
    table = TaskTable()
    table.enq("/q")
    delayed = table.settle(dialect.NACK, "/q", table.deq("/q").serial, 60_000)
    nack = settle(dialect.NACK, "/q", delayed.serial)
    assert table.do(guarded((("/q", permissions.CLAIM),), nack)).code == "forbidden"
    assert isinstance(table.do(guarded((("/q", permissions.ALL),), nack)), Settled)


def test_restricted_write_of_held_doc_set_needs_claim() -> None:
    table = TaskTable()
    table.do(claim_docs(held("k")))
    write = transact(doc_inserts=[doc("a")], claimant="w1")
    assert table.do(guarded((("*", permissions.INSERT),), write)).code == "forbidden"
    assert isinstance(table.do(guarded((("*", permissions.ALL),), write)), Modified)
