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
HEADERS = st.one_of(st.just(()), st.tuples(NAMES, st.binary(max_size=2), NAMES), SCALARS)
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
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, ANYTHING, ROWS, ROWS, ROWS, st.just(())),
    st.lists(st.one_of(SCALARS, ROWS), max_size=9).map(tuple),
    st.tuples(st.just(op.CLAIM), HEADERS, NAMES,
              st.lists(NAMES, max_size=3).map(tuple), NUMBERS, NUMBERS, st.booleans()),
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, ROWS, ROWS, ROWS, ROWS, st.just(())),
    st.tuples(st.just(op.RENEW), HEADERS, NAMES, ROWS, NUMBERS),
    st.tuples(st.just(dialect.SETTLE), HEADERS,
              st.sampled_from(["ack", "touch", "nack", "x"]), NAMES, NUMBERS, NUMBERS),
    st.tuples(st.just(op.CONFIGURE), HEADERS, NAMES,
              st.sampled_from([None, "fifo", "random", "priority", "x"]), st.sampled_from([None, True, False]),
              *[st.one_of(st.none(), NUMBERS)] * 3),
    st.tuples(st.just(op.COLLECT), NAMES, NUMBERS),
    st.tuples(st.just(op.COLLECT_DOCS), NAMES, NAMES, st.lists(SCALARS, max_size=2).map(tuple)),
    st.tuples(st.just(op.MODIFY), HEADERS, NAMES, *[st.just(())] * 4, st.tuples(DOC_PARTS)),
    st.tuples(st.just(op.CLAIM_DOCS), HEADERS, NAMES,
              st.lists(st.tuples(NAMES, NAMES, st.booleans()), max_size=2).map(tuple), NUMBERS,
              st.tuples(NAMES, NUMBERS, NAMES)),
    st.tuples(st.just(op.FORGET), HEADERS, st.lists(SCALARS, max_size=3).map(tuple)),
    SCALARS,
)  # fmt: skip
GOOD = [
    op.Claim(op.CLAIM, op.RequestHeader("k", b"m"), "w", ("/q",), 1, 1, False),
    op.Modify(op.MODIFY, (), "w", (op.Insert("/q", "a"),), (op.Change("a", 1),),
              (op.Delete("a", 1),), (op.Depend("b", 1),)),
    op.Renew(op.RENEW, (), "w", (op.Target("a", 1),), 5),
    dialect.Settle(dialect.SETTLE, (), dialect.ACK, "/q", 1, 0),
    op.Configure(op.CONFIGURE, (), "", "/q"),
    op.Configure(op.CONFIGURE, (), "", "/q", "fifo", True, 7),
    op.Configure(op.CONFIGURE, (), "", "/q", "fifo", True, 7, None, 9),
    op.ChangeSettings(
        op.CHANGE_SETTINGS, (), ("paused", "rate"),
        op.Configure(op.CONFIGURE, (), "", "/q", None, True, None),
    ),
    op.Collect(op.COLLECT, "/q", 5),
    op.CollectDocs(op.COLLECT_DOCS, "/ns", "k", ("a",)),
    op.Tick(),
    op.Forget(op.FORGET, (), ("a", "b")),
    op.Withdraw(op.WITHDRAW, op.RequestHeader("a")),
    transact(doc_inserts=[doc("d")], doc_changes=[op.DocChange("/ns", "d", 1)], resets=["a"],
             doc_deletes=[op.DocTarget("/ns", "e", 0)], queues=[("a", "/q")],
             doc_depends=[op.DocTarget("/ns", "", 0, "k")], doc_leases=[op.SetLease("/ns", "k", 0)]),
    claim_docs(held("k"), task=("a", 1, "/q")),
    restricted((("/a", 1),), transact()),
    restricted((("/a", 1),), claim_docs(held("k"))),
    op.with_header(transact(doc_inserts=[doc("d")]), ceilings=NO_ROOM),
    op.Verify(),
    op.MovePrefix(op.MOVE_PREFIX, "fence", "a", 1, "main", "mail"),
]  # fmt: skip


@pytest.mark.parametrize("operation", GOOD, ids=lambda operation: type(operation).__name__)
def test_check_segment_accepts_every_operation_kind(operation):
    check_segment(decode_segment(encode_segment([operation])))


@pytest.mark.parametrize(
    "bad",
    [
        7, (), ("1",), (99,), (op.TICK, 1), (op.VERIFY, 1), (op.FORGET, (), (1,)),
        (op.CLAIM, (), "", (1,), 1, 1, False, False),
        (op.CLAIM, (), "", ("/q",), MAX_NUMBER + 1, 1, False, False),
        (op.MODIFY, (), "", (("/q", "a"),), (), (), (), ()),
        (op.MODIFY, (), "", (("/q", "a", 9, 0, b"", 0, 0, 0, "", False),), (), (), (), ()),
        (op.MODIFY, (), "", (7,), (), (), (), ()),
        (op.CONFIGURE, (), "", "/q", None, None, 0, None, None),
        (op.CONFIGURE, (), "", "/q", "sideways", None, None, None, None),
        (op.CONFIGURE, (), ""), (op.COLLECT, "/q"), (op.COLLECT, "/q", -1), (op.COLLECT_DOCS, "/ns", 1, 2),
        (op.RENEW, (), "", (("a", -MAX_NUMBER - 1),), 1),
        (op.MODIFY, (), "", (("/q", "a", 0, 0, "aGk=", 0, 0, 0, "", False),), (), (), (), ()),
        (op.CLAIM, ("", ""), "", ("/q",), 1, 1, False, False),
        (op.CLAIM, (), "", "/q", 1, 1, False, False),
        (op.CLAIM, (), "", ("/q",), 1.0, 1, False, False),
        (op.CLAIM, (), "", ("/q",), True, 1, False, False),
        (op.CLAIM, (), "", ("/q",), 1, 1, 0, False),
        (dialect.SETTLE, (), dialect.ACK, "/q", 1, 0, 0),
        (float(op.TICK),), (True, (), "", ("/q",), 1, 1, False, False), {op.TICK: 0},
    ],
)  # fmt: skip
def test_check_segment_rejects_malformed_operation(bad):
    with pytest.raises(CodecError):
        check_segment([bad])


@pytest.mark.slow
@settings(max_examples=bounded(100, 400), deadline=None)
@given(st.lists(OPERATIONS, max_size=4))
def test_check_segment_accepts_only_what_machine_can_apply(operations):
    try:
        check_segment(operations)
    except CodecError:
        return
    machine = Machine()
    seeded = op.Modify(op.MODIFY, (), "", (op.Insert("/q", "/r", serial=True),), (), (), ())
    machine.apply(1, 1_000, 1, [[seeded]])
    claim = op.Claim(op.CLAIM, (), "", ("/q",), 1_000, 1, True)
    machine.apply(2, 2_000, 2, [operations, [claim], operations])
    machine.apply(3, 10**13, 3, [operations])
    assert encode_segment([tuple(machine.tasks)])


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
