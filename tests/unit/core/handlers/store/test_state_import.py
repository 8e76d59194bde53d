"""Import: a whole state, part by part; nothing else meanwhile, and nothing that looks whole before it is."""

from random import Random

import msgspec
import pytest
from tests.support.state_machine import golden_export, moves
from tests.support.state_machine.doc_table import NS, DocTable, doc, transact
from tests.support.state_machine.machine_pair import ALL_QUEUES, Pair
from tests.support.state_machine.moves import Cut, cut
from tests.support.state_machine.task_table import START_MS, TaskTable, claim, configure, modify
from tests.unit.core.handlers.store.import_states import fresh, full, moved, refused

from raftq.wire.export_file import ExportHeader, Part, Reader
from raftq_cluster.codec.entries import decode_segment, encode_segment
from raftq_cluster.codec.errors import CodecError
from raftq_cluster.codec.snapshots import decode_chunk
from raftq_cluster.core import operations as op
from raftq_cluster.core import queries
from raftq_cluster.core.handlers.store import state_import
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Claimed, Imported
from raftq_cluster.core.restore import restore
from raftq_cluster.core.snapshots.export import ExportDigest
from raftq_cluster.core.snapshots.snapshot import KEY, QUEUE, READY, Record
from raftq_cluster.core.tables.discarded import MAX_FREED
from raftq_cluster.core.tables.idempotency import MAX_EXPIRED

UNFINISHED = state_import.UNFINISHED
EVERY_TASK = queries.Tasks("", "", tuple(f"t{number}" for number in range(10)), 1_000, False)


def test_new_task_stays_behind_those_from_clock_that_was_ahead() -> None:
    target = moved(cut(full().machine), START_MS - 3_600_000)
    target.machine = restore(target.machine.snapshot())
    target.insert("/fifo/x", "new")
    assert [row.id for row in target.claim("/fifo/x", limit=9)][-2:] == ["f4", "new"]


def test_new_task_stays_behind_interrupted_one_from_clock_that_was_ahead() -> None:
    source = fresh()
    source.configure("/a", order="fifo")
    source.insert("/a", "old")
    held = source.claim_one("/a")
    target = moved(cut(source.machine), START_MS - 3_600_000)
    target.insert("/a", "new")
    target.change(held, arrival=op.DELAY)
    assert [row.id for row in target.claim("/a", limit=2)] == ["old", "new"]


def test_import_transfers_entire_state() -> None:
    source = full()
    state = cut(source.machine)
    target = moved(state)
    assert cut(target.machine).state_digest == state.state_digest
    assert cut(target.machine).counts == state.counts
    assert target.queues() == source.queues()
    assert sorted(target.tasks(ids=list(source.machine.tasks))) == sorted(
        source.tasks(ids=list(source.machine.tasks))
    )
    assert target.docs() == source.docs()
    assert target.ask(queries.AllSettings()) == source.ask(queries.AllSettings())
    assert target.machine.usage() == source.machine.usage()


def test_import_keeps_queue_order_and_integer_ids() -> None:
    target = moved(cut(full().machine))
    assert [target.claim_one("/fifo/x").id for _ in range(5)] == [f"f{n}" for n in range(5)]
    target.insert("/fifo/x", "new")
    target.insert("/fifo/x", "newer")
    assert target.claim_one("/fifo/x").id == "new"
    assert target.enq("/taskq").serial == 3
    assert target.enq("/drained").serial == 2
    assert target.deq("/taskq").serial == 2


def test_import_keeps_lease_and_delay_deadlines() -> None:
    target = moved(cut(full().machine), START_MS + 1_000)
    assert not target.claim("/later")
    target.pass_ms(58_999)
    assert not target.claim("/later")
    target.pass_ms(1)
    assert target.claim_one("/later").id == "later"
    held = target.stats("/a").claimed
    target.pass_ms(30_000)
    assert target.stats("/a").claimed == held - 1


def test_import_expires_lease_that_ended_in_transit() -> None:
    target = moved(cut(full().machine), START_MS + 90_001)
    target.pass_ms(0)
    assert target.stats("/a").claimed == 0
    assert target.claim_one("/later").id == "later"


