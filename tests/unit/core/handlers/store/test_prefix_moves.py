"""Moving a prefix between two state machines: the fence, the copy and the hand-over."""

from typing import Any

import pytest
from tests.support.state_machine.doc_table import DocTable, claim_docs, doc, held, transact
from tests.support.state_machine.task_table import (
    LEASE_MS,
    change,
    change_settings,
    claim,
    configure,
    header,
    modify,
    renew,
    restricted,
    settle,
    target,
)

from raftq.wire.durations import DAY_MS
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.state_export import export_records
from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions, queries
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields
from raftq_cluster.core.handlers.store import prefix_moves
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.outcomes import Done, Modified, Refused
from raftq_cluster.core.restore import restore
from raftq_cluster.core.rules import FIRST, NEWEST
from raftq_cluster.core.snapshots import export, prefix_copy, snapshot
from raftq_cluster.core.snapshots.loader import RecordLoader
from raftq_cluster.core.snapshots.prefix_copy import COPIED, InseparableError, prefix_records
from raftq_cluster.core.state import MachineError
from raftq_cluster.core.tables import settings
from raftq_cluster.core.tables.idempotency import WINDOW_MS
from raftq_cluster.core.tables.store import prefixes

KEY: dict[str, Any] = {"key": "k", "fingerprint": b"12345678"}


def step(table: DocTable, name: str, epoch: int = 1, prefix: str = "ns", **fields: Any) -> Any:
    return table.do(op.MovePrefix(name, prefix, epoch, "old", "new", **fields))


def copy(old: DocTable, new: DocTable, epoch: int = 1) -> Any:
    """Fence the prefix and send it as one part. Return the outcome of that part."""
    assert step(old, "fence", epoch) == step(new, "begin", epoch, since_ms=old.now_ms) == Done()
    records = [record for batch in prefix_records(old.machine, "ns") for record in batch]
    return step(new, "part", epoch, records=records)


def hand_over(old: DocTable, new: DocTable, epoch: int = 1) -> None:
    assert step(new, "seal", epoch, number=1) == step(old, "release", epoch) == Done()
    assert step(new, "open", epoch) == step(old, "drop", epoch + 1) == Done()
    while old.machine.is_behind():
        old.pass_ms(0)


def move(old: DocTable, new: DocTable | None = None, epoch: int = 1) -> DocTable:
    new = new or DocTable()
    assert copy(old, new, epoch) == Done()
    hand_over(old, new, epoch)
    return new


def waiting(queue: str, id_: str, after: str) -> op.Modify:
    return transact(inserts=[op.Insert(queue, id_)], links=[(0, (after,))])


def test_prefix_copy_has_every_exported_kind_of_record():
    assert set(COPIED) == set(export.EXPORTED) - {snapshot.PREFIX}


def test_begin_refuses_copy_of_newer_log_format():
    table = DocTable()
    assert step(table, "begin", log_format=table.machine.rules + 1).code == prefix_moves.IMPOSSIBLE
    assert step(table, "begin", log_format=table.machine.rules) == Done()


def test_part_refuses_a_queue_from_before_topics_that_has_the_name_of_one():
    table, records = DocTable(), [(snapshot.QUEUE, "/ns/raftq-topics/old", 2, False)]
    assert step(table, "begin") == Done()
    assert "cluster upgrade" in step(table, "part", records=records, log_format=1).detail
    assert step(table, "part", records=records, log_format=2) == Done()


