"""What each part of an operation is charged, and how far into the headroom of a limit it may go."""

from collections.abc import Callable
from typing import Any

import pytest
from tests.support.state_machine.doc_table import claim_docs, doc, held, transact
from tests.support.state_machine.task_table import NO_ROOM, change_settings, configure
from tests.support.state_machine.workflow_table import (
    JOBS,
    QUEUE,
    WorkflowTable,
    changing,
    deleting,
    request,
    suspending,
)

from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import WORKFLOW, OptionalFields
from raftq_cluster.core.handlers.guards import ceilings, growth
from raftq_cluster.core.handlers.guards.growth import TASK_BYTES
from raftq_cluster.core.handlers.store import state_import
from raftq_cluster.core.outcomes import Done, Modified, Refused
from raftq_cluster.core.request_header import Ceilings, PrefixCap, StoreLimit
from raftq_cluster.core.tables import settings

LARGE = b'"%b"' % (b"x" * 998)
DONE = QUEUE + "/done/gc=0"
Build = Callable[[WorkflowTable], Any]


def stored(table: WorkflowTable, prefix: str = "app") -> int:
    probe = request(op.Insert(f"/{prefix}", "probe"))
    return table.machine.growth(probe).by_prefix[prefix].stored_bytes


def capped(operation: Any, max_bytes: int | None, max_tasks: int | None = None) -> Any:
    cap = PrefixCap("app", max_tasks, max_bytes)
    return op.with_header(operation, ceilings=Ceilings(caps=[PrefixCap("other", 0, 0), cap]))


def code_of(outcome: Any) -> str:
    return outcome.code if isinstance(outcome, Refused) else "ok"


def first_entry(table: WorkflowTable) -> op.Modify:
    table.insert(QUEUE, "flow")
    return request(table.appending(table.claim_one(QUEUE))._replace(value=LARGE))


def later_entry(table: WorkflowTable, *parts: Any) -> op.Modify:
    return request(table.appending(table.task("flow"))._replace(value=LARGE), *parts)


def last_entry(table: WorkflowTable) -> op.Modify:
    return later_entry(table, changing(table.started(), queue=DONE, arrival=op.DELAY))


def undo(table: WorkflowTable) -> op.Modify:
    table.accepted(
        changing(table.started(), cancel="why"), claimant="w1", header=op.RequestHeader(by="ada")
    )
    return later_entry(table)


def child(table: WorkflowTable) -> Any:
    table.waiting_for(op.Insert(JOBS, "child"))
    return table.claim_one(JOBS)


def from_other_prefix(table: WorkflowTable) -> op.Modify:
    return request(changing(table.insert("/elsewhere", value=LARGE), queue=JOBS))


def changed_doc(table: WorkflowTable) -> op.Modify:
    (row,) = table.do(transact(doc_inserts=[doc("d", namespace="/app")])).docs_inserted
    return transact(doc_changes=[op.DocChange("/app", "d", row.version, value=LARGE)])


def signal(table: WorkflowTable) -> op.Modify:
    table.insert(QUEUE, "flow", kind=WORKFLOW)
    return request(op.Post("flow", name="é", value=LARGE, signal_id="s"))