def test_import_keeps_cached_outcomes() -> None:
    source = full()
    target = moved(cut(source.machine))
    repeats = [
        modify(inserts=[op.Insert("/a", "keyed")], key="k1", fingerprint=b"m"),
        claim("/a", key="k2", fingerprint=b"m"),
        modify(deletes=[op.Target("nothing", 0)], key="k3", fingerprint=b"m"),
        transact(doc_inserts=[doc("d3")], key="k4", fingerprint=b"m"),
    ]
    for repeat in repeats:
        assert target.do(repeat) == source.do(repeat)
    again = target.do(modify(inserts=[op.Insert("/b", "other")], key="k1", fingerprint=b"other"))
    assert again.code == "idempotency_key_reused"


def test_import_frees_key_that_expired_in_transit() -> None:
    target = moved(cut(full().machine), START_MS + 400_000)
    done = target.do(modify(inserts=[op.Insert("/a", "new")], key="k1", fingerprint=b"other"))
    assert done.inserted[0].id == "new"


def test_imported_keys_expire_in_bounded_batches() -> None:
    source = TaskTable()
    count = 2 * MAX_EXPIRED + 10
    source.entry(*[modify(key=f"k{number}") for number in range(count)])
    target = moved(cut(source.machine), START_MS + 400_000)
    left = [len(target.machine.keys)]
    while left[-1]:
        target.pass_ms(0)
        left.append(len(target.machine.keys))
    assert left == [count, count - MAX_EXPIRED, 10, 0]


def test_expired_key_is_reusable_before_eviction() -> None:
    source = TaskTable()
    source.entry(*[modify(key=f"k{number}") for number in range(2 * MAX_EXPIRED)])
    target = moved(cut(source.machine), START_MS + 400_000)
    last = f"k{2 * MAX_EXPIRED - 1}"
    done = target.do(modify(inserts=[op.Insert("/a", "new")], key=last, fingerprint=b"other"))
    assert done.inserted[0].id == "new"
    assert target.do(modify(inserts=[], key=last, fingerprint=b"other")) == done
    target.pass_ms(0)
    assert len(target.machine.keys) == 1


def test_import_blocks_other_operations_until_end() -> None:
    state = cut(full().machine)
    target = fresh()
    for step in state.steps()[:-1]:
        assert isinstance(target.do(step), Imported)
        assert target.ready == {}
        for operation in (
            claim("/a"), modify(inserts=[op.Insert("/a", "x")], key="k1"), configure("/x", paused=True),
            transact(doc_inserts=[doc("dx")]), op.Forget(None, ("k1",)),
        ):  # fmt: skip
            assert target.do(operation) == UNFINISHED
        assert target.machine.claim_needs_entry(("/nowhere",), target.now_ms)
        target.pass_ms(0)
    assert target.do(state.steps()[-1]) == Imported(len(state.cut))
    assert target.ready == {
        queue.name: queue.ready for queue in target.queues() if queue.ready and not queue.paused
    }
    assert isinstance(target.do(claim("/a")), Claimed)


def test_import_expires_nothing_until_end() -> None:
    state = cut(full().machine)
    target = fresh(START_MS + 400_000)
    for step in state.steps()[:-1]:
        target.do(step)
        target.pass_ms(1)
    assert cut(target.machine).state_digest == state.state_digest


def test_import_steps_are_idempotent() -> None:
    state = cut(full().machine)
    target = fresh()
    count = len(state.cut)
    for number, step in enumerate(state.steps()):
        assert target.do(step) == target.do(step) == Imported(min(number, count))
    assert target.do(moves.end(state)) == Imported(count)
    assert cut(target.machine).state_digest == state.state_digest


def test_import_rejects_early_part_as_retryable() -> None:
    state = cut(many().machine)
    target = fresh()
    target.do(moves.begin(state))
    early = target.do(moves.part(state, 1))
    assert early.code == "unavailable"
    assert target.do(moves.part(state, 0)) == Imported(1)
    assert target.do(moves.part(state, 1)) == Imported(2)