def test_fence_refuses_every_operation_on_the_prefix_without_storing_its_key():
    table = DocTable()
    table.enq("/ns")
    row = table.claim_one("/ns", **KEY)
    step(table, "fence")
    before = table.tasks("/ns")
    for operation in (
        modify(inserts=[op.Insert("/ns/a", "x")], key="other"),
        modify(deletes=[target(row)]),
        modify(changes=[change(table.insert("/b"), queue="ns")]),
        waiting("/b", "x", row.id),
        claim("/ns"),
        claim("/b", **KEY),
        op.Withdraw(op.RequestHeader("k")),
        renew(target(row)),
        settle(dialect.ACK, "/ns", 1),
        transact(doc_inserts=[doc("d")]),
        claim_docs(held("k")),
        configure("/ns/*", paused=True),
        change_settings("/n*", paused=True),
    ):
        refused = table.do(operation)
        assert (refused.code, refused.detail) == (
            "unavailable",
            "the prefix ns is moving to another shard: retry",
        )
    assert table.ask(queries.DryRun(modify(deletes=[target(row)]))).code == "unavailable"
    assert table.machine.outcomes_without_entry([claim("/ns")], table.now_ms) is None
    assert (table.tasks("/ns"), len(table.machine.keys)) == (before, 1)
    table.configure("/nsa*", paused=True)
    assert table.do(waiting("/b", "x", "gone")).inserted
    assert table.machine.outcomes_without_entry([claim("/none")], table.now_ms) is not None


@pytest.mark.parametrize("is_restricted", [False, True])
def test_fence_lets_claims_and_renewals_continue_in_other_prefixes(is_restricted):
    table = DocTable()
    for queue in ("/ns", "/ns", "/b"):
        table.insert(queue)
    moving = table.claim_one("/ns")
    step(table, "fence")
    staying = table.claim_one("/ns", "/b", limit=9)
    renewal: Any = renew(target(moving), target(staying))
    if is_restricted:
        renewal = restricted((("*", permissions.ALL),), renewal)
    outcome = table.do(renewal)
    assert ([row.id for row in outcome.renewed], outcome.lost) == ([staying.id], ())


def test_move_keeps_plans():
    old, new = DocTable(), DocTable()
    plan = op.ConfigureGroup(None, "/ns/q", "g", op.PLAN_LIMITS, None, "1/h")
    old.do(plan)
    for _ in range(2):
        old.insert("/ns/q", group="g")
    old.claim_one("/ns/q")
    move(old, new)
    assert new.claim("/ns/q") == ()
    assert (old.machine.settings.plans.rows(), old.do(plan).code) == ([], "unavailable")
    new.do(plan._replace(rate=None))
    assert new.claim("/ns/q")


def test_move_keeps_pauses():
    old, new = DocTable(), DocTable()
    pause = op.PauseGroup(None, "/ns/q", "g", True)
    old.do(pause)
    old.insert("/ns/q", group="g")
    move(old, new)
    assert new.claim("/ns/q") == ()
    assert (old.machine.pauses.rows(), old.do(pause).code) == ([], "unavailable")
    new.do(pause._replace(is_paused=False))
    assert new.claim("/ns/q")


def test_move_keeps_order_limits_dependencies_docs_and_counters():
    old, new = DocTable(), DocTable()
    old.do(configure("/ns/*", order="fifo", max_running=1))
    old.do(configure("/ns/slow", rate="1/h", rate_per_group="1/h"))
    for id_ in "abc":
        old.insert("/ns/q", id_)
        old.insert("/ns/slow", group="g")
        new.insert("/other", f"other-{id_}")
    old.do(waiting("/ns/next", "z", "a"))
    old.do(transact(doc_inserts=[doc("d")]))
    old.delete(old.enq("//ns/numbered"))
    first = old.claim_one("/ns/q")
    old.delete(old.claim_one("/ns/slow"))
    move(old, new)
    assert new.claim("/ns/q", "/ns/slow", "/ns/next") == ()
    new.delete(first)
    assert [new.claim_one(queue).id for queue in ("/ns/q", "/ns/next")] == ["b", "z"]
    assert new.insert("//ns/numbered", "n", serial=True).serial == 2
    assert new.machine.docs.find("/ns", "d") is not None
    assert (old.machine.usage(), old.machine.settings.rows()) == ((0, 0, 0, 0), [])
    assert move(new, old, epoch=3).enq("//ns/numbered").serial == 3


