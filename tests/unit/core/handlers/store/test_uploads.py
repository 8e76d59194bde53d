"""Large operations come in parts, and a job gets a new header without its arguments being written again."""

from typing import Any

import pytest
from tests.support.state_machine.task_table import TaskTable, modify

from raftq_cluster.codec.checks import check_segment
from raftq_cluster.codec.snapshots import decode_local_chunk, encode_local_chunk
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import SIDE_VALUES, OptionalFields, job_header_of, result_of
from raftq_cluster.core.handlers.move_permissions import facts_of, further_permissions
from raftq_cluster.core.handlers.store.uploads import split
from raftq_cluster.core.outcomes import Done, Modified
from raftq_cluster.core.patterns import DELETIONS_NAMESPACE
from raftq_cluster.core.permissions import CHANGE
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots import snapshot
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.stored_value import Stored, UnloadedValueError, loaded, start_of
from raftq_cluster.core.tables.store import uploads
from raftq_cluster.core.transitions import stored_values

INSERTS = [op.Insert("/q", "a", value=b'"first"'), op.Insert("/q", "b", value=b'"second"')]
JOB = b'{"text":"long"}'


@pytest.fixture
def table() -> TaskTable:
    return TaskTable()


def send_parts(table: TaskTable, operation: Any, id_: str = "u") -> op.Uploaded:
    parts, last = split(operation, id_, 4)
    for part in parts:
        assert len(part.data) <= 4
        assert table.do(part) == Done()
    check_segment([last])
    return last


def test_uploaded_applies_the_whole_operation_at_once(table: TaskTable) -> None:
    last = send_parts(table, modify(inserts=INSERTS))
    assert not table.tasks("/q")
    assert isinstance(table.do(last), Modified)
    assert [row.data for row in table.tasks("/q")] == [b'"first"', b'"second"']
    assert table.machine.uploads.size_bytes == 0


def test_uploaded_leaves_nothing_behind_if_replayed_or_refused(table: TaskTable) -> None:
    keyed = modify(inserts=INSERTS, key="k", fingerprint=b"f")
    for _ in range(2):
        assert [row.id for row in table.do(send_parts(table, keyed)).inserted] == ["a", "b"]
    assert table.do(send_parts(table, modify(inserts=INSERTS))).code == "dependency"
    assert not table.machine.uploads.by_id


@pytest.mark.parametrize("lost", [0, 1, -1])
def test_uploaded_is_unavailable_if_a_part_is_lost(table: TaskTable, lost: int) -> None:
    pending, last = split(modify(inserts=INSERTS), "u", 4)
    parts = list(pending)
    del parts[lost]
    assert table.entry(*parts, last)[-1].code == "unavailable"
    assert not table.tasks("/q")
    assert not table.machine.uploads.by_id


def test_expire_drops_an_abandoned_upload(table: TaskTable) -> None:
    send_parts(table, modify(inserts=INSERTS))
    table.pass_ms(uploads.UPLOAD_MS - 1)
    assert table.machine.uploads.by_id
    assert table.machine.has_work_due(table.now_ms + 1)
    table.pass_ms(1)
    assert (table.machine.uploads.by_id, table.machine.uploads.size_bytes) == ({}, 0)


def test_expire_drops_the_oldest_upload_beyond_the_limit(
    table: TaskTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "MAX_UPLOAD_BYTES", 20)
    for id_ in ("old", "new"):
        send_parts(table, modify(inserts=INSERTS), id_)
    assert [*table.machine.uploads.by_id] == ["new"]


def test_erasure_drops_all_uploads(table: TaskTable) -> None:
    send_parts(table, modify(inserts=INSERTS))
    table.do(modify(docs=op.DocParts([op.DocInsert(DELETIONS_NAMESPACE, "k", "", "id")])))
    assert not table.machine.uploads.by_id


def test_snapshot_keeps_an_unfinished_upload_with_one_part_in_a_chunk(table: TaskTable) -> None:
    last = send_parts(table, modify(inserts=INSERTS))
    chunks = list(table.machine.snapshot())
    assert all(it[0] != snapshot.UPLOAD for chunk in chunks for it in chunk[:-1])
    records = [record for chunk in chunks for record in chunk]
    table.machine = restore(chunks)
    assert isinstance(table.do(last), Modified)
    first_part = next(it for it in records if it[0] == snapshot.UPLOAD)
    with pytest.raises(MachineError, match="out of order"):
        restore([[it for it in records if it is not first_part]])