def many(tasks: int = 600) -> TaskTable:
    """A state of several parts."""
    table = TaskTable()
    table.entry(modify(inserts=[op.Insert("/a", f"t{number}") for number in range(tasks)]))
    return table


def test_import_rejects_early_end() -> None:
    state = cut(many().machine)
    target = fresh()
    target.do(moves.begin(state))
    target.do(moves.part(state, 0))
    assert "1 parts were received" in refused(target.do(moves.end(state)))
    assert target.do(claim("/a")) == UNFINISHED


def test_import_rejects_non_empty_store() -> None:
    state = cut(full().machine)
    target = full()
    said = refused(target.do(moves.begin(state)))
    assert said.startswith("this store is not empty: it has 15 tasks, 3 sets of docs, 7 queues")
    assert refused(target.do(moves.part(state, 0))) == "this import is not in progress"
    assert refused(target.do(moves.end(state))) == "this import is not in progress"
    assert cut(target.machine).state_digest == cut(full().machine).state_digest


def test_import_rejects_already_imported_file() -> None:
    state = cut(full().machine)
    assert "imported here already" in refused(moved(state).do(moves.begin(state)))


def test_import_rejects_other_file_while_unfinished() -> None:
    state = cut(full().machine)
    other = cut(full().machine, "0" * 32)
    target = fresh()
    target.do(moves.begin(state))
    assert state.id in refused(target.do(moves.begin(other)))
    refused(target.do(moves.part(other, 0)))
    refused(target.do(moves.end(other)))


def test_import_abandon_clears_state_for_next_import() -> None:
    state = cut(full().machine)
    target = fresh()
    for step in state.steps()[:-1]:
        target.do(step)
    assert target.do(moves.abandon()) == Imported(len(state.cut))
    assert target.machine.usage() == (0, 0, 0, 0)
    assert (target.queues(), target.docs(), target.ask(queries.AllSettings())) == ([], [], [])
    assert not target.claim("/a")
    for step in state.steps():
        assert isinstance(target.do(step), Imported)
    assert cut(target.machine).state_digest == state.state_digest


def test_import_abandon_fails_without_unfinished_import() -> None:
    assert "no import is unfinished" in refused(full().do(moves.abandon()))
    assert "no import is unfinished" in refused(moved(cut(full().machine)).do(moves.abandon()))


def test_import_abandon_frees_memory_incrementally() -> None:
    state = cut(many(2 * MAX_FREED + 10).machine)
    target = fresh()
    for step in state.steps()[:-1]:
        target.do(step)
    tasks = target.machine.tasks
    target.do(moves.abandon())
    left = []
    while target.machine.freeing is not None:
        target.pass_ms(0)
        left.append(len(tasks))
    assert left[:4] == [2 * MAX_FREED + 10, MAX_FREED + 10, 10, 0]


def test_import_abandon_does_not_alter_open_snapshot() -> None:
    target = fresh()
    for step in cut(many().machine).steps()[:-1]:
        target.do(step)
    then, snapshot = target.machine.digest(), target.machine.snapshot()
    target.do(moves.abandon())
    target.pass_ms(0)
    assert restore(snapshot).digest() == then


def test_import_resumes_after_restore() -> None:
    state = cut(many().machine)
    target = fresh()
    for step in state.steps()[:-2]:
        target.do(step)
    restored = restore([list(chunk) for chunk in target.machine.snapshot(7)])
    assert restored.digest() == target.machine.digest()
    before, target.machine = target.machine, restored
    assert target.do(claim("/a")) == UNFINISHED
    assert restored.import_progress is not None
    assert before.import_progress is not None
    assert restored.import_progress.seqs == before.import_progress.seqs
    for step in state.steps()[-2:]:
        assert isinstance(target.do(step), Imported)
    assert cut(target.machine).state_digest == state.state_digest


def test_import_id_survives_restore() -> None:
    state = cut(full().machine)
    target = moved(state)
    restored = restore([list(chunk) for chunk in target.machine.snapshot(7)])
    assert restored.digest() == target.machine.digest()
    target.machine = restored
    assert "already" in refused(target.do(moves.begin(state)))
    assert target.do(moves.end(state)) == Imported(len(state.cut))


