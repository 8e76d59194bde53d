"""Keys, cancellation, dependencies on success, and strict order, through the API of an in-memory node."""

from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.state_machine import doc_table
from tests.support.state_machine.task_table import TaskTable, restricted

from raftq import Client, DependencyError, Insert, InvalidRequest, Overloaded, Task, TooLarge
from raftq.testing import ManualClock, MemoryQueue
from raftq_cluster.core import operations as op
from raftq_cluster.core import permissions
from raftq_cluster.core.field_types import OptionalFields, with_fields
from raftq_cluster.core.handlers.jobs import renumbering, unblocking
from raftq_cluster.core.machine import Machine
from raftq_cluster.core.restore import restore

DONE = "/q/done/gc=0"


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def client(clock: ManualClock) -> Iterator[Client]:
    with MemoryQueue(clock=clock).client() as client:
        yield client


def put(client: Client, id_: str, queue: str = "/q", **fields: Any) -> Task:
    return client.modify(inserts=[Insert(queue, id_, id=id_, **fields)]).inserted[0]


def needing(client: Client, id_: str, *after: str, needs: str = "success") -> Task:
    return put(client, id_, "/next", after=after, after_needs=needs)


def change(client: Client, id_: str, **fields: Any) -> Task:
    return client.modify(changes=[client.task(id_).change(**fields)]).changed[0]


def latest(client: Client) -> list[str]:
    return [task.id for task in client.tasks("/q", key="k")]


@pytest.mark.parametrize(
    ("rule", "replaced"),
    [
        ("keep", ""),
        ("replace_failed", "failed cancelled"),
        ("replace", "ready finished failed cancelled"),
    ],
)
@pytest.mark.parametrize("state", ["ready", "finished", "failed", "cancelled"])
def test_key_rule_decides_between_duplicate_and_replacement(client, rule, replaced, state):
    put(client, "old", key="k")
    changes: dict[str, Any] = {
        "ready": {},
        "finished": {"queue": DONE, "delay": "1h"},
        "failed": {"queue": "/other-errors", "err": "boom"},
        "cancelled": {"cancel": "why"},
    }
    change(client, "old", **changes[state])
    before = client.task("old")
    with pytest.raises(DependencyError):
        put(client, "new", key="k", if_key_exists="fail")
    inserted = put(client, "new", key="k", if_key_exists=rule)
    if state in replaced:
        assert (inserted.id, inserted.duplicate, latest(client)) == ("new", False, ["new"])
        is_kept = state in {"finished", "cancelled"}
        assert [task.replaced for task in client.tasks(id="old")] == [True] * is_kept
    else:
        assert (inserted.id, inserted.duplicate, inserted.value) == ("old", True, None)
        assert (client.tasks(id=["old", "new"]), latest(client)) == ([before], ["old"])


def test_key_lookup_never_falls_back_to_earlier_use(client):
    put(client, "old", key="k")
    change(client, "old", queue=DONE, delay="1h")
    client.delete(put(client, "new", key="k", if_key_exists="replace"))
    assert latest(client) == []
    with pytest.raises(InvalidRequest, match="a later task has taken it"):
        change(client, "old", queue="/q")


def test_key_belongs_to_one_queue_and_is_free_when_same_request_ends_its_task(client):
    old = put(client, "old", key="k")
    assert not put(client, "other", "/other", key="k").duplicate
    client.modify(deletes=[old], inserts=[Insert("/q", id="new", key="k")])
    assert latest(client) == ["new"]


def test_duplicate_stands_in_for_its_id_in_later_inserts(client):
    put(client, "old", key="k")
    inserts = [Insert("/q", id="new", key="k"), Insert("/next", id="b", after=["new"])]
    for dry_run in (True, False):
        first, second = client.modify(inserts=inserts, dry_run=dry_run).inserted
        assert (first.id, second.after) == ("old", ("old",))


def test_keyed_insert_rejects_ambiguous_or_oversized_requests(client):
    old = put(client, "old", key="k")
    new = Insert("/q", key="k", if_key_exists="replace")
    with pytest.raises(InvalidRequest, match="same key"):
        client.modify(inserts=[new, new])
    with pytest.raises(InvalidRequest, match="changed and replaced"):
        client.modify(inserts=[new], changes=[old.change(priority=1)])
    with pytest.raises(TooLarge, match="max_task_key_bytes"):
        put(client, "long", key="я" * 200)
    with pytest.raises(InvalidRequest, match="key cannot be combined"):
        client.tasks("/q", key="k", id="old")


