"""Signals, timers, restarts and replacements."""

import asyncio
from datetime import date

import pytest

import raftq
from raftq.workflows import flow as flow_module


def test_signal_wakes_its_branch_while_another_sleeps(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        async def ship():
            await flow.receive("paid")
            await flow.step(log.append, "ship")

        await asyncio.gather(ship(), flow.sleep("3d"))

    handle = order.enqueue()
    jobs.advance("1m")
    assert handle.read().waits.signals == ["paid"]
    handle.send("paid")
    jobs.advance()
    assert (log, handle.status().state) == (["ship"], "suspended")


@pytest.mark.parametrize(("signal", "winner"), [("b", "b"), ("other", "short")])
def test_wait_returns_first_of_signals_and_timeouts(app, jobs, signal, winner):
    @app.workflow
    async def order(flow) -> str:
        racers = {
            "long": asyncio.create_task(flow.receive("a", timeout="14m")),
            "b": asyncio.create_task(flow.receive("b")),
            "short": flow.sleep("2m"),
        }
        done, _ = await asyncio.wait(racers.values(), return_when=asyncio.FIRST_COMPLETED)
        return next(name for name, racer in racers.items() if racer in done)

    handle = order.enqueue()
    jobs.advance("1m")
    handle.send(signal)
    jobs.advance("1m")
    assert handle.result() == winner
    assert "open" not in [step.state for step in handle.read().steps]


def test_first_returns_pending_work_that_has_ended(app, jobs):
    @app.workflow
    def order(flow) -> list[object]:
        timer, approval = flow.begin.sleep("1d"), flow.begin.receive_any("yes", "no")
        price = flow.begin.step(abs, -7)
        first = flow.first(timer, approval)
        flow.cancel(timer)
        return [*flow.wait(first), flow.wait(price)]

    handle = order.enqueue()
    jobs.advance("1h")
    handle.send("no", "too dear")
    jobs.advance()
    assert handle.result() == ["no", "too dear", 7]


@pytest.mark.parametrize(("second", "result"), [(False, "declined"), ("no", "expired")])
def test_receive_skips_signal_of_other_type_and_keeps_its_timeout(
    app, jobs, caplog, second, result
):
    @app.workflow
    def order(flow) -> str:
        try:
            return "paid" if flow.receive("approved", bool, timeout="3m") else "declined"
        except TimeoutError:
            return "expired"

    handle = order.enqueue()
    for value in ("yes", second):
        jobs.advance("1m")
        assert handle.read().waits.signals == ["approved"]
        handle.send("approved", value)
    jobs.advance("1m")
    assert handle.result() == result
    # A replay does not repeat the warning.
    assert caplog.text.count("Expected `bool`, got `str`") == (2 if second else 1)


def test_worker_logs_what_a_workflow_waits_for_but_no_chores(app, jobs, caplog):
    @app.job
    def pack() -> None: ...

    @app.workflow
    def order(flow) -> None:
        flow.receive_any("paid", "refused", timeout="3d")
        flow.child(pack)

    caplog.set_level("INFO")
    handle = order.enqueue()
    jobs.advance()
    handle.send("paid")
    jobs.advance()
    assert f"{handle.id} of /shop/order is waiting for signal paid or refused" in caplog.text
    assert "waiting for its children" not in caplog.text  # a map would repeat it for every wake-up


def test_worker_logs_restart_of_workflow(app, jobs, caplog):
    @app.workflow
    def account(flow) -> None:
        flow.receive("renew")
        flow.restart()

    caplog.set_level("INFO")
    handle = account.enqueue()
    handle.send("renew")
    jobs.advance()
    assert caplog.text.count(f"{handle.id} of /shop/account has restarted") == 1
    assert "released after" not in caplog.text


@pytest.mark.parametrize("delay", [None, "1h"])
def test_receive_reads_early_signals_in_order_and_each_id_once(app, jobs, delay):
    @app.workflow
    def chat(flow) -> list[date]:
        return [flow.receive("day", date) for _ in range(120)]

    handle = chat.options(delay=delay).enqueue()
    days = [date.fromordinal(number) for number in range(1, 121)]
    for day in [days[0], *days]:
        assert handle.send("day", day, id=str(day))
    jobs.advance()
    assert handle.status().state == ("scheduled" if delay else "finished")
    jobs.advance("1h")
    assert handle.result() == days
    assert {signal.sender for signal in handle.read().signals} == {app.client.claimant}
    assert not handle.send("day", days[0])


def test_signal_from_other_client_keeps_delay_of_workflow(app, jobs):
    @app.workflow
    def order(flow) -> int:
        return flow.receive("amount", timeout=0)

    handle = order.options(delay="1h").enqueue()
    with jobs.queue.client() as other:
        assert other.workflows.signal("amount", 7, id=handle.id).accepted
    assert handle.status().state == "scheduled"
    jobs.advance("1h")
    assert handle.result() == 7


def test_signal_to_blocked_workflow_is_kept_and_does_not_unblock_it(app, jobs):
    @app.job
    def prepare() -> None: ...

    @app.workflow
    def order(flow) -> int:
        return flow.receive("amount", timeout=0)

    handle = order.options(after=[prepare.options(delay="1h").enqueue()]).enqueue()
    handle.send("amount", 7)
    jobs.advance()
    assert handle.status().state == "blocked"
    jobs.advance("1h")
    assert handle.result() == 7


@pytest.mark.parametrize(("sent_after_s", "outcome"), [(59, "yes"), (61, "timeout")])
def test_receive_timeout_follows_cluster_clock_while_no_worker_runs(
    app, jobs, sent_after_s, outcome
):
    @app.workflow
    def order(flow) -> str:
        try:
            return flow.receive("approved", timeout="1m")
        except TimeoutError:
            return "timeout"

    handle = order.enqueue()
    jobs.advance()
    jobs.queue.clock.jump(sent_after_s * 1_000)
    handle.send("approved", "yes")
    jobs.queue.clock.jump(3_600_000)
    jobs.advance()
    assert handle.result() == outcome


def test_signal_during_last_step_before_release_is_not_lost(app, jobs):
    async def ask() -> None:
        await order.job("7").asend("approved", True)

    @app.workflow
    async def order(flow) -> bool:
        await flow.step(ask)
        return await flow.receive("approved")

    handle = order.options(key="7").enqueue()
    jobs.advance()
    assert handle.result() is True


def test_restart_keeps_id_unread_signals_and_their_ids(app, jobs, monkeypatch):
    monkeypatch.setattr(flow_module, "LONG_ENTRIES", 2)

    @app.workflow
    def count(flow, total: int) -> int:
        while amount := flow.receive("add"):
            total += flow.step(abs, amount)
            if flow.is_long():
                flow.restart(total)
        return total

    handle = count.enqueue(0)
    for amounts in ([1, 2, 4], [2, 8, 0]):
        for amount in amounts:
            handle.send("add", amount, id=str(amount))
        jobs.advance()
    assert handle.result() == 15
    assert len(handle.read().steps) <= 1
    assert len(app.client.workflows.logs(handle.id, journal=0).journal.records) <= 3


def test_replacement_starts_after_current_workflow_has_ended(app, jobs, log):
    @app.workflow
    def sync(flow, version: int) -> int:
        flow.step(log.append, f"open {version}")
        flow.sleep("1h")
        flow.step(log.append, f"close {version}")
        return version

    def replacement(version, then):
        handle = sync.options(key="7", replace=True).enqueue(version)
        jobs.advance(then) if then else None
        return handle

    replacement(0, then=None)  # replaced before it starts
    first, _, third = replacement(1, "1m"), replacement(2, "1m"), replacement(3, "3h")
    assert (first.result(), third.result(), replacement(4, "2h").result()) == (1, 3, 4)
    assert log == [f"{what} {version}" for version in (1, 3, 4) for what in ("open", "close")]


def test_send_rejects_invalid_signals(app, jobs):
    @app.workflow
    def order(flow) -> None: ...

    handle = order.enqueue()
    with pytest.raises(TypeError, match="JSON"):
        handle.send("approved", object())
    with pytest.raises(raftq.TooLarge):
        handle.send("approved", "x" * 300_000)
    with pytest.raises(ValueError, match="1 to 200"):
        handle.send("")
    assert not order.job("unknown").send("approved")