def test_import_failure_survives_restore() -> None:
    state = cut(full().machine)
    target = failing(state, [(QUEUE, "/q")])
    target.machine = restore([list(chunk) for chunk in target.machine.snapshot(7)])
    assert refused(target.do(moves.begin(state))).startswith("part 0: record 0 is malformed")


def failing(state: Cut, records: list[Record]) -> DocTable:
    target = fresh()
    target.do(moves.begin(state))
    refused(target.do(moves.part(state, 0, records)))
    return target


ROW = ("x", 0, "/q", START_MS, b"", 0, "", 0, 0, 0, "", START_MS, START_MS, 0)
Q: Record = (QUEUE, "/q", 1, False)


@pytest.mark.parametrize(
    ("records", "says"),
    [
        ([(READY, 1, ROW)], "task 'x' is duplicated or out of order"),
        ([(QUEUE, "/other", 1, False), (READY, 1, ROW)], "task 'x' is duplicated or out of order"),
        ([Q, (READY, 1, ROW), (READY, 2, ROW)], "task 'x' is duplicated or out of order"),
        ([Q, (READY, 1, ROW), (READY, 1, ("y", *ROW[1:]))], "invalid insertion number 1"),
        ([Q, (READY, 10**9, ROW)], "invalid insertion number 1000000000"),
        ([Q, (READY, 0, ROW)], "invalid insertion number 0"),
        ([Q, (READY, 1, (*ROW[:-1], 1))], "an invalid integer id"),
        (
            [(QUEUE, "/q", 3, True), (READY, 1, (*ROW[:-1], 2)), (READY, 2, ("y", *ROW[1:-1], 2))],
            "an invalid integer id",
        ),
        ([Q, (QUEUE, "/q", 2, False)], "the queue '/q' is duplicated or out of order"),
        ([(7, NS, "k", 1, "", 0, 0), (7, NS, "k", 2, "", 0, 0)], "the set 'k' is duplicated"),
        ([(8, "d", "", b"", 0, 0, 0)], "doc 'd' is duplicated or out of order"),
        ([(KEY, "k", b"", 1, 1, 5, ())] * 2, "key 'k' is duplicated or out of order"),
        ([(KEY, "k", b"", 1, 1, "Nothing", ())], "malformed"),
        ([(99,)], "malformed"),
        (
            [(QUEUE, "/é\U0001fae9", 1, False)] * 2 + [(QUEUE, "/é\U0001fae9", 2, False)],
            r"'/\xe9\U0001fae9' is duplicated",
        ),
        ([(1, f"/p{number}", "fifo", None, None) for number in range(2_001)], "too many settings"),
    ],
)
def test_import_with_invalid_part_can_only_be_abandoned(records: list[Record], says: str) -> None:
    state = cut(full().machine)
    target = failing(state, records)
    assert says in refused(target.do(moves.begin(state)))
    assert says in refused(target.do(moves.part(state, 0)))
    assert says in refused(target.do(moves.end(state)))
    assert target.do(claim("/q")) == UNFINISHED
    assert isinstance(target.do(moves.abandon()), Imported)
    assert target.machine.usage() == (0, 0, 0, 0)


def test_decode_segment_rejects_unknown_step_of_import() -> None:
    with pytest.raises(CodecError):
        decode_segment(encode_segment([op.Import("dance", "")]))


def test_export_puts_large_record_in_own_part() -> None:
    source = TaskTable()
    source.configure("/a", order="fifo")
    sizes = (10, 300_000, 10, 200_000, 100_000)
    for number, size in enumerate(sizes):
        source.insert("/a", f"t{number}", value=b"x" * size)
    state = cut(source.machine)
    assert [[record[0] for record in part] for part in state.cut] == [
        [1, QUEUE, READY], [QUEUE, READY], [QUEUE, READY, READY], [QUEUE, READY],
    ]  # fmt: skip
    assert cut(moved(state).machine).state_digest == state.state_digest


