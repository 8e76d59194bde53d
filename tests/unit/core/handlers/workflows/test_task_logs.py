"""A task's journal and inbox: who may write them, what they cost, and that they go wherever the task goes."""

from typing import Any

import pytest
from tests.support.state_machine import moves
from tests.support.state_machine.task_logs import LARGE, append, appends, values_in
from tests.support.state_machine.task_table import (
    LEASE_MS,
    TaskTable,
    change,
    modify,
    renew,
    target,
)

from raftq_cluster.backends.state_export import export_records
from raftq_cluster.backends.values import references
from raftq_cluster.codec.checks import check_export, check_snapshot
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields, with_fields
from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.log_records import (
    CANCEL,
    ENTRY,
    ENTRY_BYTES,
    INBOX,
    JOURNAL,
    OUTCOME,
    SIGNAL,
    LogRecord,
    count_valid,
    decode,
    encode,
    records_of,
)
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import FailedPart, Imported, Modified, Refused, TaskRow
from raftq_cluster.core.queries import DryRun, Logs
from raftq_cluster.core.restore import restore
from raftq_cluster.core.routing_keys import Part, parts_of
from raftq_cluster.core.snapshots.export import ExportParts
from raftq_cluster.core.snapshots.prefix_copy import PrefixLoader
from raftq_cluster.core.snapshots.snapshot import CHUNK, LOG_KINDS, LOGS, TAIL
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.stored_value import Stored, UnloadedValueError
from raftq_cluster.core.tables.task_logs import chunk_id, describe_value, task_id_of
from raftq_cluster.core.transitions import owned_logs, stored_values

QUEUE, DONE = "/shop/order", "/shop/order/done/gc=0"
ENTRIES = [b"0", LARGE, b"2", LARGE, b"4", b"5"]  # two chunks of two entries, and a tail
MESSAGES = [
    LogRecord(SIGNAL, 1, b"[1]", name="payé", id="s1", sender="alice"),
    LogRecord(CANCEL, 2, sender="bob", text="why"),
    LogRecord(OUTCOME, 3, b"{}", id="child", reason_code="failed", text="boom"),
]


def size_of(*values: bytes) -> int:
    return sum(ENTRY_BYTES + len(value) for value in values)


def held(table: TaskTable, id_: str = "t", queue: str = QUEUE) -> TaskRow:
    table.insert(queue, id_)
    return table.claim_one(queue)


def trim(position: int, log: str = JOURNAL, **fields: Any) -> op.Modify:
    return modify(trims=[op.Trim("t", log, position)], **fields)


def reasons(table: TaskTable, operation: op.Modify) -> list[str]:
    return [part.reason for part in table.refused(operation)]


@pytest.fixture
def table() -> TaskTable:
    """A table in which w1 holds the task t, whose journal has ``ENTRIES``."""
    table = TaskTable()
    held(table)
    assert table.do(append("t", ENTRIES)) == Modified()
    return table


def with_messages(table: TaskTable) -> Machine:
    """Give t inbox messages and a status, and trim its journal into the middle of a chunk."""
    machine = table.machine
    for record in MESSAGES:
        owned_logs.append_record(machine, machine.tasks["t"], record)
    owned_logs.set_status(machine, machine.tasks["t"], b'{"waits":1}')
    table.do(trim(1))
    return machine


def everything(machine: Machine) -> Any:
    return machine.query(Logs("t", 0, 0), 0), machine.logs_of("t").has_unread_cancel()


# --- records ---------------------------------------------------------------------------------------


def test_decode_returns_what_was_encoded() -> None:
    records = [*MESSAGES, LogRecord(ENTRY, 4, b"null"), LogRecord(ENTRY, 5)]
    assert list(decode(b"".join(map(encode, records)))) == records