@pytest.mark.parametrize("rate", ["rate", "rate_per_group"])
def test_move_leaves_no_debt_that_could_return_with_the_prefix(rate):
    old = DocTable()
    old.configure("/ns/tokens", shared=True, unit="t", **{rate: "1/h"})
    old.configure("/ns/limit", shared=True, budgets="/ns/tokens")
    old.configure("/ns/q", uses="/ns/limit")
    for _ in range(2):
        old.insert("/ns/q", group="g", optional=OptionalFields(cost="t=9000"))
    old.delete(old.claim_one("/ns/q"))
    new = move(old)
    assert not new.claim("/ns/q")
    assert not old.machine.rate_limits.has_buckets()
    assert not old.machine.rate_limits.throttled
    assert new.do(change_settings("/ns/tokens", **{rate: "2/h"})) == Done()
    for table in (new, old):
        table.pass_ms(0)
        table.pass_ms(8 * DAY_MS)
    assert move(new, old, epoch=3).claim("/ns/q")


def test_move_leaves_other_prefixes_alone_and_accepts_a_repeated_set():
    old, new = DocTable(), DocTable()
    old.do(configure("/b", rate="1/h"))
    old.insert("/b")
    old.delete(old.claim_one("/b"))
    old.configure("*", lease_ms=1)
    old.configure("/n*", lease_ms=2)
    new.configure("*", lease_ms=3)
    old.do(transact(doc_inserts=[doc("d")]))
    copy(old, new)
    header, *_ = old.machine.docs.sets()[0].saved()
    more = [(snapshot.DOC_SET, *header), (snapshot.DOC, "e", "", b"", op.JSON, 0, 0)]
    assert step(new, "part", number=1, records=more) == Done()
    assert [(row.pattern, row.lease_ms) for row in new.machine.settings.rows()] == [
        ("*", 3),
        ("/n*", 2),
    ]
    assert (new.machine.docs.doc_count(), list(new.machine.rate_limits.items())) == (2, [])


def test_move_keeps_keys_of_tasks_and_strict_order():
    old = DocTable()
    old.configure("/ns", order="strict")
    keyed = op.Insert("/ns", "x", group="g", optional=OptionalFields(key="k"))
    old.do(transact()._replace(inserts=[keyed]))
    old.insert("/ns", "y", group="g")
    old.change(old.claim_one("/ns"), arrival=op.DELAY, ms=5)  # its retry holds back the group
    new = move(old)
    assert isinstance(new.do(transact()._replace(inserts=[keyed._replace(id="z")])), Refused)
    assert (new.claim("/ns"), old.machine.task_keys.latest("/ns", "k")) == ((), None)
    new.pass_ms(5)
    assert [row.id for row in new.claim("/ns", limit=2)] == ["x"]


def test_move_keeps_retention_and_ages():
    old, new = DocTable(), DocTable()
    old.do(change_settings("/sqs/*", retention_ms=1_000))
    old.insert("/sqs/a", "first")
    old.pass_ms(400)
    old.insert("/sqs/a", "second")
    new.pass_ms(400)
    assert step(old, "fence", prefix="sqs") == step(new, "begin", prefix="sqs") == Done()
    records = [record for batch in prefix_records(old.machine, "sqs") for record in batch]
    assert step(new, "part", prefix="sqs", records=records) == Done()
    assert step(new, "seal", prefix="sqs", number=1) == step(new, "open", prefix="sqs") == Done()
    new.pass_ms(600)
    assert [row.id for row in new.tasks("/sqs/a")] == ["second"]


def test_move_extends_leases_until_workers_can_renew():
    old, new = DocTable(), DocTable()
    old.insert("/ns")
    row = old.claim_one("/ns")
    copy(old, new)
    new.pass_ms(2 * LEASE_MS)
    hand_over(old, new)
    new.pass_ms(29_000)
    assert new.task(row.id).version == row.version
    assert new.claim("/ns") == ()
    new.pass_ms(1_000)
    assert new.claim_one("/ns").id == row.id


