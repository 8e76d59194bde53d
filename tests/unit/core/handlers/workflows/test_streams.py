"""The stream of a task: who may emit, the marks of retries, its limit, and how long it is kept."""

from typing import Any

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.task_table import LEASE_MS, NO_ROOM
from tests.support.state_machine.workflow_table import (
    JOBS,
    WorkflowTable,
    changing,
    deleting,
    fields_of,
    request,
)

from raftq.wire import streams as wire
from raftq_cluster.core import operations as op
from raftq_cluster.core.events import DONE
from raftq_cluster.core.field_types import OptionalFields
from raftq_cluster.core.handlers.workflows import streams
from raftq_cluster.core.log_records import MESSAGE_BYTES, records_of
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.queries import Logs

DONE_QUEUE = f"{JOBS}/done/gc=0"
KEEP_MS = 300_000


@pytest.fixture
def table() -> WorkflowTable:
    return WorkflowTable()


def emitting(table: WorkflowTable, **optional: Any) -> TaskRow:
    """Return a held job that has emitted one chunk."""
    table.insert(JOBS, "job", optional=OptionalFields(**optional) if optional else ())
    row = table.claim_one(JOBS)
    table.accepted(op.Emit("job", 1, 0, [b"1"]))
    return row


def stream(table: WorkflowTable, id_: str = "job") -> list[tuple[str, str, bytes]]:
    records = records_of(table.ask(Logs(id_, stream=0)).stream)
    return [(record.type, record.name, record.value) for record in records]


def is_key_free(table: WorkflowTable) -> bool:
    return not table.machine.task_keys.is_in_use(JOBS, "k")


def collect(table: WorkflowTable, after_ms: int) -> None:
    table.pass_ms(after_ms)
    table.do(op.Collect(DONE_QUEUE, 10))


def test_limits_of_the_client_are_those_of_the_state_machine():
    assert wire.EVENT_BYTES == MESSAGE_BYTES


def test_emit_appends_in_order_and_keeps_version_and_kind(table):
    row = emitting(table)
    parts = (
        op.Emit("job", 1, 1, [b"2"], "a", "retry"),
        op.Emit("job", 1, 3),
        op.Emit("job", 1, 3, [b"3"]),
    )
    table.accepted(*parts)
    assert stream(table)[1:] == [("retry", "a", b""), ("output", "a", b"2"), ("output", "", b"3")]
    assert table.task("job") == row


@pytest.mark.parametrize(
    ("emit", "context", "reason"),
    [
        (op.Emit("job", 1, 0, [b"2"]), {}, "position"),
        (op.Emit("job", 1, 2, [b"2"]), {}, "position"),
        (op.Emit("job", 2, 1, [b"2"]), {}, "claimed"),
        (op.Emit("job", 1, 1, [b"2"]), {"claimant": "w2"}, "claimed"),
        (op.Emit("job", 1, 1, [b"2"]), {"header": op.RequestHeader(by="alice")}, "claimed"),
        (op.Emit("other", 1, 0, [b"2"]), {}, "missing"),
    ],
)
def test_emit_refuses_duplicate_gap_and_any_but_the_holder(table, emit, context, reason):
    emitting(table)
    assert [(it.part, it.reason) for it in table.refused(request(emit, **context))] == [
        ("emit", reason)
    ]


def test_emit_refuses_task_that_has_ended(table):
    table.accepted(changing(emitting(table), queue=DONE_QUEUE))
    assert table.refused(request(op.Emit("job", 1, 1, [b"2"])))[0].reason == "claimed"


def test_claim_marks_retry_once_and_shuts_out_the_earlier_claim(table):
    emitting(table)
    for _ in range(2):
        table.pass_ms(LEASE_MS)
        table.claim_one(JOBS)
    assert table.refused(request(op.Emit("job", 1, 1, [b"2"])))[0].reason == "claimed"
    table.accepted(op.Emit("job", 3, 0, [b"3"]))
    assert stream(table) == [("output", "", b"1"), ("retry", "", b""), ("output", "", b"3")]