def test_duplicate_and_replacement_fit_into_full_queue(client):
    client.configure("/q", max_tasks=1)
    put(client, "old", key="k")
    assert put(client, "new", key="k").duplicate
    assert not put(client, "new", key="k", if_key_exists="replace").duplicate
    with pytest.raises(Overloaded):
        put(client, "other", key="other")


@pytest.mark.parametrize("end", ["retry", "dead-letter", "lease"])
def test_replaced_held_task_blocks_its_successor_and_is_not_retried(client, clock, end):
    put(client, "old", key="k")
    (held,) = client.claim("/q")
    client.delete(put(client, "second", key="k", if_key_exists="replace"))
    assert put(client, "third", key="k", if_key_exists="keep").id == "old"
    assert put(client, "third", key="k").after == ("old",)
    if end == "lease":
        clock.jump(60_000)
    else:
        client.retry(held, err="boom") if end == "retry" else client.dead_letter(held, "boom")
    old = client.task("old")
    assert (old.queue, old.err, "replaced" in old.cancelled) == (DONE, "", True)
    assert [task.id for task in client.claim("/q", limit=9)] == ["third"]


def test_requeue_refuses_to_run_beside_earlier_use_of_key(client):
    put(client, "old", key="k")
    client.claim("/q")
    put(client, "new", key="k", if_key_exists="replace")
    change(client, "new", cancel="why")
    with pytest.raises(InvalidRequest, match="still running"):
        change(client, "new", queue="/q")


def test_replacement_passes_on_dependents_except_those_that_need_its_result(client):
    put(client, "old", key="k")
    needing(client, "ship", "old")
    needing(client, "publish", "old", needs="result")
    needing(client, "mail", "ship")
    put(client, "new", key="k", if_key_exists="replace")
    ship, publish, mail = client.tasks(id=["ship", "publish", "mail"])
    assert (ship.after, mail.after) == (("new",), ("ship",))
    assert publish.cancelled == "its dependency old was replaced"
    client.delete(*client.claim("/q"))
    assert [task.id for task in client.claim("/next", limit=9)] == ["ship"]


def test_replacement_merges_links_to_old_and_new_task(client):
    put(client, "old", key="k")
    new = Insert("/q", id="new", key="k", if_key_exists="replace")
    client.modify(inserts=[new, Insert("/next", id="both", after=["old", "new"])])
    assert client.task("both").after == ("new",)


def test_replacement_that_waits_for_own_dependent_forms_no_cycle(client):
    put(client, "old", key="k")
    needing(client, "ship", "old")
    put(client, "new", key="k", if_key_exists="replace", after=["ship"], after_needs="success")
    assert [bool(task.cancelled) for task in client.tasks(id=["ship", "new"])] == [True, True]


