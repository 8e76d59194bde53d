"""A typed signal that the worker cannot read waits for compatible code, and holds up nothing meanwhile."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Annotated, Literal

import pytest
from pydantic import AfterValidator, BaseModel
from tests.unit.workflows.reported_problems import problems

import raftq
from raftq.workflows.signals import postponed


def signal_with(statuses, **options):
    class Event(BaseModel):
        status: statuses

    return raftq.Signal("event", Event, **options), Event


OLD, OldEvent = signal_with(Literal["paid"])
NEW, NewEvent = signal_with(Literal["paid", "refunded"])
PAID = NewEvent(status="paid")
REFUNDED = NewEvent(status="refunded")


def without_timeout(flow, signal):
    return flow.receive(signal)


def with_timeout(flow, signal):
    return flow.receive(signal, timeout="5m")


def with_wait_for(flow, signal):
    return asyncio.wait_for(flow.receive(signal), 300)


@pytest.fixture
def release():
    """The code that the worker has."""
    return SimpleNamespace(signal=OLD, receive=without_timeout)


@pytest.fixture
def order(app, log, release):
    @app.workflow(keep="7d")
    async def order(flow) -> None:
        await flow.step(log.append, "charge")
        status = "expired"
        with suppress(TimeoutError):
            status = (await release.receive(flow, release.signal)).status
        await flow.step(log.append, status)
        await flow.receive("close")

    return order


def start(jobs, order):
    """Return a workflow whose worker has seen a signal of the new release."""
    handle = order.enqueue()
    handle.send(NEW, REFUNDED, id="e1")
    jobs.advance()
    return handle


def states(handle):
    return [signal.state for signal in handle.read().signals]


def assert_replays(jobs, handle):
    handle.send("close")
    jobs.advance()
    assert handle.status().state == "finished"


@pytest.mark.parametrize(("deploy_after", "read_within"), [(0, "1m"), ("3m", "1m"), ("20h", "1h")])
def test_receive_reads_signal_after_deploy(jobs, log, release, order, deploy_after, read_within):
    handle = start(jobs, order)
    jobs.advance(deploy_after)
    release.signal = NEW
    jobs.advance(read_within)
    assert states(handle) == ["consumed"]
    assert_replays(jobs, handle)
    assert log == ["charge", "refunded"]


def test_release_of_task_makes_worker_read_signal_now(app, jobs, release, order):
    handle = start(jobs, order)
    release.signal = NEW
    app.client.modify(changes=[app.client.task(handle.id).change(delay=0, force=True)])
    jobs.advance()
    assert states(handle) == ["consumed"]


def test_receive_of_sync_workflow_reads_signal_after_deploy(app, jobs, release):
    @app.workflow
    def order(flow) -> str:
        return flow.receive(release.signal).status

    handle = start(jobs, order)
    release.signal = NEW
    jobs.advance("1m")
    assert handle.result() == "refunded"


@pytest.mark.parametrize("is_cached", [False, True])
def test_receive_drops_signal_after_a_day(request, jobs, log, order, is_cached):
    if is_cached:
        request.getfixturevalue("caching")
    handle = start(jobs, order)
    jobs.advance("1439m")
    assert states(handle) == ["unread"]
    jobs.advance("1m")
    assert states(handle) == ["dropped"]
    assert not handle.read().waits.until
    assert log == ["charge"]


def test_send_delivers_dropped_signal_only_under_new_id(jobs, log, release, order):
    handle = start(jobs, order)
    jobs.advance("1d")
    release.signal = NEW
    with pytest.raises(raftq.SignalDropped):
        handle.send(NEW, REFUNDED, id="e1", wait=1)
    assert handle.send(NEW, REFUNDED, id="e2", wait=1)
    assert log == ["charge", "refunded"]


def test_send_with_same_id_keeps_signal_waiting_until_deploy(jobs, release, order):
    handle = start(jobs, order)
    with pytest.raises(raftq.SignalTimeout):
        handle.send(NEW, REFUNDED, id="e1", wait=1)
    release.signal = NEW
    jobs.advance("1m")
    assert handle.send(NEW, REFUNDED, id="e1", wait=1)


def test_receive_gives_later_signal_its_own_day(jobs, order):
    handle = start(jobs, order)
    jobs.advance("23h")
    handle.send(NEW, REFUNDED)
    jobs.advance("2h")
    assert states(handle) == ["dropped", "unread"]


@pytest.mark.parametrize("receive", [with_timeout, with_wait_for])
def test_receive_times_out_on_time_and_drops_signal(jobs, log, release, order, receive):
    release.receive = receive
    handle = start(jobs, order)
    jobs.advance("5m")
    assert log == ["charge", "expired"]
    release.signal = NEW
    handle.send(NEW, PAID)
    jobs.advance("35m")
    assert states(handle) == ["dropped", "unread"]
    assert_replays(jobs, handle)


@pytest.mark.parametrize("receive", [with_timeout, with_wait_for])
def test_receive_reads_signal_if_deploy_just_precedes_timeout(jobs, log, release, order, receive):
    release.receive = receive
    handle = start(jobs, order)
    jobs.advance("299s")
    release.signal = NEW
    jobs.advance("1s")
    assert log == ["charge", "refunded"]
    assert_replays(jobs, handle)


@pytest.mark.parametrize("receive", [without_timeout, with_timeout, with_wait_for])
def test_receive_drops_signal_for_later_one_at_once(jobs, log, release, order, receive):
    release.receive = receive
    handle = start(jobs, order)
    handle.send(NEW, PAID, wait=1)
    assert states(handle) == ["dropped", "consumed"]
    release.signal = NEW
    assert_replays(jobs, handle)
    assert log == ["charge", "paid"]


def test_receive_keeps_order_if_later_signal_follows_deploy(jobs, release, order):
    handle = start(jobs, order)
    release.signal = NEW
    handle.send(NEW, PAID)
    jobs.advance()
    assert states(handle) == ["consumed", "unread"]


def test_receive_keeps_signal_if_one_for_another_receive_arrives(jobs, order):
    handle = start(jobs, order)
    handle.send("close")
    jobs.advance()
    assert states(handle) == ["unread", "unread"]


def test_receive_any_reads_other_signal_at_once(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        await flow.receive_any(OLD, "cancel")

    handle = start(jobs, order)
    handle.send("cancel", wait=1)
    assert states(handle) == ["dropped", "consumed"]


@pytest.mark.parametrize(
    ("sent", "received"), [({"reply": int}, {}), ({}, {"reply": int}), ({"reply": int},) * 2]
)
def test_receive_drops_update_at_once(jobs, release, order, sent, received):
    release.signal = raftq.Signal("event", OldEvent, **received)
    with pytest.raises(raftq.SignalDropped):
        order.enqueue().send(raftq.Signal("event", NewEvent, **sent), REFUNDED, wait=1)


def test_receive_drops_signal_without_type_at_once(app, jobs, order):
    handle = order.enqueue()
    with pytest.raises(raftq.SignalDropped):
        handle.send("event", REFUNDED, wait=1)
    app.client.workflows.signal("event", {"status": "refunded"}, id=handle.id)
    jobs.advance()
    assert states(handle) == ["dropped", "dropped"]


def test_receive_drops_signal_that_a_validator_refuses_at_once(jobs, release, order):
    def refuse(_status):
        raise ValueError("too late")

    release.signal, _ = signal_with(Annotated[str, AfterValidator(refuse)])
    assert states(start(jobs, order)) == ["dropped"]


def test_receive_drops_signals_beyond_limit(app, jobs, monkeypatch):
    @app.workflow
    async def order(flow) -> None:
        await asyncio.gather(flow.receive(OLD), flow.receive("count", int))

    monkeypatch.setattr(postponed, "MAX_POSTPONED", 1)
    handle = start(jobs, order)
    handle.send(raftq.Signal("count", str), "five")
    jobs.advance("5m")
    assert states(handle) == ["unread", "dropped"]


def test_cancel_does_not_wait_for_signal(jobs, order):
    handle = start(jobs, order)
    handle.cancel()
    jobs.advance()
    assert handle.status().state == "cancelled"


def test_problems_report_signal_while_it_waits(app, jobs, release, order, caplog):
    handle = start(jobs, order)
    jobs.advance("4m")
    (problem,) = problems(app)
    assert "event" in problem.why
    assert problem.do.startswith("deploy")
    report = handle.read()
    assert "signal event needs compatible code" in report.status
    assert "does not have the type Event" in report.signals[0].reason
    assert caplog.text.count("cannot read the signal event") == 1
    release.signal = NEW
    jobs.advance("5m")
    assert problems(app) == []


@pytest.mark.parametrize(("signal", "status"), [(OLD, "paid"), (NEW, "refunded")])
@pytest.mark.parametrize("step", [2, 3, 4])
def test_fork_keeps_what_became_of_signal(app, jobs, log, release, signal, status, step):
    @app.workflow
    async def order(flow) -> None:
        event = asyncio.create_task(flow.receive(release.signal))
        await flow.sleep("90s")
        await flow.step(str)
        received = await event
        await flow.step(str, received.status)
        await flow.step(log.append, received.status)

    handle = start(jobs, order)
    jobs.advance("3m")
    release.signal = signal
    handle.send(NEW, PAID)
    jobs.advance()
    release.signal = NEW
    fork = handle.fork(step)
    fork.send(NEW, PAID)
    jobs.advance()
    assert log == [status, status]


def test_requeue_keeps_signal_waiting_until_deploy(app, jobs, log, release):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(str)
        signal = release.signal
        await flow.step(log.append, (await flow.receive(signal)).status)
        await flow.receive("close")

    del release.signal  # a bug in the body
    handle = start(jobs, order)
    release.signal = OLD
    handle.requeue()
    jobs.advance("3m")
    release.signal = NEW
    jobs.advance("1m")
    assert log == ["refunded"]
    assert_replays(jobs, handle)


@pytest.mark.parametrize("is_resent_early", [False, True])
def test_postponed_signal_does_not_hide_that_an_earlier_one_was_dropped(
    app, jobs, log, release, is_resent_early
):
    @app.workflow
    async def account(flow) -> None:
        while True:
            await flow.step(log.append, (await flow.receive(release.signal)).status)

    handle = account.enqueue()
    for _ in range(2 + is_resent_early):
        handle.send(NEW, REFUNDED)
        jobs.advance("1m")
    assert "earlier ones may have been dropped" in problems(app)[0].do
    release.signal = NEW
    jobs.advance("10m")
    assert log == ["refunded"]
    assert "have dropped" in problems(app)[0].what
    handle.send(NEW, REFUNDED)
    jobs.advance()
    assert problems(app) == []
