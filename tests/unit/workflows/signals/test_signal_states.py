"""What senders and timelines are told about a signal: consumed, unread or dropped."""

import asyncio
from dataclasses import dataclass
from typing import Literal

import pydantic
import pytest
from tests.unit.workflows.signal_flood import flood

import raftq
from raftq.client import calls
from raftq.client.async_client import calls_of
from raftq.client.sync_client import bridge_of
from raftq.wire.journal import entries as wire
from raftq.workflows.signals.type_descriptions import MAX_TYPES, describe_types
from raftq_cluster.apis.workflows import signals


@dataclass
class Decision:
    approved: bool


def states(handle):
    return [(it.state, it.reason) for it in handle.read().signals]


@pytest.fixture
def order(app):
    @app.workflow
    async def order(flow) -> bool:
        decision = await flow.receive("approval", Decision, timeout="1d")
        await flow.sleep("1h")
        return decision.approved

    return order


def test_send_with_wait_returns_when_consumed_and_records_the_person(app, jobs, order):
    handle = order.enqueue()
    assert handle.send("approval", Decision(approved=True), by="ada", wait="5s")
    jobs.advance("1h")
    (signal,), (record,) = handle.read().signals, app.client.history.search(id=handle.id).records
    for shown in (signal, *record.signals):
        assert (shown.state, shown.by, shown.sender) == ("consumed", "ada", app.client.claimant)


def test_send_with_wait_raises_for_wrong_type(jobs, order):
    handle = order.enqueue()
    reason = "its value does not have the type Decision: Expected `object`, got `bool`"
    with pytest.raises(raftq.SignalDropped, match=reason):
        handle.send("approval", True, wait="5s")
    assert states(handle) == [("dropped", reason)]
    assert handle.read().waits.types["approval"].name == "Decision"


def test_second_decision_is_unread_until_the_end_drops_it(jobs, order):
    handle = order.enqueue()
    handle.send("approval", Decision(approved=True), id="1", wait="5s")
    with pytest.raises(TimeoutError, match=r"still unread.*id='2'"):
        handle.send("approval", Decision(approved=False), id="2", wait=0)
    assert states(handle) == [("consumed", ""), ("unread", "")]
    jobs.advance("1h")
    assert states(handle)[1] == ("dropped", "the workflow has ended without reading it")
    # A sender that has timed out can ask again, even after the end.
    assert handle.send("approval", Decision(approved=True), id="1", wait=0)
    with pytest.raises(raftq.SignalDropped, match="ended without reading"):
        handle.send("approval", Decision(approved=False), id="2", wait=0)
    with pytest.raises(raftq.SignalConflict, match="another value"):
        handle.send("approval", Decision(approved=False), id="1", wait=0)


def test_send_reports_no_success_for_failed_or_missing_workflow(jobs, order):
    handle = order.enqueue()
    jobs.advance("2d")
    assert handle.status().state == "failed"
    for wait in (None, "5s"):
        with pytest.raises(raftq.SignalDropped, match="has failed"):
            handle.send("approval", True, wait=wait)
    with pytest.raises(raftq.SignalDropped, match="there is no workflow"):
        order.job("unknown").send("approval", True, wait="5s")
    assert states(handle) == []


def test_signal_of_dead_letter_stays_unread_if_a_requeue_can_read_it(app, jobs, log):
    @app.workflow(attempts=1)
    def order(flow) -> int:
        flow.step(lambda: log[0])
        return flow.receive("amount")

    handle = order.enqueue()
    with pytest.raises(TimeoutError, match="only after a requeue"):
        handle.send("amount", 7, wait="5s")
    assert [it.state for it in app.client.history.search(id=handle.id).records[0].signals] == [
        "unread"
    ]
    log.append("repaired")
    handle.requeue()
    jobs.advance()
    assert (handle.result(), states(handle)) == (7, [("consumed", "")])


def test_signal_of_dead_letter_is_dropped_if_it_needs_a_fork(app, jobs, order):
    handle = order.enqueue()
    handle.send("aproval", True)
    jobs.advance("2d")
    assert states(handle) == [("dropped", "the workflow has failed without reading it")]
    assert [it.state for it in app.client.history.search(id=handle.id).records[0].signals] == [
        "dropped"
    ]


def test_read_lists_signals_that_are_still_in_the_inbox(jobs, order):
    handle = order.enqueue()
    handle.send("approval", True, by="ada")
    assert [(it.state, it.by) for it in handle.read().signals] == [("unread", "ada")]
    handle.cancel()
    jobs.advance()
    assert states(handle) == [("dropped", "the workflow has ended without reading it")]


@pytest.mark.parametrize(("is_awaited", "state"), [(True, "consumed"), (False, "dropped")])
def test_signal_to_receive_that_has_lost_a_race_counts_only_once_awaited(
    app, jobs, is_awaited, state
):
    @app.workflow
    async def order(flow) -> None:
        approval = asyncio.create_task(flow.receive("approval"))
        await asyncio.wait([approval, flow.sleep("1m")], return_when=asyncio.FIRST_COMPLETED)
        await flow.sleep("1h")
        if is_awaited:
            await approval

    handle = order.enqueue()
    jobs.advance("2m")
    with pytest.raises(TimeoutError, match="never awaited that call"):
        handle.send("approval", True, wait=0)
    jobs.advance("1h")
    assert states(handle)[0][0] == state