def test_count_valid_refuses_every_truncation_and_records_of_the_other_log() -> None:
    messages, entry = encode(MESSAGES[0]), encode(LogRecord(ENTRY, 1, b"1"))
    assert (count_valid(messages * 2, INBOX), count_valid(entry * 3, JOURNAL)) == (2, 3)
    assert {count_valid(messages + messages[:size], INBOX) for size in range(1, len(messages))} == {
        0
    }
    assert (count_valid(messages, JOURNAL), count_valid(entry, INBOX)) == (0, 0)
    unknown_type, no_strings = b"\x09" + messages[1:], b"\x01" + entry[1:]
    long_name = messages[:ENTRY_BYTES] + b"\xff" + messages[ENTRY_BYTES + 1 :]
    assert {count_valid(data, INBOX) for data in (unknown_type, no_strings, long_name)} == {0}


# --- appends ---------------------------------------------------------------------------------------


def test_append_makes_a_workflow_and_keeps_the_version() -> None:
    table = TaskTable()
    row = held(table)
    table.do(renew(target(row)))
    before = table.task("t")
    table.pass_ms(5)
    assert table.do(append("t", [b"1"])) == Modified()
    assert table.task("t") == before._replace(kind=WORKFLOW, optional=with_fields((), started=True))
    page = table.ask(Logs("t", journal=0)).journal
    assert records_of(page) == [LogRecord(ENTRY, table.now_ms, b"1")]


@pytest.mark.parametrize("position", [5, 7])
def test_append_is_refused_unless_it_is_at_the_end(table: TaskTable, position: int) -> None:
    failed = table.refused(append("t", [b"x"], position))
    assert failed == (FailedPart("append", 0, "t", "position", 1),)


def test_append_is_atomic_with_the_other_parts(table: TaskTable) -> None:
    gap = [*appends("t", b"6", position=6), *appends("t", b"8", position=8)]
    refused = table.do(modify(appends=gap, inserts=[op.Insert(QUEUE, "child")]))
    assert (refused.detail, refused.failed[0].position) == ("1 of 3 parts failed", 1)
    table.refused(modify(appends=gap[:1], deletes=[op.Target("missing", 0)]))
    assert (values_in(table.machine, "t"), list(table.machine.tasks)) == (ENTRIES, ["t"])


def test_append_names_the_holder_to_another_client(table: TaskTable) -> None:
    failed = table.refused(append("t", [b"x"], 6, claimant="w2"))
    assert failed == (FailedPart("append", 0, "t", "claimed", 1, "w1", table.now_ms + LEASE_MS),)


def test_append_is_refused_for_a_client_that_acts_for_the_holder(table: TaskTable) -> None:
    assert reasons(table, modify(appends=appends("t", b"x", position=6), by="alice")) == ["claimed"]


def test_append_works_after_the_lease_until_the_next_claim(table: TaskTable) -> None:
    table.pass_ms(LEASE_MS)
    assert table.do(append("t", [b"late"], 6)) == Modified()
    table.claim_one(QUEUE)  # under the same name
    assert reasons(table, append("t", [b"old"], 7)) == ["claimed"]
    assert table.do(append("t", [b"new"], 7, claims=2)) == Modified()


def test_append_is_refused_after_a_release(table: TaskTable) -> None:
    table.change(table.task("t"), arrival=op.DELAY)
    assert table.refused(append("t", [b"x"], 6)) == (FailedPart("append", 0, "t", "claimed", 2),)


def test_append_is_refused_if_the_task_was_cancelled_before_its_first_one() -> None:
    table = TaskTable()
    cancel = change(held(table), options=op.ChangeOptions(cancel="why"))
    table.do(modify(changes=[cancel], by="alice"))
    assert reasons(table, append("t", [b"x"])) == ["cancelled"]


