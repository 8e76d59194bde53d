"""A node never logs what it cannot read: a malformed operation is refused, and harms no other."""

import asyncio
from typing import Any

import pytest
from tests.support.in_process.backend_subjects import Subject
from tests.support.state_machine.task_table import claim, modify

from raftq.wire.sizes import LARGE_BYTES
from raftq_cluster.backends.sinks import submitted
from raftq_cluster.backends.uploads import Uploader
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.outcomes import Modified, Refused

pytestmark = pytest.mark.asyncio


def insert(id_: str, **fields: Any) -> op.Modify:
    return modify(inserts=[op.Insert("/a", id_, **fields)])


MALFORMED = [
    insert("bool for a number", priority=True),
    insert("number out of bounds", ms=2**60),
    insert("number that does not encode", ms=2**64),
    insert("lone surrogate", err="\ud800"),
    insert("text for bytes", value="1"),
    insert("object", group=object()),
    insert("optional field", optional=("soon",)),
    op.Import("part", "id", 0, [(999, "no such record")]),
]


async def claimed_ids(subject: Subject) -> set[str]:
    return {row.id for row in (await subject.do(claim("/a", limit=100))).tasks}


def is_invalid(outcome: Any) -> bool:
    return isinstance(outcome, Refused) and outcome.code == "invalid"


async def test_submit_refuses_malformed_operation(subject):
    await subject.do(insert("first"))
    for operation in MALFORMED:
        assert is_invalid(await subject.do(operation)), operation
    assert await claimed_ids(subject) == {"first"}


async def test_submit_applies_the_others_of_the_call_and_of_the_entry(subject):
    calls = [[insert("a")], [insert("b"), *MALFORMED, insert("c")], [insert("d")]]
    results = await asyncio.gather(*[submitted(subject.backend.submit, call) for call in calls])
    a, b, *refused, c, d = [outcome for _index, outcomes in results for outcome in outcomes]
    assert [is_invalid(outcome) for outcome in refused] == [True] * len(MALFORMED)
    assert [outcome.inserted[0].id for outcome in (a, b, c, d)] == ["a", "b", "c", "d"]
    assert await claimed_ids(subject) == set("abcd")


async def test_upload_of_malformed_operation_is_refused(subject):
    large = insert("large", value=bytes(LARGE_BYTES + 1), encoding=op.BYTES, priority=True)
    _, (refused, other) = await submitted(
        Uploader(subject.backend.submit).submit, [large, insert("a")]
    )
    assert is_invalid(refused)
    assert isinstance(other, Modified)


async def test_wait_never_logs_malformed_claim(subject):
    handoffs = []
    subject.backend.on_handoff(lambda _index, number, _claim, _outcome: handoffs.append(number))
    subject.backend.wait(1, claim("/a", lease_ms=0))
    subject.backend.wait(2, claim("/a"))
    await subject.do(insert("a"))
    assert handoffs == [2]


async def test_submit_applies_operation_as_decoded(subject):
    optional = OptionalFields(expires_ms=60_000)
    await subject.do(insert("a", value=bytearray(b"1"), optional=list(optional[:1])))
    (row,) = (await subject.do(claim("/a"))).tasks
    assert (type(row.value), type(row.optional)) == (bytes, tuple)


async def test_log_is_readable_after_malformed_operations(durable):
    await durable.run(insert("a"), *MALFORMED, insert("b"))
    await durable.restart()
    assert await claimed_ids(durable) == {"a", "b"}
