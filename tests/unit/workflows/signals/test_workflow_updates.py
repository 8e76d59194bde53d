"""Updates: signals with a reply. Most cases are ones in which Temporal, DBOS or Restate surprise their users."""

import asyncio
import pickle
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.wire.journal import entries as wire
from raftq.workflows.journal import Journal

add = raftq.Signal("add", int, reply=int)
fill = raftq.Signal("fill", int, reply=str)
command = raftq.Signal("command", str)


@pytest.fixture
def counter(app):
    @app.workflow
    def counter(flow, total: int = 0) -> int:
        while True:
            _, request = flow.receive_any(add, fill, command, "end")
            if request == "restart":
                flow.restart(total)
            elif fill.matches(request):
                request.reply("x" * request.value)
            elif not add.matches(request):
                return total
            elif total + request.value < 0:
                request.reject("too few")
            else:
                total = flow.step(sum, [total, request.value])
                request.reply(total)

    return counter


def answers(handle):
    return [(it.state, it.reply or it.reason) for it in handle.read().signals]


@pytest.mark.parametrize("between", [[], ["restart", "restart"], ["end"], ["restart", "end"]])
def test_update_with_same_id_gets_same_answer(jobs, counter, between):
    handle = counter.enqueue()
    for commands in (between, []):
        with pytest.raises(raftq.UpdateRejected, match=r"^too few$"):
            handle.update(add, -1, id="a")
        assert handle.update(add, 5, id="b") == 5
        with pytest.raises(raftq.SignalConflict, match="another value"):
            handle.update(add, 6, id="b")
        for each in commands:
            handle.send(command, each, wait="5s")
    handle.send("end")
    jobs.advance()
    assert handle.result() == 5
    with pytest.raises(raftq.SignalDropped, match="has ended"):
        handle.update(add, 1)


def test_update_never_gets_the_reply_of_another_name(jobs, counter):
    handle = counter.enqueue()
    assert (handle.update(add, 2, id="a"), handle.update(fill, 2, id="a")) == (2, "xx")


def test_updates_and_signals_keep_one_order_and_appear_in_timeline_and_history(app, jobs, counter):
    handle = counter.enqueue(3)
    for signal, value in [(command, "restart"), (add, -2), (add, -2), (command, "end"), (add, 1)]:
        handle.send(signal, value)
    jobs.advance()
    assert answers(handle)[:2] == [("replied", 1), ("rejected", "too few")]
    (record,) = app.client.history.search(id=handle.id).records
    assert [it.state for it in record.signals] == ["replied", "rejected", "consumed", "dropped"]
    assert record.signals[0].reply == "1"


def test_update_whose_reply_is_no_longer_kept_raises_and_is_not_applied(jobs, counter):
    handle = counter.enqueue()
    handle.send(add, 5, id="old")
    for number in range(20):  # more than fit into one entry
        handle.send(fill, 60_000, id=str(number))
    handle.send(command, "restart", wait="5s")
    assert len(handle.update(fill, 60_000, id="16")) == 60_000
    with pytest.raises(raftq.UpdateUnanswered, match="no longer has the reply"):
        handle.update(add, 5, id="old")
    assert handle.update(add, 0) == 5


def test_replies_beyond_one_entry_are_stored_before_the_end(jobs, counter):
    handle = counter.enqueue()
    for _ in range(20):
        handle.send(fill, 60_000)
    handle.send("end", wait="5s")
    assert [state for state, _ in answers(handle)] == ["replied"] * 20 + ["consumed"]


def test_restart_does_not_let_unread_signals_displace_a_reply(jobs, counter, monkeypatch):
    monkeypatch.setattr(wire, "MAX_CARRIED_IDS", 2)
    handle = counter.enqueue()
    handle.send(add, 5, id="a")
    for name in ("other", "other", "command"):
        handle.send(name, "restart")
    jobs.advance()
    assert handle.update(add, 5, id="a") == 5


def test_update_timeout_has_the_id_and_says_whether_it_was_consumed(app, jobs):
    @app.workflow
    async def slow(flow) -> None:
        request = await flow.receive(add)
        await flow.sleep("1h")
        request.reply(7)

    handle, id_ = slow.options(delay="1h").enqueue(), ""
    for is_consumed in (False, True):
        with pytest.raises(TimeoutError, match="To wait longer") as caught:
            handle.update(add, 1, id=id_)
        assert caught.value.is_consumed == is_consumed
        id_ = pickle.loads(pickle.dumps(caught.value)).id
        jobs.advance("1h")
    assert (handle.update(add, 1, id=id_), len(answers(handle))) == (7, 1)