def test_append_without_claims_builds_a_journal_until_the_first_claim() -> None:
    table = TaskTable()
    table.do(modify(inserts=[op.Insert(QUEUE, "t")], appends=appends("t", b"0", b"1", claims=0)))
    table.do(append("t", [b"2"], 2, claims=0))
    assert values_in(table.machine, "t") == [b"0", b"1", b"2"]
    table.change(table.claim_one(QUEUE), arrival=op.DELAY)
    assert reasons(table, append("t", [b"3"], 3, claims=0)) == ["claimed"]


def test_append_without_claims_is_refused_while_the_task_is_held(table: TaskTable) -> None:
    table.change(table.task("t"), options=op.ChangeOptions(reset_claims=True))
    assert reasons(table, append("t", [b"x"], 6, claimant="w2", claims=0)) == ["claimed"]


def test_append_is_refused_if_its_task_is_not_inserted() -> None:
    table, keyed = TaskTable(), OptionalFields(key="k")
    table.insert(QUEUE, "old", optional=keyed)
    duplicate = op.Insert(QUEUE, "new", optional=keyed, options=op.InsertOptions(key_rule="keep"))
    for inserts, claims in (([], 0), ([duplicate], 0), ([op.Insert(QUEUE, "new")], 1)):
        operation = modify(inserts=inserts, appends=appends("new", b"x", claims=claims))
        assert table.refused(operation) == (FailedPart("append", 0, "new", "missing"),)


def test_dry_run_checks_appends_and_writes_none(table: TaskTable) -> None:
    assert table.ask(DryRun(append("t", [b"x"], 6))) == Modified()
    assert table.ask(DryRun(append("t", [b"x"], 7))).code == "dependency"
    assert values_in(table.machine, "t") == ENTRIES


def test_applied_hash_shows_which_task_got_an_append() -> None:
    hashes = set()
    for id_ in ("a", "b"):
        table = TaskTable()
        held(table, "a"), held(table, "b")
        table.do(append(id_, [b"1"]))
        hashes.add(table.machine.applied_hash)
    assert len(hashes) == 2


def test_parts_of_names_the_tasks_of_appends_and_trims() -> None:
    operation = modify(
        inserts=[op.Insert(QUEUE, "new")],
        appends=[*appends("a", b"1"), *appends("new", b"1", claims=0)],
        trims=[op.Trim("b", INBOX, 1)],
    )
    assert parts_of(operation) == [Part("", "a"), Part("", "b"), Part(QUEUE, "new", True)]


@pytest.mark.parametrize(
    "more",
    [{"trims": [op.Trim("t", "other", 0)]}, {"appends": [op.Append("t", 1, -1, b"")]}],
    ids=str,
)
def test_decode_segment_refuses_malformed_parts(more: Any) -> None:
    decode_segment(encode_segment([trim(1, appends=appends("t", b"1"))]))
    with pytest.raises(CodecError):
        decode_segment(encode_segment([modify(**more)]))


def growth_bytes(machine: Machine, operation: op.Modify) -> int:
    return sum(one.added_bytes for one in machine.growth(operation).by_prefix.values())


# --- trims -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("position", "freed"), [(0, 0), (1, 0), (2, 2), (3, 2), (5, 5), (6, 6)])
def test_trim_frees_whole_chunks_and_single_records_of_the_tail(
    table: TaskTable, position: int, freed: int
) -> None:
    assert growth_bytes(table.machine, trim(position)) == -size_of(*ENTRIES[:freed])
    assert table.do(trim(position)) == Modified()
    assert values_in(table.machine, "t") == ENTRIES[position:]
    assert table.machine.value_bytes == size_of(*ENTRIES[freed:])


def test_trim_comes_before_the_appends_and_never_repeats_a_position(table: TaskTable) -> None:
    table.do(trim(6, appends=appends("t", b"carried", position=6)))
    table.do(trim(2))
    assert table.ask(Logs("t")).journal[:2] == (6, 7)
    assert values_in(table.machine, "t") == [b"carried"]


