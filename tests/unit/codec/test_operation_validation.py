"""What another node forwards is refused, or the machine can apply it."""

from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.samples import bounded
from tests.support.state_machine.doc_table import claim_docs, doc, held, transact
from tests.support.state_machine.task_table import NO_ROOM, restricted

from raftq_cluster.codec.checks import check_segment, type_of
from raftq_cluster.codec.entries import decode_segment, encode_segment, split_entry
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import MAX_NUMBER
from raftq_cluster.core.machine import Machine

NAMES = st.sampled_from(["", "/q", "/r", "é", "/q*", "\x00"])
NUMBERS = st.one_of(st.integers(-3, 5), st.integers(-(2**63), 2**64 - 1))
SCALARS = st.one_of(NAMES, NUMBERS, st.binary(max_size=3), st.booleans(), st.none())
ROWS = st.lists(st.one_of(
    st.tuples(NAMES, NAMES, st.integers(-1, 6), NUMBERS, st.binary(max_size=3),
              st.integers(-1, 3), NUMBERS, NUMBERS, NAMES, st.booleans()),
    st.tuples(NAMES, NUMBERS, st.one_of(st.none(), NAMES), st.integers(-1, 6), NUMBERS,
              st.one_of(st.none(), st.binary(max_size=3)), st.integers(-1, 3),
              st.one_of(st.none(), NUMBERS), st.one_of(st.none(), NUMBERS),
              st.one_of(st.none(), NAMES)),
    st.tuples(NAMES, NUMBERS), SCALARS,
), max_size=3).map(tuple)  # fmt: skip
HEADERS = st.one_of(
    st.none(), st.builds(op.RequestHeader, NAMES, st.binary(max_size=2), NAMES), SCALARS
)
_ARRIVALS = st.integers(-1, 6)
DOC_PARTS = st.tuples(*[st.lists(st.one_of(part, ROWS), max_size=2).map(tuple) for part in (
    st.tuples(NAMES, NAMES, NAMES, NAMES, _ARRIVALS, NUMBERS, st.binary(max_size=3), st.integers(0, 2)),
    st.tuples(NAMES, NAMES, NUMBERS, _ARRIVALS, NUMBERS, st.none(), st.integers(0, 1)),
    st.tuples(NAMES, NAMES, NUMBERS, NAMES),
    st.tuples(NAMES, NAMES, NUMBERS, NAMES),
    st.tuples(NAMES, NAMES, NUMBERS, _ARRIVALS, NUMBERS),
)])  # fmt: skip
ANYTHING = st.recursive(
    st.one_of(SCALARS, st.floats()),
    lambda inner: st.one_of(st.lists(inner, max_size=9).map(tuple),
                            st.dictionaries(st.text(max_size=2), inner, max_size=2)),
    max_leaves=20,
)  # fmt: skip
OPERATIONS = st.one_of(
    st.lists(ANYTHING, max_size=9).map(tuple),
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, ANYTHING, ROWS, ROWS, ROWS),
    st.lists(st.one_of(SCALARS, ROWS), max_size=9).map(tuple),
    st.tuples(st.just(op.CLAIM), HEADERS, NAMES,
              st.lists(NAMES, max_size=3).map(tuple), NUMBERS, NUMBERS, st.booleans()),
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, ROWS, ROWS, ROWS, ROWS),
    st.tuples(st.just(op.RENEW), HEADERS, NAMES, ROWS, NUMBERS),
    st.tuples(st.just(dialect.SETTLE), HEADERS,
              st.sampled_from(["ack", "touch", "nack", "x"]), NAMES, NUMBERS, NUMBERS),
    st.tuples(st.just(op.CONFIGURE), HEADERS, NAMES, NAMES, st.builds(
        op.Settings, st.sampled_from([None, "fifo", "random", "priority", "x"]), st.sampled_from([None, True, False]),
        *[st.one_of(st.none(), NUMBERS)] * 3)),
    st.tuples(st.just(op.COLLECT), NAMES, NUMBERS),
    st.tuples(st.just(op.COLLECT_DOCS), NAMES, NAMES, st.lists(SCALARS, max_size=2).map(tuple)),
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, *[st.just(())] * 4, st.builds(op.More, DOC_PARTS)),
    st.tuples(st.just(op.CLAIM_DOCS), HEADERS, NAMES,
              st.lists(st.tuples(NAMES, NAMES, st.booleans()), max_size=2).map(tuple), NUMBERS,
              st.tuples(NAMES, NUMBERS, NAMES)),
    st.tuples(st.just(op.FORGET), HEADERS, st.lists(SCALARS, max_size=3).map(tuple)),
    SCALARS,
)  # fmt: skip
GOOD = [
    op.Claim(op.RequestHeader("k", b"m"), "w", ("/q",), 1, 1, False),
    op.Modify(None, "w", (op.Insert("/q", "a"),), (op.Change("a", 1),),
              (op.Delete("a", 1),), (op.Depend("b", 1),)),
    op.Renew(None, "w", (op.Target("a", 1),), 5),
    dialect.Settle(None, dialect.ACK, "/q", 1, 0),
    op.Configure(None, "", "/q"),
    op.Configure(None, "", "/q", op.Settings(order="fifo", paused=True, lease_ms=7)),
    op.Configure(None, "", "/q", op.Settings(order="fifo", paused=True, lease_ms=7, max_lease_ms=9)),
    op.ChangeSettings(
        None, "", "/q", op.Settings(paused=True), ["paused", "rate"]
    ),
    op.Collect("/q", 5),
    op.CollectDocs("/ns", "k", ("a",)),
    op.Tick(),
    op.Forget(None, ("a", "b")),
    op.Withdraw(op.RequestHeader("a")),
    transact(doc_inserts=[doc("d")], doc_changes=[op.DocChange("/ns", "d", 1)], resets=["a"],
             doc_deletes=[op.DocTarget("/ns", "e", 0)], queues=[("a", "/q")],
             doc_depends=[op.DocTarget("/ns", "", 0, "k")], doc_leases=[op.SetLease("/ns", "k", 0)]),
    claim_docs(held("k"), task=op.Depend("a", 1, "/q")),
    restricted((("/a", 1),), transact()),
    restricted((("/a", 1),), claim_docs(held("k"))),
    op.with_header(transact(doc_inserts=[doc("d")]), ceilings=NO_ROOM),
    op.Verify(),
    op.MovePrefix("fence", "a", 1, "main", "mail"),
]  # fmt: skip