@pytest.mark.parametrize("how", ["finished", "restarted", "cancelled", "failed", "compensates"])
def test_update_is_unanswered_when_the_body_ends_and_its_task_cleans_up(app, jobs, log, how):
    def refund(_) -> None:
        raise raftq.Snooze("1d")

    @app.workflow
    async def order(flow) -> None:
        async def answer(request) -> None:
            try:
                await flow.sleep("1d")
                request.reply(1)
            finally:
                await flow.step(lambda: log.append("cleanup"))

        await flow.options(undo=refund if how == "compensates" else None).step(str, 1)
        await asyncio.wait([asyncio.create_task(answer(await flow.receive(add)))], timeout=3_600)
        if how == "restarted":
            flow.restart()
        assert how == "finished"

    handle = order.enqueue()
    handle.send(add, 1, id="a")
    jobs.advance()
    if how == "cancelled":
        handle.cancel()
    jobs.advance("1h")
    with pytest.raises(raftq.UpdateUnanswered, match=how):
        handle.update(add, 1, id="a")
    assert log == ["cleanup"]


def test_update_does_not_wait_for_a_body_that_cannot_reply(app, jobs):
    @app.workflow
    async def careless(flow) -> None:
        await flow.receive(add)
        await flow.receive("add")
        await flow.sleep("1d")

    handle = careless.enqueue()
    for reason in ("discarded the request", "without reply="):
        with pytest.raises(raftq.UpdateUnanswered, match=reason):
            handle.update(add, 1)


def test_failure_tells_each_sender_at_once_and_a_requeue_answers(app, jobs, log):
    @app.workflow(attempts=1)
    async def order(flow) -> None:
        (await flow.receive(add)).reply(len(log))
        while request := await flow.receive(add):
            request.reply(await flow.step(lambda: log[0]))

    handle = order.enqueue()
    for id_ in "abc":
        handle.send(add, 1, id=id_)
    jobs.advance()
    replies = [
        app.client.workflows.signal("add", 1, id=handle.id, signal_id=it, wait="4m")
        for it in "abcd"
    ]
    assert [it.state for it in replies] == ["replied", "unanswered", "stalled", "stalled"]
    log.append(7)
    handle.requeue()
    assert [handle.update(add, 1, id=id_) for id_ in "abcd"] == [0, 7, 7, 7]


def test_retry_is_not_called_dropped_while_a_dead_letter_has_it_in_its_inbox(app, jobs, counter):
    handle = counter.enqueue()
    handle.send(add, 1, id="a")
    app.client.modify(changes=[app.client.task(handle.id).change(queue=counter.dead_letter_queue)])
    with pytest.raises(raftq.SignalTimeout, match="requeue"):
        handle.update(add, 1, id="a")


def test_requeue_does_not_take_back_a_failure_that_a_sender_was_told(app, jobs):
    @app.workflow(attempts=1)
    async def order(flow) -> None:
        request = await flow.receive(add)
        try:
            await flow.step(lambda: 1 / 0)
        finally:
            request.reject("declined")

    handle = order.enqueue()
    with pytest.raises(raftq.UpdateRejected):
        handle.update(add, 1)
    with pytest.raises(ValueError, match="raftq fork"):
        handle.requeue()


def test_check_refuses_code_that_rejects_an_accepted_update(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        while request := await flow.receive(add):
            request.reject("no") if log else request.reply(1)

    handle = order.enqueue()
    handle.update(add, 1)
    log.append("a stricter release")
    with pytest.raises(raftq.CodeChanged, match="was accepted, but now the code rejects"):
        handle.check()


def test_fork_keeps_the_replies_before_its_step_and_needs_later_updates_again(jobs, counter):
    handle = counter.enqueue()
    assert [handle.update(add, 1, id=id_) for id_ in "abc"] == [1, 2, 3]
    handle.send("end", wait="5s")
    fork = handle.fork(step=2)
    assert [fork.update(add, 1, id=id_) for id_ in "abdc"] == [1, 2, 3, 4]


@pytest.mark.parametrize("then", ["step", "restart", "full store"])
def test_reply_is_stored_with_its_progress(app, jobs, log, monkeypatch, then):
    commit = Journal._commit

    async def refuse_progress(self, parts, wait_s):
        return raftq.Overloaded() if parts.changes else await commit(self, parts, wait_s)

    @app.workflow
    async def order(flow, has_restarted: bool = False) -> None:
        if not has_restarted:
            request = await flow.receive(add)
            flow.progress = await flow.step(abs, request.value)
            request.reply(0)
            if then == "restart":
                flow.restart(True)
        await flow.step(lambda: log.append(handle.status().progress))

    handle = order.enqueue()
    if then == "full store":
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "_commit", refuse_progress)
            with pytest.raises(raftq.SignalTimeout):
                handle.update(add, 5, id="a")
        jobs.advance("1m")
    handle.update(add, 5, id="a")
    assert log == [5]


def test_reply_copies_its_value_and_refuses_misuse(app, jobs):
    names = raftq.Signal("names", None, reply=list[str])

    @app.workflow(attempts=1)
    def order(flow) -> None:
        request, value = flow.receive(names), ["a"]
        with pytest.raises(TypeError, match="the reply"):
            request.reply(1)
        with pytest.raises(ValueError, match="limit is 65536"):
            request.reply(["x" * 70_000])
        with pytest.raises(raftq.MisuseError, match="only the body"):
            flow.step(lambda: request.reply([]))
        request.reply(value)
        value.append("b")
        with pytest.raises(raftq.MisuseError, match="already answered"):
            request.reject("no")

    handle = order.enqueue()
    assert (asyncio.run(handle.aupdate(names)), handle.result()) == (["a"], None)