def test_trim_needs_the_holder_and_a_position_in_the_log(table: TaskTable) -> None:
    assert reasons(table, trim(1, claimant="w2")) == ["claimed"]
    assert reasons(table, trim(7)) == reasons(table, trim(1, INBOX)) == ["position"]
    assert reasons(table, modify(trims=[op.Trim("other", INBOX, 0)])) == ["missing"]
    assert table.do(modify(trims=[op.Trim("t", JOURNAL, 2)] * 2)).code == "invalid"


def test_trim_of_a_cancellation_marks_it_as_read(table: TaskTable) -> None:
    logs = with_messages(table).logs["t"]
    table.do(trim(1, INBOX))
    assert logs.has_unread_cancel()
    table.do(trim(2, INBOX))
    assert not logs.has_unread_cancel()


# --- reads -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("position", "max_bytes", "first", "count"),
    [
        (0, 2**20, 0, 6), (0, 0, 0, 2), (1, size_of(*ENTRIES[:4]), 1, 3), (1, size_of(*ENTRIES[:4]) - 1, 1, 1),
        (5, 0, 5, 1), (-1, 0, 0, 2), (6, 2**20, 6, 0), (99, 2**20, 6, 0), (None, 2**20, 6, 0),
    ],
)  # fmt: skip
def test_logs_query_returns_a_bounded_page(
    table: TaskTable, position: int | None, max_bytes: int, first: int, count: int
) -> None:
    page = table.ask(Logs("t", position, None, max_bytes)).journal
    assert page[:3] == (0, 6, first)
    assert [record.value for record in records_of(page)] == ENTRIES[first : first + count]


def test_logs_query_tells_a_missing_task_from_one_without_logs() -> None:
    table = TaskTable()
    table.insert(QUEUE, "t")
    assert table.ask(Logs("other")) is None
    assert table.ask(Logs("t", 0, 0)) == (QUEUE, b"", *[(0, 0, 0, ())] * 3, "", 0)
    assert table.machine.logs == {}


# --- a log lives as long as its task ---------------------------------------------------------------


def test_delete_frees_the_logs_and_a_new_task_with_the_id_has_none(table: TaskTable) -> None:
    machine = with_messages(table)
    last = modify(deletes=[target(table.task("t"))], appends=appends("t", LARGE, position=6))
    assert growth_bytes(machine, last) == -TASK_BYTES - machine.value_bytes
    assert table.do(last) == Modified()
    assert (machine.logs, machine.value_bytes, machine.overhead_bytes()) == ({}, 0, 0)
    table.insert(QUEUE, "t")
    assert values_in(machine, "t") == []


def test_move_charges_logs_and_appends_to_the_new_prefix(table: TaskTable) -> None:
    move = change(table.task("t"), queue="/other/order")
    operation = modify(changes=[move], appends=appends("t", b"6", position=6))
    growth = table.machine.growth(operation).by_prefix["other"]
    total = size_of(*ENTRIES, b"6")
    assert growth.added_bytes == TASK_BYTES + total
    table.do(operation)
    usage = {name: one.size_bytes for name, one in table.machine.usage_by_prefix.items()}
    assert (usage, table.machine.queues["/other/order"].size_bytes) == ({"other": total}, total)


def test_end_seals_the_tails_and_drops_the_status(table: TaskTable) -> None:
    machine = with_messages(table)
    stored_values.offer_values_from(machine, 0)
    table.change(table.task("t"), queue=DONE, arrival=op.DELAY, ms=1_000)
    logs = machine.logs["t"]
    assert (logs.status, logs.journal.tail, logs.inbox.tail) == (b"", b"", b"")
    assert records_of(table.ask(Logs("t", inbox=0)).inbox) == MESSAGES
    offered = [machine.offered.take_oldest()[0].id for _ in range(5)]
    assert offered == ["t", "t journal 0", "t journal 2", "t journal 4", "t inbox 0"]


