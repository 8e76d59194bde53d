"""Names that every dialect can echo, ids that do not repeat, and refusals as documents."""

from itertools import islice

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.in_process.held_backend import HeldBackend
from tests.support.in_process.services import ask, raft

from raftq.wire.codes import CODES
from raftq_cluster.apis.verbs import VERBS
from raftq_cluster.core import operations as op
from raftq_cluster.core.dialect_operations import Settle
from raftq_cluster.core.outcomes import FailedPart, NotDone, Refused
from raftq_cluster.service.checks.names import check_claimant, check_id, check_key, check_queue
from raftq_cluster.service.ids import id_source
from raftq_cluster.service.protocol import numbered_tasks
from raftq_cluster.service.protocol.requests import Builder
from raftq_cluster.service.refusals import RETRY_AFTER_MS, Refusal, over_limit, refusal_of
from raftq_cluster.service.service import Service


@pytest.mark.parametrize(
    "name", ["a", "/mail/out", "/b/key=value;x", "é", "日本", "q" * 256, "*", "a\\b"]
)
def test_check_queue_accepts_printable_names_without_spaces(name: str) -> None:
    check_queue(name)


@pytest.mark.parametrize(
    "name",
    [
        "",
        " ",
        "a b",
        "a\n",
        "a\r",
        "\x00",
        "\x1b[0m",
        "\x7f",
        "a\u00a0b",
        "\u2028",
        "\ud800",
        "\ufeff",
    ],
)
def test_name_checks_reject_unprintable_names(name: str) -> None:
    for check in (check_queue, check_claimant, check_id):
        with pytest.raises(Refusal) as caught:
            check(name)
        assert caught.value.code == "invalid"
        assert caught.value.field


@given(st.text(max_size=20))
def test_check_queue_accepts_only_single_word_names(name: str) -> None:
    try:
        check_queue(name)
    except Refusal:
        return
    assert name.split() == name.splitlines() == [name]
    assert name.encode().decode() == name


def test_check_key_allows_absent_key_and_rejects_invalid() -> None:
    check_key("")
    with pytest.raises(Refusal):
        check_key(" ")


def test_id_source_is_unique_within_and_across_nodes() -> None:
    one, other = (set(islice(iter(id_source(), None), 1_000)) for _ in range(2))
    assert len(one) == 1_000
    assert one.isdisjoint(other)
    for id_ in one:
        check_id(id_)


def test_id_source_gives_neighbours_64_bits_besides_their_counter() -> None:
    digits = zip(*islice(iter(id_source(), None), 16), strict=True)
    assert sum(len(set(it)) > 1 for it in digits) >= 1 + 64 // 4


def test_id_source_uses_given_prefix() -> None:
    new_id = id_source("n1-")
    assert [new_id(), new_id()] == ["n1-1", "n1-2"]


def test_refusal_renders_problem_document() -> None:
    refusal = over_limit("too_large", "the value has 9 bytes", "max_value_bytes", 5)
    assert msgspec.to_builtins(refusal.problem()) == {
        "type": "urn:raftq:problem:too_large",
        "title": "A size limit is exceeded",
        "status": 413,
        "detail": "the value has 9 bytes: the limit max_value_bytes is 5",
        "code": "too_large",
        "retryable": False,
        "limit": 5,
        "limit_name": "max_value_bytes",
    }
    assert refusal.status == 413


@pytest.mark.parametrize("code", CODES)
def test_refusal_problem_gives_retry_delay_when_retryable(code: str) -> None:
    problem = msgspec.to_builtins(Refusal(code, "why").problem())
    waits = CODES[code].retryable and code != "outcome_unknown"
    assert problem.get("retry_after_ms") == (RETRY_AFTER_MS if waits else None)
    assert (problem["status"], problem["retryable"]) == (CODES[code].status, CODES[code].retryable)


def test_refusal_of_lists_details_of_every_failed_part() -> None:
    outcome = Refused(
        "dependency",
        "3 of 3 parts failed",
        (
            FailedPart("insert", 0, "x", "exists", 4),
            FailedPart("delete", 1, "y", "missing"),
            FailedPart("change", 2, "z", "claimed", 1, "w2", 99),
        ),
    )
    problem = msgspec.to_builtins(refusal_of(outcome, 7).problem())
    assert problem["index"] == 7
    assert problem["failed"] == [
        {"part": "insert", "index": 0, "id": "x", "reason": "exists", "version": 4},
        {"part": "delete", "index": 1, "id": "y", "reason": "missing"},
        {"part": "change", "index": 2, "id": "z", "reason": "claimed", "version": 1, "claimant": "w2",
         "until": 99},
    ]  # fmt: skip


def test_refusal_of_includes_limit_only_when_there_is_one() -> None:
    full = msgspec.to_builtins(
        refusal_of(Refused("store_full", "full", (), "max_stored_bytes", 5), 1).problem()
    )
    assert (full["limit_name"], full["limit"]) == ("max_stored_bytes", 5)
    unknown = msgspec.to_builtins(refusal_of(NotDone("outcome_unknown", "lost"), 3).problem())
    assert (unknown["code"], unknown["index"]) == ("outcome_unknown", 3)
    assert not {"limit", "limit_name", "failed", "field"} & unknown.keys()


def test_refusal_problem_names_invalid_field() -> None:
    assert Refusal("invalid", "why", field="inserts[0].queue").problem().field == "inserts[0].queue"


@pytest.fixture
def builder() -> Builder:
    return Service(HeldBackend(), ids=id_source("id"))


def test_numbered_tasks_builds_taskq_operations(builder: Builder) -> None:
    insert = op.Insert("q", "id1", value=b"\x00", encoding=op.BYTES, serial=True, is_new_id=True)
    assert numbered_tasks.enq(builder, "q", b"\x00") == op.Modify(None, "anonymous", (insert,))
    assert numbered_tasks.deq("q") == op.Claim(
        None, "anonymous", ("q",), lease_ms=None, limit=1, serial=True
    )
    assert numbered_tasks.settle("nack", "q", 7, 500) == Settle(None, "nack", "q", serial=7, ms=500)


def test_numbered_tasks_validates_names_and_bodies(builder: Builder) -> None:
    too_large = b"x" * (builder.limits.max_value_bytes + 1)
    with pytest.raises(Refusal, match="max_value_bytes"):
        numbered_tasks.enq(builder, "q", too_large)
    for bad in ("", "a b"):
        with pytest.raises(Refusal):
            numbered_tasks.enq(builder, bad, b"")
        with pytest.raises(Refusal):
            numbered_tasks.deq(bad)
        with pytest.raises(Refusal):
            numbered_tasks.settle("ack", bad, 1)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    "verb", [name for name, it in VERBS.items() if "group" in it.request.__struct_fields__]
)
async def test_verb_refuses_invalid_group(verb: str) -> None:
    fields = msgspec.structs.fields(VERBS[verb].request)
    request = {it.name: "/app/f" for it in fields if it.required or it.name == "queue"}
    async with raft() as service:
        with pytest.raises(Refusal, match="a group's name has a space"):
            await ask(service, verb, **request | {"group": "a b"})