def test_move_copies_the_idempotency_keys_that_retries_need():
    old, new = DocTable(), DocTable()
    insert = modify(inserts=[op.Insert("/ns", "x")], **KEY)
    first = old.do(insert)
    delete = modify(deletes=[target(first.inserted[0])], key="delete", fingerprint=b"22222222")
    old.do(delete)
    old.do(delete._replace(header=header("refused")))
    old.do(modify(inserts=[op.Insert("/b", "y")], key="elsewhere"))
    old.do(modify(inserts=[op.Insert("/ns", "z")], key="taken", fingerprint=b"33333333"))
    own = modify(inserts=[op.Insert("/c", "c")], key="taken", fingerprint=b"44444444")
    own_outcome = new.do(own)
    message = modify(
        inserts=[op.Insert("/ns", "m")], key="message", fingerprint=dialect.DEDUPLICATE
    )
    old.do(message)
    move(old, new)
    assert [new.do(one) for one in (insert, delete, own, message)] == [
        first,
        Modified((), ()),
        own_outcome,
        Done(),
    ]
    assert (sorted(new.machine.tasks), len(new.machine.keys)) == (["c", "m", "z"], 4)


def test_copied_refusal_does_not_replace_the_success_of_another_message():
    old, new = DocTable(), DocTable()
    key: dict[str, Any] = {"key": "message", "fingerprint": dialect.DEDUPLICATE}
    assert old.do(modify(deletes=[op.Delete("none", 1)], **key)).code == "dependency"
    message = modify(inserts=[op.Insert("/c", "m")], **key)
    new.do(message)
    assert move(old, new).do(message) == Done()


@pytest.mark.parametrize("age_ms", [WINDOW_MS - 1_000, WINDOW_MS + 1_000])
def test_refusal_in_the_target_does_not_prolong_the_deduplication_of_a_copied_key(age_ms):
    old, new = DocTable(), DocTable()
    key: dict[str, Any] = {"key": "message", "fingerprint": dialect.DEDUPLICATE}
    old.do(modify(inserts=[op.Insert("/ns", "first")], **key))
    new.pass_ms(age_ms)
    refused = new.do(modify(deletes=[op.Delete("none", 1)], **key))
    move(old, new).pass_ms(2_000)
    outcome = new.do(modify(inserts=[op.Insert("/ns", "second")], **key))
    assert outcome == refused if age_ms > WINDOW_MS else "second" in new.machine.tasks


def test_copied_key_does_not_shorten_the_deduplication_of_a_message_in_the_target():
    old, new = DocTable(), DocTable()
    key: dict[str, Any] = {"key": "message", "fingerprint": dialect.DEDUPLICATE}
    old.do(modify(inserts=[op.Insert("/ns", "first")], **key))
    new.pass_ms(WINDOW_MS - 1_000)
    message = modify(inserts=[op.Insert("/c", "second")], **key)
    new.do(message)
    move(old, new).pass_ms(2_000)
    assert new.do(message) == Done()


def test_former_owner_does_not_store_that_a_task_is_missing():
    old = DocTable()
    delete = modify(deletes=[target(old.insert("/ns"))], **KEY)
    new = move(old)
    assert old.do(delete).code == "dependency"
    assert move(new, old, epoch=3).do(delete) == Modified((), ())


def test_former_owner_does_not_store_that_the_workflow_of_a_post_is_missing():
    old = DocTable()
    old.do(modify(inserts=[op.Insert("/ns", "w", kind=WORKFLOW)]))
    post = modify(**KEY)._replace(more=op.More(posts=[op.Post(id="w", name="n")]))
    new = move(old)
    assert old.do(post).code == "task_not_found"
    assert move(new, old, epoch=3).do(post).posted[0].accepted


@pytest.mark.parametrize(("rules", "is_stored"), [(FIRST, False), (NEWEST, True)])
def test_former_owner_stores_that_a_doc_of_another_prefix_is_missing(rules, is_stored):
    old = DocTable()
    move(old)
    old.machine.rules = rules
    depend = transact(doc_depends=[op.DocTarget("stays", "d", 1)])._replace(header=header(**KEY))
    refused = old.do(depend)
    assert refused.code == "dependency"
    old.do(transact(doc_inserts=[op.DocInsert("stays", "k", "", "d")]))
    assert (old.do(depend) == refused) == is_stored