def received(operations: list[Any]) -> list[op.Operation]:
    """Return the operations as a node reads them that another node sends them to."""
    decoded = decode_segment(encode_segment(operations))
    check_segment(decoded)
    return decoded


@pytest.mark.parametrize("operation", GOOD, ids=lambda operation: type(operation).__name__)
def test_check_segment_accepts_every_operation_kind(operation):
    assert len(received([operation])) == 1


def inserting(insert: Any) -> op.Modify:
    return op.Modify(None, "", [insert])


CLAIM = op.Claim(None, "", ("/q",), 1, 1, False)
INSERT = op.Insert("/q", "a")


@pytest.mark.parametrize(
    "bad",
    [
        7, (), ("1",), (99,), (op.TICK, 1), (op.VERIFY, 1), op.Forget(None, (1,)),
        *[CLAIM._replace(queues=queues) for queues in ((1,), "/q")],
        *[CLAIM._replace(lease_ms=lease_ms) for lease_ms in (MAX_NUMBER + 1, 0, -1, 1.0, True)],
        CLAIM._replace(serial=0), CLAIM._replace(header={"key": 1}), CLAIM._replace(header={"later": ""}),
        inserting(("/q",)), inserting(7), inserting(INSERT._replace(arrival=9)),
        inserting(INSERT._replace(value="aGk=")), inserting(INSERT._replace(priority=True)),
        *[inserting(INSERT._replace(optional=fields)) for fields in ((-1,), (0, 0, "{}"), (0,) * 99)],
        op.Configure(None, "", "/q", op.Settings(lease_ms=0)),
        op.Configure(None, "", "/q", op.Settings(order="sideways")),
        *[op.ChangeSettings(None, "", "/q", op.Settings(), [name]) for name in ("pattern", "paused\n")],
        (op.CONFIGURE, None, ""), (op.COLLECT, "/q"), op.Collect("/q", -1), op.CollectDocs("/ns", 1, 2),
        op.Renew(None, "", [op.Target("a", -MAX_NUMBER - 1)], 1), op.Renew(None, "", [], 0),
        (dialect.SETTLE, None, dialect.ACK, "/q", 1, 0, 0),
        (float(op.TICK),), (True, None, "", ("/q",), 1, 1, False, False), {op.TICK: 0},
        op.InsertCommitted([INSERT]), op.SkipSerials(1),
    ],
)  # fmt: skip
def test_check_segment_rejects_malformed_operation(bad):
    with pytest.raises(CodecError):
        received([bad])


@pytest.mark.slow
@settings(max_examples=bounded(100, 400), deadline=None)
@given(st.lists(OPERATIONS, max_size=4))
def test_check_segment_accepts_only_what_machine_can_apply(sent):
    try:
        operations = received(sent)
    except CodecError:
        return
    machine = Machine()
    seeded = op.Modify(None, "", (op.Insert("/q", "/r", serial=True),), (), (), ())
    machine.apply(1, 1_000, 1, [[seeded]])
    claim = op.Claim(None, "", ("/q",), 1_000, 1, True)
    machine.apply(2, 2_000, 2, [operations, [claim], operations])
    machine.apply(3, 10**13, 3, [operations])
    assert encode_segment([op.Forget(None, tuple(machine.tasks))])


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x93\x01\x02\x03", b"\x94\x63\x00\x00\x90",
                                  b"\x94\x01\xa1x\x00\x90"])  # fmt: skip
def test_split_entry_rejects_invalid_bytes(data):
    with pytest.raises(CodecError):
        split_entry(data)


def test_type_of_union_of_untagged_tuples_accepts_any_array() -> None:
    class Point(NamedTuple):
        x: int

    class Name(NamedTuple):
        text: str

    assert type_of(Point | Name) == tuple[Any, ...]