WRITES: dict[str, tuple[Build, int]] = {
    "task": (lambda _: request(op.Insert(JOBS, "a", value=LARGE, err="e",
        optional=OptionalFields(headers=b"{}", key="k"))), growth.NEW),
    "links": (lambda t: transact(inserts=[op.Insert(JOBS, "a")], links=[(0, (t.insert(JOBS).id,))]), growth.NEW),
    "first entry": (first_entry, growth.END),  # it takes the lead; see test_draining.py
    "signal": (signal, growth.BEGIN),
    "value": (lambda t: request(changing(t.insert(JOBS), value=LARGE)), growth.CONTINUE),
    "move": (from_other_prefix, growth.CONTINUE),
    "follow-up": (lambda t: request(deleting(t.insert(JOBS)), op.Insert(JOBS, "a", value=LARGE)), growth.CONTINUE),
    "docs": (lambda _: transact(doc_inserts=[doc(id_, namespace="/app") for id_ in "ab"]), growth.CONTINUE),
    "doc's value": (changed_doc, growth.CONTINUE),
    "last entry": (last_entry, growth.END),
    "undo": (undo, growth.UNDO),
    "error": (lambda t: request(changing(t.insert(JOBS), queue=JOBS + "/err", err="x" * 999)), growth.ERRORS),
    "small status": (lambda t: request(suspending(t.started(), status=b"[1]")), growth.ERRORS),
    "lock": (lambda _: claim_docs(held("k", namespace="/app")), growth.ERRORS),
}  # fmt: skip