def test_export_splits_large_doc_set_across_parts() -> None:
    source = DocTable()
    docs = [doc(f"d{number}", value=b"x" * 1_000) for number in range(400)]
    source.transact(doc_inserts=docs)
    state = cut(source.machine)
    assert [part[0][0] for part in state.cut] == [7, 7]
    assert moved(state).docs() == source.docs()


def test_export_digest_excludes_store_local_records() -> None:
    digest = ExportDigest()
    for record in full().machine.snapshot(1):
        digest.add(record[0])
    assert digest.result == cut(full().machine).state_digest


def test_export_of_empty_state_has_no_parts() -> None:
    state = cut(Machine())
    assert (state.cut, state.state_digest) == ([], "0" * 32)
    target = moved(state)
    assert target.do(moves.end(state)) == Imported(0)


def test_import_reads_golden_export() -> None:
    reader, target = Reader(), fresh()
    target.do(moves.begin(Cut([], golden_export.EXPORT_ID)))
    for frame in reader.feed(golden_export.EXPORT.read_bytes()):
        if isinstance(frame, ExportHeader):
            target.machine.seq = frame.seq
        elif isinstance(frame, Part):
            step = op.Import(
                "part",
                golden_export.EXPORT_ID,
                frame.number,
                decode_chunk(frame.payload),
            )
            assert target.do(step) == Imported(frame.number + 1)
    footer = reader.end()
    assert cut(target.machine).state_digest == footer.digest
    assert cut(target.machine).counts == msgspec.to_builtins(footer.counts)


def test_export_matches_golden_file() -> None:
    assert golden_export.export_file() == golden_export.EXPORT.read_bytes()


def test_export_digest_distinguishes_states() -> None:
    digests = {cut(full().machine).state_digest}
    for change_it in (
        lambda table: table.insert("/a", "one more"),
        lambda table: table.configure("/zzz", order="fifo"),
        lambda table: table.put_doc("d9"),
        lambda table: table.do(modify(key="k9")),
        lambda table: table.claim("/a"),
        lambda table: table.settle("ack", "/taskq", table.deq("/taskq").serial),
    ):
        table = full()
        change_it(table)
        digests.add(cut(table.machine).state_digest)
    assert len(digests) == 7


def test_export_digest_covers_doc_namespace_and_key() -> None:
    digests = set()
    for namespace in ("/n1", "/n2"):
        for key in ("a", "b"):
            table = DocTable()
            table.put_doc("d", key, namespace=namespace)
            digests.add(cut(table.machine).state_digest)
    assert len(digests) == 4


@pytest.mark.parametrize("seed", range(30))
def test_import_round_trips_random_state(seed: int) -> None:
    random = Random(seed)
    pair = Pair(random.choice, EVERY_TASK.ids)
    for _ in range(60):
        pair.entry(random.getrandbits(64))
    state = cut(pair.machine)
    target = moved(state, pair.machine.now_ms)
    twin = restore([list(chunk) for chunk in pair.machine.snapshot(9)])
    for query in (EVERY_TASK, ALL_QUEUES, queries.AllSettings()):
        found = target.ask(query)
        expected = twin.query(query, pair.machine.now_ms)
        assert sorted(found) == sorted(expected)
    assert target.machine.usage() == twin.usage()
    assert cut(target.machine).state_digest == state.state_digest
    source = TaskTable(seed=3)
    source.machine, source.now_ms = twin, target.now_ms
    pair.maker.model.begin(target.now_ms)
    for _ in range(20):  # a claim of a queue in order, and all else, goes on alike
        operation = pair.maker.operation()
        if operation.kind != op.CLAIM:
            assert target.do(operation) == source.do(operation)


def test_entry_that_begins_an_import_finishes_pending_settings() -> None:
    """This is a rule of log format 1 that the golden logs do not reach."""
    machine = Machine()
    machine.apply(1, 1, 1, [[op.Configure(None, "a", "/x/*"), op.Import("begin", "file")]])
    assert machine.import_progress is not None
    assert not machine.pending_patterns