def test_update_sends_nothing_that_is_wrong_or_has_no_recipient(jobs, counter):
    with pytest.raises(raftq.SignalDropped, match="there is no workflow"):
        counter.job("acme").update(add, 1)
    handle = counter.options(key="acme").enqueue()
    for signal, value in ((add, "1"), (command, "end"), ("add", 1)):
        with pytest.raises(TypeError):
            handle.update(signal, value)
    with pytest.raises(AttributeError, match=r"status\(\).progress, or update"):
        handle.query("total")
    assert answers(handle) == []


def test_with_start_starts_once_and_says_so_after_a_rejection(jobs, counter):
    handle = counter.options(key="acme").with_start(10)
    with pytest.raises(raftq.UpdateRejected, match="started nevertheless"):
        handle.update(add, -11)
    assert (handle.is_new, handle.update(add, 1), handle.is_new) == (True, 11, False)
    assert len(counter.list()) == 1


def test_with_start_passes_time_zones_and_options_or_refuses_them(app, jobs):
    @app.workflow
    async def zone(flow, at: datetime) -> None:
        (await flow.receive(fill)).reply(str(at.tzinfo))

    at = datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Rome"))
    handle = zone.options(key="k", group="g", keep="1h").with_start(at)
    assert handle.update(fill, 0) == "Europe/Rome"
    task = app.client.task(handle.id)
    assert (task.group, task.keep_ms) == ("g", 3_600_000)
    for options in ({"key": None}, {"at": at}, {"history": False}):
        with pytest.raises(TypeError, match="with_start"):
            zone.options(**{"key": "k"} | options).with_start(at)


def test_retry_and_old_handle_do_not_reach_the_next_use_of_the_key(jobs, counter):
    handle = counter.options(key="acme").with_start()
    assert handle.update(add, 5, id="a") == 5
    first = counter.job(id=handle.id)
    handle.send("end", wait="5s")
    second = counter.options(key="acme", replace=True).enqueue(100)
    assert handle.update(add, 5, id="a") == 5
    with pytest.raises(raftq.SignalDropped, match="has ended"):
        first.update(add, 1)
    assert second.update(add, 0) == 100


def test_with_start_starts_no_second_workflow_after_a_failure(jobs, counter):
    handle = counter.options(key="acme").with_start()
    for _ in range(2):
        with pytest.raises(raftq.UpdateUnanswered, match="has failed"):
            handle.update(fill, 70_000, id="a")
    assert len(counter.list()) == 1


def test_replies_leave_the_reserve_of_a_full_journal_to_the_undos(app, jobs, log, monkeypatch):
    monkeypatch.setattr("raftq.workflows.execution.runner.MAX_JOURNAL_BYTES", 500_000)

    def refund(_) -> None:
        log.append("refund")
        if len(log) == 1:
            raise raftq.Snooze("1h")

    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=refund).step(str, 1)
        while request := await flow.receive(fill):
            request.reply("x" * request.value)

    handle = order.enqueue()
    for number in range(30):
        handle.send(fill, 60_000, id=str(number))
    jobs.advance("2h")
    assert log == ["refund", "refund"]
    assert len(handle.update(fill, 60_000, id="0")) == 60_000
    with pytest.raises(raftq.UpdateUnanswered, match="journal is full"):
        handle.update(fill, 60_000, id="29")


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_aupdate_runs_steps_in_loop_of_async_test(app):
    add, loop = raftq.Signal("add", int, reply=bool), asyncio.get_running_loop()

    async def is_in_loop() -> bool:
        return asyncio.get_running_loop() is loop

    @app.workflow
    async def account(flow) -> None:
        while request := await flow.receive(add):
            request.reply(await flow.step(is_in_loop))

    with InMemoryApp(app):
        handle = account.options(key="k").with_start()
        assert await asyncio.gather(*[handle.aupdate(add, n) for n in range(3)]) == [True] * 3
        assert handle.update(add, 1) is False  # it blocks this loop


def test_batch_refuses_requests_about_its_own_jobs(app, jobs):
    @app.workflow
    async def wait(flow) -> None:
        await flow.receive("go")

    @app.job(external=True, keep="1h")
    def approve() -> None: ...

    earlier = wait.enqueue()
    with app.batch():
        workflow, job = wait.options(key="k").enqueue(), approve.enqueue()
        for request in (
            lambda: workflow.send("go"),
            lambda: wait.job("k").send("go"),
            lambda: wait.options(key="other").with_start().send("go"),
            wait.job("k").cancel,
            job.cancel,
            job.requeue,
            job.finish,
        ):
            with pytest.raises(raftq.MisuseError, match="after the block"):
                request()
        assert earlier.send("go")
    assert workflow.send("go")
    assert len(wait.list()) == 2