def test_import_keeps_stream_with_its_size_and_the_offset_of_its_holder(table):
    emitting(table)
    table.pass_ms(LEASE_MS)
    table.claim_one(JOBS)
    table.accepted(op.Emit("job", 2, 0, [b"2" * 5_000, b"3"]))
    other = WorkflowTable()
    for step in moves.cut(table.machine).steps():
        other.do(step)
    for each in (table, other):
        each.accepted(op.Emit("job", 2, 2, [b"4"]))
    assert stream(other) == stream(table)
    assert other.machine.logs["job"].stream_bytes == table.machine.logs["job"].stream_bytes


def test_claim_of_workflow_marks_nothing(table):
    row = table.started()
    table.accepted(op.Emit("flow", 1, 0, [b"1"], "1"), changing(row, arrival=op.DELAY))
    table.claim_one(row.queue)
    table.accepted(op.Emit("flow", 2, 0, [b"2"], "2"))
    assert stream(table, "flow") == [("output", "1", b"1"), ("output", "2", b"2")]


def test_emit_drops_only_chunks_beyond_the_limit_also_after_import(table, monkeypatch):
    monkeypatch.setattr(streams, "MAX_STREAM_BYTES", 2 * (5_000 + MESSAGE_BYTES))
    emitting(table)
    table.accepted(op.Emit("job", 1, 1, [digit * 5_000 for digit in (b"2", b"3", b"4")]))
    other = WorkflowTable()
    for step in moves.cut(table.machine).steps():
        other.do(step)
    for each in (table, other):
        assert [value[:1] for *_, value in stream(each)] == [b"3", b"4"]
        each.accepted(op.Emit("job", 1, 4, [b"5" * 4_999]))
        assert each.ask(Logs("job")).stream[:2] == (2, 5)


def test_claim_marks_no_retry_after_keep(table):
    emitting(table)
    table.accepted(op.Emit("job", 1, 1, mark="keep"))
    table.pass_ms(LEASE_MS)
    table.claim_one(JOBS)
    table.accepted(op.Emit("job", 2, 0, [b"2"]))
    assert stream(table) == [("output", "", b"1"), ("output", "", b"2")]


def test_full_store_refuses_emit_even_with_the_delete_but_not_the_delete(table):
    row, full = emitting(table), op.RequestHeader(ceilings=NO_ROOM)
    for others in ((), (deleting(row),)):
        assert table.send(op.Emit("job", 1, 1, [b"2"]), *others, header=full).code == "store_full"
    table.accepted(deleting(row), header=full)


def test_delete_by_holder_keeps_job_for_five_minutes_and_frees_its_key(table):
    table.accepted(deleting(emitting(table, key="k")))
    assert [event.kind for event in table.events] == [DONE]
    assert is_key_free(table)
    collect(table, KEEP_MS - 1)
    assert table.ask(Logs("job")).ended_as == "finished"
    collect(table, 1)
    assert (table.machine.tasks, table.machine.logs, table.machine.value_bytes) == ({}, {}, 0)


def test_delete_by_another_client_removes_stream_at_once(table):
    table.accepted(deleting(emitting(table)), header=op.RequestHeader(by="alice"))
    assert not table.machine.logs


def test_collect_frees_key_after_keep_and_deletes_job_after_five_minutes(table):
    done = changing(emitting(table, key="k"), queue=DONE_QUEUE, arrival=op.DELAY, ms=1_000)
    (row,) = table.accepted(done).changed
    collect(table, 999)
    assert not is_key_free(table)
    collect(table, 1)
    assert is_key_free(table)
    collect(table, KEEP_MS - 1_001)
    assert (table.task("job").version, table.task("job").modified) == (row.version, row.modified)
    collect(table, 1)
    assert not table.machine.tasks


def test_expiry_keeps_requeued_job_that_has_emitted(table):
    table.accepted(changing(emitting(table, expires_ms=5), arrival=op.DELAY, reset_claims=True))
    table.pass_ms(5)
    assert fields_of(table.task("job")).reason_code == "expired"
    assert table.ask(Logs("job")).ended_as == "cancelled"


def test_child_that_has_emitted_reports_its_result(table):
    table.waiting_for(op.Insert(JOBS, "job"))
    table.accepted(op.Emit("job", 1, 0, [b"1"]), deleting(table.claim_one(JOBS), result=b"{}"))
    assert [(it.reason_code, it.value) for it in table.inbox()] == [("", b"{}")]
    assert stream(table) == [("output", "", b"1")]