@pytest.mark.parametrize("name", WRITES)
def test_cap_admits_write_exactly_up_to_its_level(name: str) -> None:
    build, level = WRITES[name]
    trial, table = WorkflowTable(), WorkflowTable()
    assert code_of(trial.do(build(trial))) == "ok"
    smallest = next(cap for cap in range(9_999) if cap + cap * level // 8 >= stored(trial))
    operation = build(table)
    refused = table.do(capped(operation, smallest - 1))
    assert refused.detail == f"the limit max_stored_bytes is {smallest - 1} for the prefix /app"
    assert code_of(table.do(capped(operation, smallest))) == "ok"


def test_cap_counts_large_status() -> None:
    table = WorkflowTable()
    operation = request(suspending(table.started(), status=LARGE))
    assert code_of(table.do(capped(operation, 800))) == "store_full"
    assert code_of(table.do(capped(operation, 1_000))) == "ok"


def test_cap_charges_result_of_child_to_its_parent() -> None:
    table = WorkflowTable()
    row = child(table)
    assert code_of(table.do(capped(request(deleting(row, result=LARGE)), 800))) == "store_full"
    assert code_of(table.do(capped(request(deleting(row, result=LARGE)), 820))) == "ok"


def test_full_store_dead_letters_child_with_its_result() -> None:
    table = WorkflowTable()
    failure = changing(child(table), queue=JOBS + "/err", arrival=op.DELAY, err="e", result=LARGE)
    table.accepted(failure, header=op.RequestHeader(ceilings=NO_ROOM))


@pytest.mark.parametrize("end", [deleting, lambda row, **more: changing(row, cancel="why", **more)])
@pytest.mark.parametrize("force", [False, True])
def test_cancelling_and_deleting_need_no_space(end: Any, force: bool) -> None:
    table = WorkflowTable()
    table.waiting_for(op.Insert(JOBS, "child"))
    no_room = Ceilings(
        limits=[StoreLimit("any", 0, "", 0, 0, limits_errors=True, reserve=0)],
        caps=[PrefixCap("app", 0, 0)],
    )
    for id_ in ("child", "flow"):
        part = end(table.task(id_), force=force or end is deleting)
        table.accepted(part, claimant="ada", header=op.RequestHeader(ceilings=no_room))


def test_duplicate_insert_and_signal_to_ended_workflow_need_no_space() -> None:
    table = WorkflowTable()
    keyed = OptionalFields(key="k")
    table.insert(DONE, "flow", kind=WORKFLOW, optional=keyed)
    again = op.Insert(DONE, "again", optional=keyed, options=op.InsertOptions(key_rule=op.KEEP_OLD))
    for part in (again, op.Post("flow", value=LARGE)):
        assert code_of(table.do(capped(request(part), 0))) == "ok"


def test_cap_holds_if_the_state_machine_keeps_a_cancelled_task_in_its_prefix() -> None:
    table = WorkflowTable()
    escape = changing(table.insert(JOBS), queue="/elsewhere", value=LARGE, cancel="why")
    assert code_of(table.do(capped(request(escape), 500))) == "store_full"


def test_cap_limits_tasks_with_headroom_for_follow_ups() -> None:
    table = WorkflowTable()
    first = table.insert(JOBS)
    table.insert(JOBS, value=LARGE)
    inserts = [op.Insert(JOBS, id_) for id_ in "abc"]
    assert table.do(capped(request(inserts[0]), None, 2)).limit_name == "max_tasks"
    assert code_of(table.do(capped(request(deleting(first), *inserts), None, 2))) == "store_full"
    assert code_of(table.do(capped(request(deleting(first), *inserts[:2]), None, 2))) == "ok"


def test_workflows_that_fill_their_level_finish_one_after_the_other() -> None:
    table = WorkflowTable()
    rows = [table.started(f"flow-{number}") for number in range(40)]
    entries = dict.fromkeys(rows, 0)
    limit = Ceilings(limits=[StoreLimit("max_stored_bytes", 1, "", 20_000, 50_000)])
    while entries:
        before = dict(entries)
        for row in before:
            part = table.appending(row)._replace(value=LARGE) if entries[row] < 5 else deleting(row)
            if isinstance(table.send(part, header=op.RequestHeader(ceilings=limit)), Modified):
                entries[row] += 1
        assert entries != before, "no workflow can continue"
        assert stored(table) < 60_000
        entries = {row: count for row, count in entries.items() if count <= 5}


def test_workflows_cannot_exceed_their_level_together() -> None:
    table = WorkflowTable()
    rows = [table.started(f"flow-{number}") for number in range(9)]
    parts = [table.appending(row)._replace(value=LARGE) for row in rows]
    headroom = 40 * len(LARGE)
    full_at = stored(table) + len(LARGE) - headroom // 2
    header = op.RequestHeader(
        ceilings=Ceilings(limits=[StoreLimit("bytes", 1, "", full_at, headroom)])
    )
    assert code_of(table.send(*parts, header=header)) == "store_full"
    assert code_of(table.send(parts[0], header=header)) == "ok"


@pytest.mark.parametrize(("size_bytes", "code"), [(1_100, "ok"), (1_101, "store_full")])
def test_one_request_takes_the_store_only_a_little_beyond_its_limit(
    size_bytes: int, code: str
) -> None:
    limit = Ceilings(limits=[StoreLimit("max_stored_bytes", 1, "", 1_000, 800)])
    insert = op.Insert(JOBS, "a", value=bytes(size_bytes - TASK_BYTES))
    assert code_of(WorkflowTable().send(insert, header=op.RequestHeader(ceilings=limit))) == code


def test_share_is_a_part_of_what_others_and_the_reserve_leave() -> None:
    table = WorkflowTable()
    table.insert("/elsewhere", value=bytes(1_000 - TASK_BYTES))
    share = Ceilings(limits=[StoreLimit("max_stored_bytes", 1, "", 10_000, 0, reserve=1_000)])

    def insert(size_bytes: int, token: str) -> Any:
        part = op.Insert(JOBS, token, value=bytes(size_bytes - TASK_BYTES))
        return table.send(part, header=op.RequestHeader(token=token, ceilings=share))

    assert ceilings.is_over_quota(insert(7_001, "team"))
    assert code_of(insert(7_000, "team")) == code_of(insert(2_000, "*ops")) == "ok"
    assert not ceilings.is_over_quota(refused := insert(TASK_BYTES, "*more"))
    assert refused.code == "store_full"


def test_no_task_overtakes_a_refused_one_of_its_group_within_an_entry() -> None:
    table = WorkflowTable()
    large, small, other = [
        capped(request(op.Insert(JOBS, id_, value=value, group=group)), 1_000)
        for id_, value, group in (("a", LARGE, "g"), ("b", b"", "g"), ("c", b"", "h"))
    ]
    assert list(map(code_of, table.entry(large, small, other))) == ["store_full"] * 2 + ["ok"]
    assert code_of(table.do(small)) == "ok"


def test_refusal_of_a_group_ends_with_its_entry_also_during_an_import() -> None:
    table = WorkflowTable()
    insert = request(op.Insert(JOBS, "a", value=LARGE, group="g"))
    table.entry(capped(insert, 1_000), op.Import(state_import.REPLACE, "file"))
    segments = [[op.Import(state_import.ABANDON, "")], [capped(insert, 2_000)]]
    machine = table.machine
    _, (outcome,) = machine.apply(machine.index + 1, machine.now_ms, 0, segments).outcomes
    assert code_of(outcome) == "ok"


def test_growth_of_prefix_that_the_caps_do_not_cover_can_be_retried_with_its_key() -> None:
    table = WorkflowTable()
    larger = changing(table.insert(JOBS), value=LARGE)
    for prefix, code in (("elsewhere", "unavailable"), ("app", "ok")):
        sent = op.RequestHeader("key", ceilings=Ceilings(prefixes=[prefix]))
        assert code_of(table.send(larger, header=sent)) == code


@pytest.mark.parametrize(
    "part", [op.Change("x", 0), op.Delete("x", 0), op.Append("x", 1, 0, b""), op.Post("x")]
)
def test_growth_is_incomplete_if_a_task_is_missing(part: Any) -> None:
    assert not WorkflowTable().machine.growth(request(part)).is_complete


def test_settings_of_token_stop_at_its_share_and_count_removed_patterns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(settings, "MAX_PATTERNS", 3)
    table, team = WorkflowTable(), op.RequestHeader(token="team")
    new = change_settings("/app/new", paused=True)._replace(header=team)
    table.configure("/app/a", paused=True)
    table.configure("/app/b", paused=True)
    assert ceilings.is_over_quota(table.do(new))
    assert table.do(configure("/app/b")._replace(header=team)) == table.do(new) == Done()


def test_keys_of_token_stop_at_its_share_but_a_retry_gets_its_response() -> None:
    table = WorkflowTable()

    def send(key: str, *parts: Any) -> str:
        sent = op.RequestHeader(key, bytes(8), "team", ceilings=Ceilings(max_key_bytes=1_200))
        return code_of(table.send(*parts, header=sent))

    assert [send(id_, op.Insert(JOBS, id_)) for id_ in "aba"] == ["ok", "store_full", "ok"]
    assert send("c", op.Change("a", 0)) == "ok"  # work in progress has a larger share
    assert send("d", op.Change("a", 1)) == "store_full"


@pytest.mark.parametrize(("limits_errors", "code"), [(False, "ok"), (True, "store_full")])
def test_error_text_is_refused_only_by_a_limit_that_says_so(limits_errors: bool, code: str) -> None:
    table = WorkflowTable()
    failure = changing(child(table), err="x" * 500)
    limit = StoreLimit("any", 0, "", 0, 0, limits_errors=limits_errors)
    assert (
        code_of(table.send(failure, header=op.RequestHeader(ceilings=Ceilings(limits=[limit]))))
        == code
    )


def test_renewal_of_a_doc_and_deletion_of_a_missing_one_change_no_size() -> None:
    table = WorkflowTable()
    table.do(transact(doc_inserts=[doc("a", value=LARGE, namespace="/app/docs")]))
    parts = transact(
        doc_changes=[op.DocChange("/app/docs", "a", 0)],
        doc_deletes=[op.DocTarget("/app/docs", "missing", 0)],
    )
    assert table.machine.growth(parts).by_prefix == {}


@pytest.mark.parametrize(
    "options", [op.ChangeOptions(cancel="timed out"), op.ChangeOptions(completes=True)]
)
def test_growth_counts_an_end_that_names_no_queue_as_an_end(options: op.ChangeOptions) -> None:
    table = WorkflowTable()
    row = table.started(optional=OptionalFields(keep_ms=1))
    end = op.Change(row.id, row.version, arrival=op.DELAY, options=options)
    assert table.machine.growth(request(table.appending(row), end)).level == growth.END