def test_copy_is_hidden_until_it_is_opened():
    old, new = DocTable(), DocTable()
    old.configure("/ns", lease_ms=5)
    row = old.insert("/ns", err="boom")
    old.do(transact(doc_inserts=[doc("d")]))
    copy(old, new)
    assert (new.ready, new.machine.find_task(row.id)) == ({}, None)
    for query in (
        queries.Queues((), (), 9),
        queries.StuckQueues(2**50, 9),
        queries.Tasks("", "", (row.id,), 9, False),
        queries.Namespaces((), (), 9),
        queries.Failures((), 9, retried=True),
        queries.AllSettings(),
    ):
        assert (len(old.ask(query)), new.ask(query)) == (1, [])
    assert new.ask(queries.LargestUses(True, 9)) == []
    assert step(new, "seal", number=1) == step(new, "open") == Done()
    assert new.ready == {"/ns": 1}


def test_source_either_releases_or_cancels():
    for first, second in (("release", "cancel"), ("cancel", "release")):
        table = DocTable()
        assert step(table, "fence") == step(table, first) == Done()
        assert [step(table, name).code for name in (second, "fence", "begin")] == [
            "unavailable"
        ] * 3


def test_target_replaces_only_an_unsealed_copy():
    old, new = DocTable(), DocTable()
    old.insert("/ns")
    copy(old, new)
    assert step(new, "begin") == step(new, "part") == Done()  # retries
    for name, fields in (
        ("part", {"number": 2}),
        ("seal", {}),
        ("open", {}),
        ("drop", {"epoch": 2}),
    ):
        assert isinstance(step(new, name, **fields), Refused)
    assert step(new, "begin", attempt=2).code == "unavailable"
    new.pass_ms(0)
    assert not new.machine.tasks
    assert step(new, "begin", attempt=2) == step(new, "seal", attempt=2) == Done()
    assert step(new, "begin", attempt=3).code == "unavailable"
    assert new.do(op.Import("replace", "file")).code == "import_refused"
    assert new.machine.prefixes.get("ns").phase == prefixes.RECEIVED


def test_target_refuses_what_it_cannot_take(monkeypatch):
    def refusal(queue: str, id_: str) -> str:
        old, new = DocTable(), DocTable()
        old.configure("/ns", lease_ms=5)
        old.insert("/ns", "x")
        new.configure("/b", lease_ms=5)
        new.insert(queue, id_)
        outcome = step(new, "begin") if queue == "/ns" else copy(old, new)
        assert (outcome.code, list(new.machine.tasks)) == (prefix_moves.IMPOSSIBLE, [id_])
        return str(outcome.detail)

    assert "already has data in /ns" in refusal("/ns", "y")
    assert "it has a task 'x' too, in '/b'" in refusal("/b", "x")
    monkeypatch.setattr(settings, "MAX_PATTERNS", 1)
    assert "too many settings" in refusal("/b", "y")
    table = DocTable()
    step(table, "begin")
    assert (
        "another prefix" in step(table, "part", records=[(snapshot.QUEUE, "/b", 1, False)]).detail
    )
    monkeypatch.setattr(prefixes, "MAX_PREFIXES", 1)
    assert "at most 1000 different prefixes" in step(table, "fence", prefix="b").detail


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("/ns", waiting("/b", "y", "x")),
        ("/b", waiting("/ns", "y", "x")),
    ],
)
def test_prefix_records_refuses_to_separate_tasks(first, second):
    table = DocTable()
    table.insert(first, "x")
    table.do(second)
    with pytest.raises(InseparableError):
        next(prefix_records(table.machine, "ns"))


def test_task_expires_in_neither_shard_until_its_prefix_is_open():
    old, new = DocTable(), DocTable()
    old.insert("/ns", "x", optional=(5,))
    assert copy(old, new) == Done()
    for table in (old, new):
        table.pass_ms(5)
        assert (list(table.machine.tasks), table.machine.is_behind()) == (["x"], False)
    hand_over(old, new)
    new.pass_ms(0)
    assert not new.machine.tasks


