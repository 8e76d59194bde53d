"""Which token the events and the history events name."""

import pytest

from raftq_cluster.core import dialect_operations as dialect
from raftq_cluster.core import events
from raftq_cluster.core import operations as op
from raftq_cluster.core.field_types import canceller_of, with_fields
from raftq_cluster.core.machine import ApplyResult, Machine
from raftq_cluster.core.restore import restore
from raftq_cluster.core.tables.settings import SettingsRow

CLAIM = op.Claim(None, "w", ("q",), 100, 1, True)
CANCEL = op.ChangeOptions(cancel="on request")


def run(machine: Machine, *operations: op.Operation, now_ms: int = 10) -> ApplyResult:
    return machine.apply(machine.index + 1, now_ms, 0, [operations])


def sent(token: str, *parts: op.Change | op.Delete, by: str = "") -> op.Modify:
    """Return a modification in the name of the worker."""
    changes = [part for part in parts if isinstance(part, op.Change)]
    deletes = [part for part in parts if isinstance(part, op.Delete)]
    return op.Modify(op.RequestHeader(token=token, by=by), "w", (), changes, deletes)


def machine_with(*inserts: op.Insert, rules: int = 3) -> Machine:
    machine = Machine()
    machine.set_rules(rules)
    run(machine, SettingsRow("q", history_ms=9).operation("me"), op.Modify(None, "p", inserts))
    return machine


def dependent(id_: str, after: str) -> op.Insert:
    optional = with_fields((), after_needs="success")
    return op.Insert("q", id_, optional=optional, options=op.InsertOptions(after=(after,)))


def tokens_of(applied: ApplyResult) -> list[tuple[str, str]]:
    return [(event.before.id, event.token) for event in applied.history]


def cancelled_while_running(rules: int = 3) -> Machine:
    machine = machine_with(op.Insert("q", "a"), rules=rules)
    applied = run(machine, CLAIM, sent("*ops", op.Change("a", 1, options=CANCEL), by="ann"))
    assert [event.token for event in applied.events] == ["", "ops"]
    return machine


@pytest.mark.parametrize("by", ["", "billing"])
def test_delete_names_token_even_in_the_name_of_the_holder(by: str) -> None:
    machine = machine_with(op.Insert("q", "a"))
    applied = run(machine, CLAIM, sent("*ops", op.Delete("a", 1), by=by))
    assert (applied.events[-1].token, tokens_of(applied)) == ("ops", [("a", "ops")])


@pytest.mark.parametrize("action", [dialect.ACK, dialect.NACK])
def test_settle_names_token(action: str) -> None:
    machine = machine_with(op.Insert("q", "a", serial=True))
    applied = run(machine, CLAIM, dialect.Settle(op.RequestHeader(token="go"), action, "q", 1, 0))
    assert applied.events[-1].token == "go"


@pytest.mark.parametrize("part", [op.Change("a", 2, arrival=op.DELAY), op.Delete("a", 2)])
@pytest.mark.parametrize(("rules", "canceller"), [(2, ""), (3, "ops")])
def test_worker_only_carries_out_a_cancellation(
    part: op.Change | op.Delete, rules: int, canceller: str
) -> None:
    machine = cancelled_while_running(rules)
    assert canceller_of(machine.tasks["a"].shared.optional) == canceller
    assert tokens_of(run(machine, sent("worker", part))) == [
        ("a", f"{canceller}{events.VIA}worker")
    ]


def test_canceller_survives_snapshot_and_second_cancellation_until_the_task_ends() -> None:
    machine = restore(cancelled_while_running().snapshot())
    run(machine, sent("other", op.Change("a", 2, options=CANCEL), by="bob"))
    assert tokens_of(run(machine, now_ms=500)) == [("a", ""), ("a", "ops")]  # expiry, and end
    assert canceller_of(machine.tasks["a"].shared.optional) == ""


@pytest.mark.parametrize(("rules", "expected"), [(2, ""), (3, "ops")])
def test_dependents_name_token_after_snapshot_and_within_another_claim(
    rules: int, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine = machine_with(
        op.Insert("q", "a"), dependent("b", "a"), dependent("c", "b"), rules=rules
    )
    with monkeypatch.context() as patch:
        patch.setattr(Machine, "max_ended_links", 0)
        run(machine, sent("ops", op.Delete("a", 0)))
    machine = restore(machine.snapshot())
    machine.set_rules(rules)
    applied = run(machine, CLAIM._replace(header=op.RequestHeader(token="worker")))
    assert tokens_of(applied) == [("b", expected), ("c", expected)]


def test_failure_names_token_and_expiry_names_none() -> None:
    machine = machine_with(op.Insert("q", "a"))
    run(machine, CLAIM, op.Modify(None, "p", [op.Insert("q", "b", optional=(5,))]))
    failure = op.Change("a", 1, "q/err", op.DELAY, err="no")
    assert tokens_of(run(machine, sent("go", failure), now_ms=50)) == [("b", ""), ("a", "go")]


@pytest.mark.parametrize(
    ("part", "actions"),
    [
        (op.Change("a", 2, "q", err=""), ["requeued"]),
        (op.Change("a", 2, "q", err="still failing"), ["requeued"]),
        (op.Change("a", 2, "other/err"), ["moved"]),
        (op.Change("a", 2, "other/done/gc=0", err="gone"), ["moved"]),
        (op.Change("a", 2, options=CANCEL), ["cancelled"]),
        (op.Change("a", 2, value=b"1"), []),
        (op.Delete("a", 2), ["deleted"]),
    ],
)
@pytest.mark.parametrize("rules", [2, 3])
def test_action_on_dead_letter_is_recorded_after_the_upgrade(
    part: op.Change | op.Delete, actions: list[str], rules: int
) -> None:
    machine = machine_with(op.Insert("q", "a"), rules=rules)
    run(machine, CLAIM, sent("worker", op.Change("a", 1, "q/err", op.DELAY, err="no")))
    applied = run(machine, sent("ops", part))
    found = [(event.before.queue, event.action, event.token) for event in applied.history]
    assert found == [("q", action, "ops") for action in actions if rules == 3]
    assert applied.events[0].token == "ops"


def test_action_needs_a_history() -> None:
    machine = machine_with(op.Insert("other/err", "a"))
    assert tokens_of(run(machine, sent("ops", op.Delete("a", 0)))) == []


def test_requeue_of_a_retrying_task_is_an_action() -> None:
    machine = machine_with(op.Insert("q", "a", attempt=2))
    (event,) = run(machine, sent("ops", op.Change("a", 0, attempt=0))).history
    assert (event.action, event.token) == ("requeued", "ops")


def test_worker_that_resets_its_attempts_has_requeued_nothing() -> None:
    machine = machine_with(op.Insert("q", "a", attempt=2))
    run(machine, CLAIM)
    events = run(machine, sent("worker", op.Change("a", 1, attempt=0))).history
    assert [event.action for event in events if event.action] == []