def test_uploaded_is_refused_during_an_import_like_its_operation(table: TaskTable) -> None:
    table.do(op.Import("begin", "file"))
    assert table.machine.import_progress is not None
    assert table.do(send_parts(table, modify(inserts=INSERTS))).code == table.do(modify()).code
    assert not table.machine.uploads.by_id


def test_change_with_job_header_keeps_the_arguments(table: TaskTable) -> None:
    row = table.insert("/q", value=JOB)
    value = table.machine.tasks[row.id].value
    row = table.change(row, options=op.ChangeOptions(job_header=b'{"n":2}'))
    assert table.machine.tasks[row.id].value is value
    assert job_header_of(row.without_value().optional) == b""
    assert job_header_of(table.change(row, value=b"1").optional) == b'{"n":2}'


def test_move_with_new_value_needs_change_to_keep_the_job_header(table: TaskTable) -> None:
    row = table.change(table.insert("/q/err"), options=op.ChangeOptions(job_header=b"{}"))
    facts = facts_of(table.machine)
    for header, needed in ((None, [(row.id, CHANGE, "/q")]), (b"", [])):
        options = op.ChangeOptions(job_header=header)
        change = op.Change(row.id, row.version, "/q", value=b"1", options=options)
        assert list(further_permissions(modify(changes=[change]), facts)) == needed


def test_requeue_drops_the_result(table: TaskTable) -> None:
    options = op.ChangeOptions(result=b"{}")
    row = table.change(table.insert("/q"), queue="/q/done/gc=0", options=options)
    assert result_of(row.optional) == b"{}"
    assert table.change(row, queue="/q").optional == ()


def test_change_with_job_header_holds_for_a_cancelled_job(table: TaskTable) -> None:
    table.insert("/q", value=JOB)
    held = table.claim_one("/q")
    table.change(held, arrival=op.LEASE, ms=9_000, options=op.ChangeOptions(cancel="why"))
    ended = table.change(
        table.task(held.id), options=op.ChangeOptions(job_header=b"{}"), arrival=op.DELAY
    )
    assert (ended.queue, job_header_of(ended.optional)) == ("/q/done/gc=0", b"{}")


@pytest.mark.parametrize("name", SIDE_VALUES)
def test_swap_value_moves_a_side_value_to_disk_and_back(table: TaskTable, name: str) -> None:
    machine, header = table.machine, b"[%b1]" % (b"1," * 10_000)
    fields: dict[str, Any] = {name: header}
    row = table.change(
        table.insert("/q", "a", value=JOB), queue="/q/done/gc=0", options=op.ChangeOptions(**fields)
    )
    stored_values.offer_values_from(machine, 1_000)
    holder = stored_values.holder_of(machine, f"a {name}")
    assert holder is not None
    assert stored_values.holder_of(machine, f"b {name}") is None
    stored = Stored.at(1, 0, 0, len(header), start_of(header))
    stored_values.swap_value(machine, holder, header, stored)
    with pytest.raises(UnloadedValueError):
        loaded(getattr(OptionalFields(*table.task("a").optional), name))
    row = table.change(row, priority=1)
    assert machine.stored_bytes == len(header)
    table.insert("/q", "plain")
    table.change(table.insert("/q", "small"), options=op.ChangeOptions(job_header=b"{}"))
    (records,) = machine.snapshot()
    decoded = decode_local_chunk(encode_local_chunk(records))
    ((id_, reference),) = [it for record in decoded for it in snapshot.references_in(record)]
    assert (id_, reference.start) == (holder.id, header[:100])
    stored_values.swap_value(machine, holder, stored, header)
    assert loaded(getattr(OptionalFields(*table.task("a").optional), name)) == header
    assert (machine.stored_bytes, table.task("a").version) == (0, row.version)


def test_without_large_values_drops_the_arguments_and_the_job_header_separately(
    table: TaskTable,
) -> None:
    row = table.change(
        table.insert("/q", value=b"arguments"), options=op.ChangeOptions(job_header=b"header")
    )
    assert [row.without_large_values(it).value_bytes for it in (9, 6, 5)] == [15, 6, 0]