def test_fence_stops_collection_until_the_move_is_cancelled():
    table = DocTable()
    table.insert("/ns/gc=0", "x")
    step(table, "fence")
    assert table.do(op.Collect("/ns/gc=0", 1)).ended == 0
    step(table, "cancel")
    assert table.do(op.Collect("/ns/gc=0", 1)).ended == 1


def test_export_of_prefix_waits_while_a_task_of_another_prefix_unblocks_its_dependents(monkeypatch):
    monkeypatch.setattr(prefix_copy, "MAX_SCANNED", 1)
    monkeypatch.setattr(Machine, "max_ended_links", 0)  # as if very many other links came first
    table = DocTable()
    awaited = table.insert("/other", "x")
    table.do(waiting("/ns", "y", "x"))
    step(table, "fence")
    batches = export_records(table.machine, "ns")
    next(batches)
    table.do(modify(deletes=[target(awaited)]))
    with pytest.raises(BackendError, match="a bulk change"):
        list(batches)


def test_import_refuses_prefix_after_its_queues():
    table = DocTable()
    table.insert("/ns")
    with pytest.raises(MachineError, match="prefixes are out of order"):
        RecordLoader(table.machine).take([(snapshot.PREFIX, "ns", 2, prefixes.GONE, "new")])


def test_prefix_records_refuses_to_separate_a_task_from_its_key():
    table = DocTable()
    keyed = op.Insert("/ns", "x", optional=OptionalFields(key="k"))
    (row,) = table.do(transact()._replace(inserts=[keyed])).inserted
    table.change(row, queue="/errors")
    with pytest.raises(InseparableError, match="x belongs to /ns, but is in /errors"):
        next(prefix_records(table.machine, "ns"))


def test_drop_deletes_in_batches_and_unblocks_nothing(monkeypatch):
    monkeypatch.setattr(prefix_moves, "MAX_DROPPED", 1)
    table = DocTable()
    table.insert("/ns/a", "x")
    table.do(waiting("/ns/b", "y", "x"))
    table.do(transact(doc_inserts=[doc("d"), doc("e")]))
    for name, epoch in (("fence", 1), ("release", 1), ("drop", 2)):
        step(table, name, epoch)
    assert (list(table.machine.tasks), table.events) == (["x"], [])
    for docs_left in (2, 1, 0, 0):
        assert table.machine.is_behind()
        table.pass_ms(0)
        assert table.machine.docs.doc_count() == docs_left
    assert not table.machine.is_behind()


def test_copy_with_two_latest_uses_of_a_key_is_refused():
    """The key index would depend on the order of the records, which differs after a restore."""
    old, new = DocTable(), DocTable()
    old.transact(inserts=[op.Insert("/ns", "a", optional=OptionalFields(key="k"))])
    step(new, "begin")
    records = [record for batch in prefix_records(old.machine, "ns") for record in batch]
    kind, seq, row = next(record for record in records if record[0] == snapshot.READY)
    refused = step(new, "part", records=[*records, (kind, seq + 1, ("b", *row[1:]))])
    assert refused.detail.endswith("task 'b' has the key of another task")


def test_cancelled_task_stays_in_its_prefix_although_it_came_from_a_moved_one():
    old = DocTable()
    old.transact(changes=[change(old.insert("/ns"), queue="/failed", err="boom")])
    move(old)
    (row,) = old.tasks("/failed")
    old.do(transact(changes=[change(row)], cancels=[(row.id, "why")]))
    assert list(old.machine.queues) == ["/failed/done/gc=0"]


def test_fence_survives_a_restore():
    table = DocTable()
    table.insert("/ns")
    assert step(table, "fence") == Done()
    table.machine = restore(table.machine.snapshot())
    assert isinstance(table.do(modify(inserts=[op.Insert("/ns", "late")])), Refused)