def test_set_status_creates_no_logs_for_an_empty_status() -> None:
    table = TaskTable()
    held(table)
    owned_logs.set_status(table.machine, table.machine.tasks["t"], b"")
    assert table.machine.logs == {}


def test_free_memory_frees_the_logs(table: TaskTable) -> None:
    table.machine.free_memory()
    assert table.machine.logs == {}


# --- chunks on disk --------------------------------------------------------------------------------


def spill(machine: Machine) -> dict[int, bytes]:
    """Replace all chunks by references, and return their values by the number of the file."""
    files = {}
    for number, chunk in enumerate(machine.logs["t"].chunks()):
        value = chunk.value
        assert isinstance(value, bytes)
        files[number] = value
        stored_values.swap_value(machine, chunk, value, Stored.at(number, 0, 0, len(value)))
    return files


def test_digest_does_not_depend_on_where_chunks_are(table: TaskTable) -> None:
    machine = table.machine
    expected, files = machine.digest(), spill(machine)
    digest = machine.start_digest()
    while next(digest, True) is None or digest.unloaded:
        loaded = references.replace_in_records(digest.unloaded, lambda stored: files[stored.file])
        digest.add_loaded(loaded)
    assert digest.result == expected
    with pytest.raises(UnloadedValueError, match="t journal 0"):
        values_in(machine, "t")


def test_stored_bytes_follow_trims_moves_and_restores(table: TaskTable) -> None:
    machine = table.machine
    spill(machine)
    assert machine.stored_bytes == machine.queues[QUEUE].stored_bytes == size_of(*ENTRIES[:4])
    move = change(table.task("t"), queue="/other", arrival=op.LEASE, ms=1_000)
    table.do(trim(3, changes=[move]))
    for one in (machine, restore(machine.snapshot())):
        assert one.stored_bytes == one.queues["/other"].stored_bytes == size_of(*ENTRIES[2:4])
    table.delete(table.task("t"))
    assert machine.stored_bytes == 0


def test_swap_value_ignores_a_trimmed_chunk(table: TaskTable) -> None:
    chunk = table.machine.logs["t"].chunks()[0]
    table.do(trim(2))
    stored_values.swap_value(
        table.machine, chunk, chunk.value, Stored.at(0, 0, 0, len(chunk.value))
    )
    assert table.machine.stored_bytes == 0


@pytest.mark.parametrize(
    "id_", ["t journal 1", "t journal 4", "t inbox 0", "u journal 0", "t journal", f"t journal {'9' * 5_000}"],
    ids=lambda id_: id_[:12],
)  # fmt: skip
def test_holder_is_none_for_an_id_of_no_chunk(table: TaskTable, id_: str) -> None:
    assert (
        stored_values.holder_of(table.machine, "t journal 2") is table.machine.logs["t"].chunks()[1]
    )
    assert stored_values.holder_of(table.machine, id_) is None


def test_describe_value_names_the_log_of_a_chunk() -> None:
    assert describe_value("t") == "the value of task t"
    assert describe_value("t inbox 7") == "the inbox of task t"


# --- snapshots, exports and moves ------------------------------------------------------------------


def test_snapshot_has_the_logs_as_of_its_start(table: TaskTable) -> None:
    machine = with_messages(table)
    expected, digest, counts = everything(machine), machine.digest(), machine.usage()
    overhead_bytes, snapshot = machine.overhead_bytes(), machine.snapshot()
    spill(machine)
    table.do(trim(5, appends=appends("t", LARGE, position=6)))
    table.delete(table.task("t"))
    chunks = list(snapshot)
    check_snapshot(chunks[0])
    restored = restore(chunks)
    assert (everything(restored), restored.digest()) == (expected, digest)
    assert (restored.usage(), restored.overhead_bytes()) == (counts, overhead_bytes)
    assert restored.touched == []