def test_replacement_is_refused_with_too_many_dependents(client):
    put(client, "old", key="k")
    client.put_many([Insert("/next", after=["old"])] * (renumbering.MAX_COST // 2))
    with pytest.raises(TooLarge, match="too many tasks wait for it"):
        put(client, "new", key="k", if_key_exists="replace")
    assert latest(client) == ["old"]


@pytest.mark.parametrize(
    "how", ["was cancelled", "was deleted", "has expired", "was deleted as a dead letter"]
)
def test_dependent_is_cancelled_unless_dependency_succeeds(client, clock, how):
    put(client, "charge", expires="1m")
    put(client, "other", "/other")
    needing(client, "ship", "charge", "other")
    needing(client, "mail", "ship")
    needing(client, "plain", "charge", needs="end")
    if how == "was cancelled":
        change(client, "charge", cancel="why")
    elif how == "was deleted":
        client.delete(client.task("charge"))
    elif how == "has expired":
        clock.jump(60_000)
    else:
        client.dead_letter(*client.claim("/q"), "boom")
        client.delete(*client.claim("/q/err"))
    assert [task.id for task in client.claim("/next", limit=9)] == ["plain"]
    ship, mail = client.tasks(id=["ship", "mail"])
    assert ship.cancelled == f"its dependency charge {how.removesuffix(' as a dead letter')}"
    assert (mail.queue, mail.cancelled) == ("/next/done/gc=0", "its dependency ship was cancelled")
    assert needing(client, "late", "ship").cancelled == "its dependency ship was cancelled"
    with pytest.raises(InvalidRequest, match="before its dependencies succeeded"):
        change(client, "ship", queue="/next")


def test_cancellation_waits_for_holder_and_is_cleared_by_requeue(client):
    put(client, "a")
    needing(client, "ship", "a")
    client.claim("/q")
    assert change(client, "a", cancel="why").queue == "/q"
    assert change(client, "a", delay=0, after=["ship"]).queue == DONE
    assert change(client, "a", cancel="again").cancelled == "why"
    assert change(client, "a", queue="/q", delay=0).cancelled == ""
    assert client.task("ship").cancelled


def test_strict_order_holds_group_back_during_retry_only(client, clock):
    client.configure("/q", order="strict")
    for id_ in ("a1", "a2", "a3", "b1"):
        put(client, id_, group=id_[0])
    a1, b1 = client.claim("/q", limit=9)
    assert (a1.id, b1.id) == ("a1", "b1")
    client.retry(a1, delay="10s")
    client.delete(b1)
    assert client.claim("/q") == []
    assert "waits for its retry" in client.diagnostics.reason("a2").text
    clock.jump(10_000)
    (a1,) = client.claim("/q", limit=9)
    assert a1.id == "a1"
    client.dead_letter(a1, "boom")
    (a2,) = client.claim("/q", limit=9)
    client.retry(a2, delay="1h")
    client.configure("/q", order="fifo")
    assert [task.id for task in client.claim("/q")] == ["a3"]


def apply(machine: Machine, operation: Any) -> Any:
    return machine.apply(machine.index + 1, 1, 0, [[operation]]).outcomes[0][0]


def transact(*inserts: op.Insert, **fields: Any) -> op.Modify:
    return doc_table.transact(**{"claimant": "", "inserts": inserts} | fields)


def keyed(id_: str, **fields: Any) -> op.Insert:
    return op.Insert("/q", id_, optional=OptionalFields(key="k", **fields))


@pytest.mark.parametrize("rule", [op.REPLACE, op.REPLACE_FAILED])
def test_insert_permission_replaces_only_cancelled_task(rule):
    machine = Machine()
    apply(machine, transact(keyed("old")))
    apply(machine, transact(changes=[op.Change("old", 0, "/q/err", err="boom")]))
    replace = transact(keyed("new"), key_rules=[(0, rule)])
    inserter = restricted([("/q*", permissions.INSERT)], replace)
    assert apply(machine, inserter).code == "forbidden"
    apply(machine, transact(changes=[op.Change("old", 1)], cancels=[("old", "why")]))
    assert [row.id for row in apply(machine, inserter).inserted] == ["new"]


def test_insert_cannot_set_fields_of_state_machine():
    forged = keyed("a", key_queue="/other", replaced=True, cancelled="forged", duplicate=True)
    (row,) = apply(Machine(), transact(forged)).inserted
    assert row.optional == with_fields((), key="k", key_queue="/q")


def test_committed_insert_is_dropped_if_key_is_in_use():
    machine = Machine()
    apply(machine, op.InsertCommitted([keyed("a"), keyed("b")]))
    assert list(machine.tasks) == ["a"]


def test_replacement_does_not_revive_dependent_that_same_request_cancels(client):
    put(client, "old", key="k")
    other = put(client, "other")
    needing(client, "ship", "old", "other")
    new = Insert("/q", id="new", key="k", if_key_exists="replace")
    client.modify(inserts=[new], changes=[other.change(cancel="why")])
    assert client.task("ship").cancelled == "its dependency other was cancelled"


def test_new_use_of_key_waits_for_all_running_uses_however_they_end(client):
    for id_ in ("first", "second"):
        put(client, id_, key="k", if_key_exists="replace")
        change(client, id_, lease="1m")  # an operator overrides the wait
    put(client, "other", "/other")
    fields = {"after": ["other"], "after_needs": "success"}
    third = put(client, "third", key="k", if_key_exists="replace", **fields)
    assert third.after == ("other", "first", "second")
    client.retry(client.task("first"), err="boom")
    client.delete(client.task("second"), *client.claim("/other"))
    assert [task.id for task in client.claim("/q", limit=9)] == ["third"]


def test_dependent_ignores_failure_of_later_task_with_same_id():
    machine = Machine()
    ship = op.Insert("/next", "ship", optional=OptionalFields(after_needs="success"))
    apply(machine, transact(op.Insert("/q", "a"), ship, links=[(1, ("a",))]))
    finish = transact(changes=[op.Change("a", 0, DONE)])
    again = [transact(deletes=[op.Target("a", 1)]), transact(op.Insert("/q", "a"))]
    machine.apply(2, 1, 0, [[finish, *again, transact(deletes=[op.Target("a", 2)])]])
    assert [(task.id, task.state()) for task in machine.tasks.values()] == [("ship", "ready")]


def test_retry_of_duplicate_insert_does_not_report_the_error_that_it_sent() -> None:
    table = TaskTable()
    keyed = OptionalFields(key="k")
    table.do(transact(op.Insert("/q", "old", optional=keyed)))
    again = transact(
        op.Insert("/q", "new", err="boom", optional=keyed),
        key="request",
        fingerprint=bytes(8),
        key_rules=[(0, op.KEEP_OLD)],
    )
    for _ in range(2):
        assert [(row.id, row.err) for row in table.do(again).inserted] == [("old", "")]


def test_nack_of_cancelled_task_ends_it() -> None:
    table = TaskTable()
    serial = table.enq("/q").serial
    held = table.deq("/q")
    cancel = transact(
        changes=[op.Change(held.id, held.version)],
        claimant=held.claimant,
        cancels=[(held.id, "why")],
    )
    table.do(cancel)
    assert table.task(held.id).queue == "/q"
    table.settle("nack", "/q", serial)
    assert table.task(held.id).queue == DONE


def test_failure_marks_dependents_in_batches_that_survive_a_restore(monkeypatch):
    monkeypatch.setattr(Machine, "max_ended_links", 1)
    machine, needs_success = Machine(), OptionalFields(after_needs="success")

    def use_of_a(*dependents: str) -> op.Modify:
        inserts = [op.Insert("/next", id_, optional=needs_success) for id_ in dependents]
        links = [(position, ("a",)) for position in range(1, len(dependents) + 1)]
        return transact(op.Insert("/q", "a"), *inserts, claimant="w", links=links)

    def apply(*operations: op.Operation) -> dict[str, str]:
        machine.apply(machine.index + 1, 1, 0, [operations])
        tasks = machine.tasks.values()
        return {
            it.id: OptionalFields(*it.row().optional).cancelled for it in tasks if it.is_cancelled()
        }

    def delete_a() -> op.Modify:
        return transact(claimant="w", deletes=[op.Target("a", machine.tasks["a"].version)])

    apply(use_of_a(*"123456"))
    assert list(apply(delete_a(), use_of_a("ok"))) == ["1"]
    apply(op.Claim(None, "w", ("/q",), 100, 1, False))
    apply(delete_a(), use_of_a("7"))  # the second task with this id succeeds
    assert list(apply(delete_a())) == ["1", "2", "3", "4"]
    while machine.is_behind():
        digest, machine = machine.digest(), restore(machine.snapshot())
        assert machine.digest() == digest
        apply()
    assert apply() == dict.fromkeys("1234567", "its dependency a was deleted")
    assert (machine.tasks["ok"].state(), machine.links.failures) == ("ready", {})


def test_requeue_does_not_save_dependents_whose_cancellation_is_deferred(client, monkeypatch):
    put(client, "a", key="k")
    needing(client, "first", "a")
    needing(client, "second", "a")
    put(client, "other", "/other")
    needing(client, "any", "a", "other", needs="end")
    with monkeypatch.context() as patch:
        patch.setattr(unblocking, "remove_ended_links", lambda *_: None)  # others come first
        patch.setattr(Machine, "is_behind", lambda _: False)
        patch.setattr(Machine, "has_work_due", lambda *_: False)
        change(client, "a", cancel="why", delay=0)
        change(client, "a", queue="/q", delay=0)
        needing(client, "later", "a")
        put(client, "b", key="k", if_key_exists="replace")
    client.delete(*client.claim("/q"))
    assert [client.task(id_).cancelled for id_ in ("first", "second")] == [
        "its dependency a was cancelled"
    ] * 2
    assert [task.id for task in client.claim("/next", limit=9)] == ["later"]
    assert list(client.task("any").after) == ["other"]


@pytest.mark.parametrize("rule", ["fail", "keep", "replace_failed", "replace"])
@pytest.mark.parametrize(
    "changes", [{}, {"queue": DONE, "delay": "1h"}, {"queue": "/q/err", "err": "boom"}]
)
def test_insert_is_refused_if_other_group_holds_key(client, rule, changes):
    put(client, "old", key="k", group="acme")
    before = change(client, "old", **changes)
    with pytest.raises(InvalidRequest, match="another group") as refusal:
        put(client, "new", key="k", group="globex", if_key_exists=rule)
    assert "acme" not in str(refusal.value)
    assert client.tasks(id=["old", "new"]) == [before]


def test_insert_is_refused_while_replaced_task_of_other_group_runs(client):
    put(client, "old", key="k", group="a")
    (old,) = client.claim("/q")
    client.delete(put(client, "next", key="k", group="a", if_key_exists="replace"))
    new = Insert("/q", 1, id="new", key="k", group="b")
    with pytest.raises(InvalidRequest, match="another group"):
        client.modify(inserts=[new])
    client.modify(inserts=[new], deletes=[old])
    assert latest(client) == ["new"]


def test_insert_takes_key_of_cancelled_task_of_other_group(client):
    put(client, "old", key="k", group="a")
    change(client, "old", cancel="why")
    with pytest.raises(InvalidRequest, match="another group"):
        put(client, "new", key="k", group="b", if_key_exists="keep")
    assert put(client, "new", key="k", group="b").id == "new"


@pytest.mark.parametrize(("old", "new"), [("a", "a"), ("a", ""), ("", "a")])
def test_insert_shares_key_unless_two_named_groups_differ(client, old, new):
    put(client, "old", key="k", group=old)
    assert put(client, "new", key="k", group=new).duplicate


def test_committed_insert_is_dead_lettered_if_other_group_holds_key():
    machine = Machine()
    inserts = [keyed(id_)._replace(group=id_[0]) for id_ in ("a1", "a2", "b1")]
    apply(machine, op.InsertCommitted([*inserts, inserts[-1]]))
    assert list(machine.tasks) == ["a1", "b1"]
    row = machine.tasks["b1"].row()
    assert (row.queue, row.origin, OptionalFields(*row.optional).key) == ("/q/err", "/q", "")
    assert "another group" in row.err


@pytest.mark.parametrize(
    ("order", "first"), [("fifo", "new"), ("priority", "new"), ("strict", "later")]
)
def test_replacement_keeps_place_except_in_strict_order(client, order, first):
    client.configure("/q", order=order)
    put(client, "old", key="k")
    put(client, "later")
    put(client, "new", key="k", if_key_exists="replace")
    assert client.claim("/q")[0].id == first


def test_replacement_keeps_its_own_delay_and_dependencies(client, clock):
    client.configure("/q", order="fifo")
    put(client, "old", key="k")
    put(client, "delayed", key="k", if_key_exists="replace", delay="1s")
    assert client.claim("/q") == []
    put(client, "awaited", "/other")
    put(client, "new", key="k", if_key_exists="replace", after=["awaited"], after_needs="success")
    change(client, "awaited", cancel="why")
    assert client.task("new").reason_code == "dependency_failed"


def test_replacement_keeps_turn_of_its_group(client):
    client.configure("/q", order="fifo")
    put(client, "old", key="k", group="a")
    put(client, "later", group="b")
    put(client, "new", key="k", group="a", if_key_exists="replace")
    assert client.claim("/q")[0].id == "new"


def debounce(client: Client, id_: str) -> Task:
    return put(client, id_, key="k", if_key_exists="replace", delay="30s", max_delay="5m")


def test_max_delay_bounds_each_series_of_replacements(client, clock):
    runs = []
    for second in range(0, 1_000, 20):
        for task in client.claim("/q"):
            runs.append((second, task.value))
            client.modify(deletes=[task])
        debounce(client, f"at{second}")
        clock.jump(20_000)
    assert runs == [(300, "at280"), (600, "at580"), (900, "at880")]


def test_max_delay_counts_from_a_first_task_that_has_none(client, clock):
    first = put(client, "first", key="k", delay="1h")
    clock.jump(290_000)
    assert debounce(client, "second").at == first.created + 300_000


def test_max_delay_bounds_the_delay_after_a_running_task(client, clock):
    put(client, "running", key="k")
    (running,) = client.claim("/q", lease="1h")
    debounce(client, "next")
    clock.jump(400_000)
    assert client.claim("/q") == []
    client.modify(deletes=[running])
    assert [task.id for task in client.claim("/q")] == ["next"]


@pytest.mark.parametrize(
    "fields",
    [
        {"delay": 1},
        {"key": "k", "delay": 1},
        {"key": "k", "if_key_exists": "replace"},
        {"key": "k", "if_key_exists": "replace", "delay": 3},
    ],
)
def test_max_delay_is_refused_without_a_shorter_debounce(client, fields):
    with pytest.raises(InvalidRequest, match="max_delay_ms"):
        put(client, "a", max_delay=2, **fields)


def test_max_delay_is_refused_in_a_strict_queue(client):
    client.configure("/q*", order="strict")
    with pytest.raises(InvalidRequest, match="max_delay cannot be used in /q"):
        debounce(client, "a")
    assert client.tasks("/q") == []


def test_max_delay_is_accepted_in_a_strict_queue_before_format_3():
    table = TaskTable()
    table.machine.rules = 2
    table.configure("/q", order="strict")
    options = op.InsertOptions(key_rule=op.REPLACE, max_delay_ms=9)
    table.insert("/q", "a", optional=OptionalFields(key="k"), options=options)
    assert [row.id for row in table.tasks("/q")] == ["a"]