@pytest.fixture
def counter(app):
    @app.workflow
    def counter(flow) -> None:
        if flow.receive("add", int):
            flow.restart()

    return counter


def test_send_with_wait_knows_the_state_after_a_restart(jobs, counter):
    handle = counter.enqueue()
    handle.send("add", "text", id="wrong")
    for _ in range(2):
        assert handle.send("add", 1, wait="5s")
    with pytest.raises(raftq.SignalDropped, match="restarted"):
        handle.send("add", "text", id="wrong", wait="5s")
    assert states(handle) == []


@pytest.mark.parametrize("other", [2, True])
def test_send_with_wait_notices_another_value_after_a_restart(jobs, counter, other):
    handle = counter.enqueue()
    for _ in range(2):
        assert handle.send("add", 1, id="a", wait="5s")
    with pytest.raises(raftq.SignalConflict, match="another value"):
        handle.send("add", other, id="a", wait="5s")


def test_send_with_wait_does_not_guess_about_a_forgotten_signal(app, jobs, counter, monkeypatch):
    for module in (wire, signals):
        monkeypatch.setattr(module, "MAX_CARRIED_IDS", 1)
    handle = counter.enqueue()
    signal = {"id": handle.id, "wait": 0.001}
    monkeypatch.setattr(calls_of(bridge_of(app.client).client), "new_key", lambda: "first")
    assert app.client.workflows.signal("add", 1, **signal).state == "unread"
    with jobs.queue.client() as other:
        for amount in (1, 0):
            other.workflows.signal("add", amount, id=handle.id)
            jobs.advance()
    assert app.client.workflows.signal("add", 1, **signal).state == "unknown"


def test_signal_workflow_splits_a_long_wait_and_sends_the_signal_once(
    app, jobs, order, monkeypatch
):
    monkeypatch.setattr(calls, "MAX_REQUEST_WAIT_MS", 1)
    handle = order.enqueue()
    assert app.client.workflows.signal("approval", id=handle.id, wait=0.003).state == "unread"
    assert app.client.workflows.logs(handle.id).inbox.end == 1
    with pytest.raises(ValueError, match="at most 4 minutes"):
        app.client.workflows.signal("approval", id=handle.id, wait="5m")


class Address(pydantic.BaseModel):
    city: str


class Customer(pydantic.BaseModel):
    address: Address


def test_describe_types_gives_names_and_schemas():
    types = describe_types({"a": list[Decision] | None, "b": Customer, "c": Literal["x.y"]})
    assert [it.name for it in types.values()] == [
        "list[Decision] | None",
        "Customer",
        "Literal['x.y']",
    ]
    assert types["a"].schema["$defs"]["Decision"]["required"] == ["approved"]
    assert types["b"].schema["$defs"]["Customer"]["properties"] == {
        "address": {"$ref": "#/$defs/Address"}
    }
    assert "city" in types["b"].schema["$defs"]["Address"]["properties"]


def test_describe_types_is_bounded_and_survives_types_without_schema():
    types = {"any": object, "long": Literal["x" * 5_000], "custom": range}
    described = describe_types(types | {str(number): bool for number in range(50)})
    assert (len(described), "any" in described) == (MAX_TYPES, False)
    assert [described[name].schema for name in ("long", "custom", "0")] == [
        None,
        None,
        {"type": "boolean"},
    ]


def test_send_is_refused_while_the_inbox_is_full(jobs, order, impatient):
    handle = order.enqueue()
    assert flood(handle, "comment") == (4, "max_unread_bytes")
    jobs.advance()
    assert handle.send("approval", Decision(approved=True), wait="5s")


def test_unread_signals_refuse_their_sender_and_spare_the_workflow(app, jobs, impatient):
    @app.workflow
    async def rounds(flow, left: int) -> str:
        await flow.receive("next")
        await flow.sleep("1h")
        if left:
            flow.restart(left - 1)
        for _ in range(5):
            await flow.receive("comment")
        return await flow.receive("end", str)

    handle = rounds.enqueue(2)
    assert flood(handle, "comment", jobs.advance) == (5, "max_unread_bytes")
    for _ in range(3):
        assert flood(handle, "comment", jobs.advance) == (0, "max_unread_bytes")
        assert handle.send("next")
        jobs.advance()
        jobs.advance("1h")
    assert handle.send("other")  # the backlog is gone
    handle.send("end", "done")
    jobs.advance()
    assert handle.result() == "done"


@pytest.mark.slow
def test_dropped_signals_refuse_their_sender_before_the_journal_is_full(jobs, order, impatient):
    handle = order.enqueue()
    assert flood(handle, "approval", jobs.advance) == (33, "max_unread_bytes")
    assert handle.read().state == "suspended"


@pytest.mark.slow
def test_duplicate_signals_do_not_fill_the_journal(jobs, order, impatient):
    handle = order.enqueue()
    assert flood(handle, "comment", jobs.advance, id="1") == (70, "")
    assert handle.send("approval", Decision(approved=True), wait="5s")