def test_import_restores_logs_that_span_parts(table: TaskTable) -> None:
    table.do(append("t", [LARGE * 40] * 3, 6))
    machine, other = with_messages(table), TaskTable()
    file = moves.Cut(export_records(machine))
    assert len(file.cut) > 2
    for step in file.steps():
        check_export(step.records)
        assert isinstance(other.do(step), Imported)
    assert everything(other.machine) == everything(machine)
    assert moves.cut(other.machine).digest() == file.digest() != moves.cut(Machine()).digest()
    other.do(op.Import("replace", "e" * 32))
    assert other.machine.logs == {}


ENTRY_DATA = encode(LogRecord(ENTRY, 1, b"1"))
BEGIN = (LOGS, "t", b"", 0, 1, 0, 0, 0, None)  # the journal starts at 1
FIRST = (CHUNK, "t", JOURNAL, 0, 2, ENTRY_DATA * 2)


@pytest.mark.parametrize(
    ("records", "why"),
    [
        ([(LOGS, "other", b"", 0, 0, 0, 0, 0, None)], "have no task"),
        ([BEGIN, BEGIN], "out of order"),
        ([(CHUNK, "t", JOURNAL, 0, 1, ENTRY_DATA)], "out of order"),
        ([BEGIN, (CHUNK, "t", JOURNAL, 0, 1, ENTRY_DATA)], "out of order"),
        ([BEGIN, (CHUNK, "t", JOURNAL, 2, 3, ENTRY_DATA)], "out of order"),
        ([BEGIN, (TAIL, *FIRST[1:])], "out of order"),
        ([BEGIN, FIRST, (CHUNK, "t", JOURNAL, 1, 3, ENTRY_DATA * 2)], "out of order"),
        ([BEGIN, (TAIL, "t", JOURNAL, 1, 2, ENTRY_DATA), (CHUNK, "t", JOURNAL, 2, 3, ENTRY_DATA)], "out of order"),
        ([BEGIN, (TAIL, "t", JOURNAL, 1, 3, ENTRY_DATA)], "malformed records"),
        ([BEGIN, (CHUNK, "t", INBOX, 0, 1, ENTRY_DATA)], "malformed records"),
    ],
)  # fmt: skip
def test_import_refuses_logs_with_gaps_or_without_a_task(records: list[Any], why: str) -> None:
    source, table = TaskTable(), TaskTable()
    source.insert(QUEUE, "t")
    file = moves.cut(source.machine)
    table.do(moves.begin(file))
    refused = table.do(moves.part(file, 0, [*file.cut[0], *records]))
    assert isinstance(refused, Refused)
    assert why in refused.detail


def prefix_parts(machine: Machine) -> list[list[Any]]:
    builder = ExportParts()
    parts = [builder.add(record) for batch in export_records(machine, "shop") for record in batch]
    return [part for part in (*parts, builder.flush()) if part]


def test_prefix_copy_has_the_logs_among_the_tasks(table: TaskTable) -> None:
    table.do(append("t", [LARGE * 40] * 3, 6))
    table.insert(QUEUE, "later")
    held(table, "stays", "/other")
    table.do(append("stays", [b"1"]))
    machine, other = with_messages(table), Machine()
    for part in prefix_parts(machine):
        PrefixLoader(other, "shop").take(part)
    assert (list(other.tasks), list(other.logs)) == (["t", "later"], ["t"])
    assert everything(other) == everything(machine)


def test_prefix_loader_refuses_logs_for_a_task_of_another_prefix(table: TaskTable) -> None:
    other = TaskTable()
    other.insert("/other", "t")
    records = [one for one in prefix_parts(table.machine)[0] if one[0] in LOG_KINDS]
    with pytest.raises(MachineError, match="has another prefix"):
        PrefixLoader(other.machine, "shop").take(records)


def test_id_of_a_chunk_leads_to_its_task() -> None:
    assert task_id_of(chunk_id("a", "journal", 3)) == task_id_of("a") == "a"
