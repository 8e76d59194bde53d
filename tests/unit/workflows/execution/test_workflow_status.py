"""What a workflow in progress shows: its state and status, failing steps, progress, log lines and timeline."""

import asyncio
import logging

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
import raftq.types
from raftq.testing.clock import settle
from raftq.wire.jobs import JobCounts


def shown(handle):
    """Return the state and the status, on which Python, the workflow's document and the CLI must agree."""
    status, report = handle.status(), handle.read()
    assert (status.state, status.reason) == (report.state, report.status)
    return status.state, status.reason


def cli(jobs, *words):
    ran = invoke(Opened(jobs.queue), *words, *["-o", "table"] * (words[0] == "get"))
    return ran.out + ran.err


@pytest.fixture
def charging(app, log):
    """A workflow whose step fails until ``log`` has "fixed"."""

    def charge() -> int:
        if "fixed" not in log:
            raise raftq.RetryError("the bank is down", delay="1h")
        return raftq.current_step().attempt

    @app.workflow(attempts=0)
    async def order(flow) -> int:
        attempt = await flow.step(charge)
        await flow.receive("shipped")
        return attempt

    return order


def test_status_names_what_a_suspended_workflow_waits_for(app, jobs):
    @app.job(external=True)
    def pack() -> None: ...

    @app.workflow
    async def order(flow) -> None:
        await flow.receive_any("approval", "refusal", timeout="2d")
        await flow.sleep("1h")
        await flow.child(pack)

    handle = order.options(delay="1m").enqueue()
    assert (handle.status().state, handle.read().status) == ("scheduled", "starts in 1m00s")
    jobs.advance("1m")
    assert shown(handle) == ("suspended", "waiting for signal approval or refusal")
    assert "state     suspended: waiting for signal approval or refusal" in cli(
        jobs, "get", handle.id
    )
    (counts,) = app.client.jobs.counts(exact=["/shop/order"])
    assert counts == JobCounts(name="/shop/order", suspended=1, queue=counts.queue)
    assert handle.id in cli(jobs, "jobs", "/shop", "--state", "suspended")
    assert handle.id not in cli(jobs, "jobs", "/shop", "--state", "scheduled")
    handle.send("approval")
    assert (handle.read().state, handle.read().status) == ("waiting", "ready to continue")
    assert app.client.jobs.counts(exact=["/shop/order"])[0].suspended == 0
    jobs.advance()
    assert shown(handle) == ("suspended", "sleeping for another 1h00m")
    jobs.advance("1h")
    assert shown(handle) == ("suspended", "waiting for pack: no worker is polling /shop/pack")


def test_workflow_that_awaits_a_signal_beside_a_running_step_is_listed(app, jobs, log, monkeypatch):
    monkeypatch.setattr("raftq.workflows.execution.runner.POLL_S", 0.002)

    async def talk() -> None:
        while "signal" not in (await handle.aread()).status:
            await settle()
        log.extend(await asyncio.to_thread(app.client.workflows.list, signal="go"))

    @app.workflow
    async def chat(flow) -> None:
        await asyncio.gather(flow.receive("go"), flow.step(talk))

    handle = chat.enqueue()
    jobs.advance()
    assert [(it.state, it.waits.signals) for it in log] == [("running", ["go"])]


def test_status_counts_the_children_of_each_map(app, jobs):
    @app.job(attempts=1)
    def ocr(page: int) -> None:
        if page == 1:
            raise ValueError(page)
        if page == 4:
            raise raftq.Snooze("1h")

    @app.workflow
    async def scan(flow) -> None:
        await flow.map(ocr, [0, 2])
        await flow.map(ocr, range(7), concurrency=1, return_exceptions=True)

    handle = scan.enqueue()
    jobs.advance()
    assert shown(handle) == (
        "suspended",
        "3 of 7 children done, 1 failed; waiting for ocr: it is snoozed for another 1h00m",
    )
    first, second = handle.read().maps
    assert (first.name, first.items, first.done, bool(first.ended)) == ("/shop/ocr", 2, 2, True)
    assert (second.items, second.done, second.failed, second.open, second.ended) == (7, 3, 1, 1, 0)
    assert handle.read().steps[-1].child_state == "scheduled"
    text = cli(jobs, "get", handle.id)
    assert "3  map /shop/ocr  3 of 7 done, 1 open, 1 failed" in text
    assert text.count("/shop/ocr") == 3  # two maps, and the failed child


@pytest.mark.parametrize("phase", ["compensating", "cancelling"])
def test_status_says_that_a_workflow_compensates(app, jobs, phase):
    def refund(_: str) -> None:
        raise raftq.Snooze("1h")

    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=refund).step(str)
        await flow.receive("never", timeout="1m")

    handle = order.enqueue()
    jobs.advance()
    if phase == "cancelling":
        handle.cancel()
    jobs.advance("2m")
    assert shown(handle) == ("suspended", f"{phase}: waiting to repeat step refund")


def test_failing_step_is_reported_like_a_failing_job(app, jobs, charging, caplog):
    handle = charging.enqueue()
    with caplog.at_level(logging.WARNING, "raftq.worker"):
        jobs.advance("6h")
    assert shown(handle) == ("retrying", "step charge has failed 7 times: the bank is down")
    assert (handle.status().attempt, handle.status().error) == (7, "charge: the bank is down")
    assert len(caplog.messages) == 7
    assert caplog.messages[-1].endswith(
        f"charge of task {handle.id} of /shop/order failed, attempt 7; retrying in 1h00m: the bank is down"
    )
    (failure,) = app.client.diagnostics.failures(retried=True)
    assert (failure.error, failure.examples) == ("charge: the bank is down", [handle.id])
    assert "Steps of workflows in /shop/order are failing" in cli(jobs, "check")


@pytest.mark.parametrize("is_by_path", [False, True])
def test_requeue_retries_failing_step_at_once(app, jobs, charging, log, is_by_path):
    handle = charging.enqueue()
    jobs.advance("2h")
    log.append("fixed")
    cli(jobs, "requeue", *(["/shop", "--all"] if is_by_path else [handle.id]))
    jobs.advance()
    assert shown(handle) == ("suspended", "waiting for signal shipped")
    assert (handle.status().attempt, app.client.diagnostics.failures(retried=True)) == (0, [])
    handle.send("shipped")  # which replays the requeue
    jobs.advance()
    assert handle.result() == 0


def test_requeue_retries_failing_step_of_workflow_that_inbox_message_has_woken(jobs, charging, log):
    handle = charging.enqueue()
    jobs.advance()
    log.append("fixed")
    handle.send("other")
    handle.requeue()
    jobs.advance()
    assert shown(handle) == ("suspended", "waiting for signal shipped")


def test_failing_step_ends_although_its_log_record_raises(jobs, charging, monkeypatch):
    monkeypatch.setattr("raftq.workflows.attempts.log_failed_step", lambda *_: 1 / 0)
    handle = charging.enqueue()
    jobs.advance()
    assert handle.status().state == "retrying"


def test_check_groups_the_errors_of_one_failing_step_by_their_type(app, jobs, log):
    def charge(name: str) -> None:
        if not log:
            raise (KeyError if name == "dan" else OSError)(f"no account {name}")

    @app.workflow(attempts=0, backoff="1h")
    async def order(flow, name: str) -> None:
        await flow.step(charge, name)

    handles = [order.enqueue(name) for name in ("ada", "bob", "cy", "dan")]
    jobs.advance("6h")
    text = cli(jobs, "check")
    assert "(one of 3 errors of this step and type)" in text
    assert "raftq requeue /shop/order --err 'charge: OSError:'" in text
    log.append("fixed")
    cli(jobs, "requeue", "/shop/order", "--err", "charge: OSError:")
    jobs.advance()
    assert [it.status().state for it in handles] == ["finished"] * 3 + ["retrying"]


def test_check_reports_failing_steps_beside_dead_letters_with_their_error(app, jobs):
    def charge() -> None:
        raise OSError("the bank is down")

    @app.workflow(backoff="1m")
    async def order(flow, attempts: int) -> None:
        await flow.options(attempts=attempts).step(charge)

    for attempts in (5, 0, 0):
        order.enqueue(attempts)
    jobs.advance("30m")
    text = cli(jobs, "check")
    assert "were dead-lettered" in text
    assert "Steps of workflows in /shop/order are failing" in text


def test_cli_summarizes_a_failed_saga(app, jobs):
    @app.job
    def ocr(page: int) -> None: ...

    @app.workflow
    async def scan(flow) -> None:
        await flow.options(undo=len).step(str)
        await flow.map(ocr, range(20))
        raise OSError

    handle = scan.enqueue()
    with pytest.raises(TimeoutError, match="advance"):
        handle.result(timeout=0.01)
    jobs.advance()
    text = cli(jobs, "get", handle.id)
    assert ("state     failed\n" in text, "compensates 1" in text) == (True, True)
    assert "claimed" not in text
    assert "2 /shop/ocr (20 times)" in cli(jobs, "fork", handle.id, "--step", "1", "--dry-run")


def test_signal_does_not_retry_failing_step_early(jobs, charging):
    handle = charging.enqueue()
    jobs.advance()
    handle.send("other")
    jobs.advance()
    assert shown(handle) == ("retrying", "step charge has failed once: the bank is down")


def test_failures_of_steps_do_not_use_up_the_attempts_of_the_runner(jobs, charging, monkeypatch):
    handle = charging.enqueue()
    jobs.advance("30h")

    async def refuse(*_args, **_kwargs):
        raise raftq.RetryError("no node has responded", delay="1d")

    monkeypatch.setattr(raftq.types.AsyncWorkflowsApi, "logs", refuse)
    jobs.advance("1h")
    assert (handle.status().state, handle.status().attempt) == ("retrying", 1)


def test_long_claim_reports_status_and_progress(app, jobs, log, monkeypatch):
    monkeypatch.setattr("raftq.workflows.execution.runner.POLL_S", 0.002)

    def charge() -> None:
        raise raftq.RetryError("declined", delay="1h")

    async def watch() -> None:
        while (status := await handle.astatus()).progress is None or not status.error:
            await asyncio.sleep(0)
        log.append(status)

    @app.workflow
    async def order(flow) -> None:
        flow.progress = {"phase": "paying"}
        await asyncio.gather(flow.step(charge), flow.step(watch))

    handle = order.enqueue()
    jobs.advance()
    assert (log[0].state, log[0].progress) == ("running", {"phase": "paying"})
    assert log[0].reason.endswith("running step watch")


@pytest.mark.parametrize("is_async", [False, True])
def test_progress_is_stored_until_a_restart_and_after_the_end(app, jobs, is_async):
    def body(flow, is_first: bool) -> object:
        seen = flow.progress
        if is_first:
            flow.progress = {"draft": "x" * 1_000}
        yield flow.receive("next")
        if is_first:
            flow.restart(False)
        flow.progress = ["last", seen]

    async def async_body(flow, is_first: bool) -> None:
        for wait in body(flow, is_first):
            await wait

    def sync_body(flow, is_first: bool) -> None:
        list(body(flow, is_first))

    handle = app.workflow(async_body if is_async else sync_body).enqueue(True)
    for expected in ({"draft": "x" * 1_000}, None, ["last", None]):
        jobs.advance()
        assert (handle.status().progress, handle.read().progress) == (expected, expected)
        if handle.status().state != "finished":
            handle.send("next")


def test_progress_refuses_steps_and_large_values(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        with pytest.raises(ValueError, match="the limit is 32768"):
            flow.progress = "x" * 300_000
        with pytest.raises(TypeError, match="progress"):
            flow.progress = object()
        with pytest.raises(raftq.MisuseError, match="a step cannot"):
            await flow.step(lambda: setattr(flow, "progress", 1))

    handle = order.enqueue()
    jobs.advance()
    assert (handle.result(), handle.status().progress) == (None, None)


def test_flow_log_is_silent_during_replay(app, jobs, caplog):
    @app.workflow
    async def order(flow) -> None:
        try:
            for number in range(3):
                flow.log.warning("waiting %d", number, extra={"order": 7})
                await flow.sleep("1h")
        finally:
            flow.log.warning("over")

    handle = order.enqueue()
    jobs.advance("3h")
    handle.check()
    assert caplog.messages == ["waiting 0", "waiting 1", "waiting 2", "over"]
    first = caplog.records[0]
    assert (first.name, first.funcName, first.order) == (__name__, "order", 7)


@pytest.mark.parametrize("step", [1, 2, 3])
def test_flow_id_changes_at_the_step_of_a_fork(app, jobs, step):
    @app.workflow
    async def order(flow) -> list[str]:
        seen = [await flow.step(str, flow.id) for _ in range(3)]
        await flow.sleep("1h")  # which replays them
        return [*seen, flow.key]

    first = order.options(key="7").enqueue()
    jobs.advance("1h")
    assert first.result() == [first.id] * 3 + ["7"]
    second = first.fork(step)
    jobs.advance("1h")
    ids = [first.id] * (step - 1) + [second.id] * (4 - step)
    assert second.result() == [*ids, "7"]
    third = second.fork(3)
    jobs.advance("1h")
    assert third.result() == [*ids[:2], third.id, "7"]


def test_flow_id_of_resumed_child_is_that_of_its_new_task(app, jobs, log):
    def link(_id: str) -> None:
        log.append(raftq.current_step().workflow_id)
        if len(log) == 1:
            raise raftq.Reject("down")

    @app.workflow
    async def child(flow) -> str:
        await flow.step(link, flow.id)
        await flow.sleep("1h")
        return flow.id

    @app.workflow
    async def parent(flow) -> str:
        return await flow.child(child)

    handle = parent.enqueue()
    jobs.advance()
    handle.requeue()
    jobs.advance("1h")
    assert handle.result() == log[1] != log[0]


def test_timeline_has_a_row_for_each_wait_for_a_signal(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        await flow.receive("approval", bool, timeout="2d")
        await flow.receive("approval")
        with pytest.raises(TimeoutError):
            await flow.receive_any("paid", "lost", timeout="1h")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(flow.receive("late"), 60)
        await flow.receive("last", timeout="1d")

    handle = order.enqueue()
    for value in ("dropped", True, None):
        jobs.advance("1m")
        handle.send("approval", value)
    jobs.advance("2h")
    waits = handle.read().signal_waits
    assert [
        (it.names, it.state, max(0, it.ended - it.started) // 60_000, it.timer) for it in waits
    ] == [
        (["approval"], "received", 2, 1),
        (["approval"], "received", 1, 0),
        (["lost", "paid"], "timed_out", 60, 2),
        (["late"], "cancelled", 1, 0),
        (["last"], "open", 0, 4),
    ]
    assert [step.purpose for step in handle.read().steps] == [
        "signal",
        "signal",
        "timeout",
        "signal",
    ]
    text = cli(jobs, "get", handle.id)
    assert "waited for signal lost or paid  timed out after 1h00m" in text
    assert "waiting for signal last  until" in text
    assert "timer" not in text


def test_timeline_separates_queue_time_of_children_from_their_runs(app, jobs):
    @app.workflow
    async def pack(flow, hours: int) -> str:
        await flow.sleep(hours * 3_600)
        return "x" * 200

    @app.workflow
    async def order(flow) -> None:
        await flow.map(pack.options(delay="10m"), [1, 3, 2])

    handle = order.enqueue()
    jobs.advance("4h")
    report = handle.read()
    minutes = [
        ((it.began - it.started) // 60_000, (it.ended - it.began) // 60_000) for it in report.steps
    ]
    assert (minutes, report.maps[0].slowest) == ([(10, 60), (10, 180), (10, 120)], 2)
    assert "slowest: step 2, done after 3h00m, queued for 10m00s" in cli(jobs, "get", handle.id)
    assert f'result    "{"x" * 200}"' in cli(jobs, "get", handle.id, "--step", "2")
    assert "has no step 4: it has 3" in cli(jobs, "get", handle.id, "--step", "4")
    assert f"parent    {handle.id}" in cli(jobs, "get", report.steps[0].child)


@pytest.mark.parametrize(("attempts", "state"), [(5, "done"), (3, "failed")])
def test_timeline_does_not_call_earlier_attempts_of_a_child_queue_time(app, jobs, attempts, state):
    @app.job(attempts=attempts, backoff="1m")
    def pack() -> None:
        if raftq.current_job().attempt < 2 or state == "failed":
            raise OSError

    @app.workflow
    async def order(flow) -> None:
        await flow.child(pack)

    handle = order.enqueue()
    jobs.advance("1h")
    text = cli(jobs, "get", handle.id)
    assert f"{state} after <1s, attempt 3 began after " in text
    assert "queued for" not in text


def test_map_counts_a_requeued_child_once(app, jobs, log):
    @app.job(attempts=1)
    def ocr(page: int) -> None:
        if page and not log:
            raise ValueError(page)

    @app.workflow
    async def scan(flow) -> None:
        await flow.map(ocr, range(2))

    handle = scan.enqueue()
    jobs.advance()
    assert [(it.done, it.failed) for it in handle.read().maps] == [(1, 1)]
    log.append("fixed")
    handle.requeue()
    jobs.advance()
    assert [(it.items, it.done, it.failed) for it in handle.read().maps] == [(2, 2, 0)]
    assert all(step.began for step in handle.read().steps)


@pytest.mark.parametrize("obstacle", [None, "changed", "full"])
def test_progress_is_stored_with_entry_that_consumes_signal(app, jobs, log, obstacle):
    def prepare():
        if obstacle == "changed":
            task = app.client.task(handle.id)
            with jobs.queue.client(task.claimant) as other:
                other.modify(changes=[task.change(priority=1)])

    def save():
        log.append(handle.status().progress)

    @app.workflow
    async def seats(flow):
        await flow.step(prepare)
        flow.progress = await flow.receive("seats", int)
        if obstacle == "full" and not log:
            jobs.queue.fail_next("modify", raftq.TooLarge("no room for the progress"))
        await flow.step(save)

    handle = seats.enqueue()
    handle.send("seats", 5)
    jobs.advance()
    assert log == [5] or (obstacle, log) == ("full", [None])
    assert (handle.status().state, handle.status().progress) == ("finished", 5)


def attempts_of_first_step(jobs, handle):
    """Return them as the timeline and, if the workflow has ended, its record have them."""
    with jobs.queue.client() as client:
        found = [handle.read(), *client.history.search(id=handle.id).records]
    return [each.steps[0].attempts for each in found]


def test_timeline_counts_the_attempts_of_a_step(jobs, log, charging):
    handle = charging.enqueue()
    jobs.advance("330m")
    assert attempts_of_first_step(jobs, handle) == [6]
    assert "attempt 6  the bank is down" in cli(jobs, "get", handle.id)
    log.append("fixed")
    jobs.advance("1h")
    assert "7 attempts" in cli(jobs, "get", handle.id)
    handle.send("shipped")
    jobs.advance("1s")
    assert attempts_of_first_step(jobs, handle) == [7, 7]


def test_timeline_counts_no_attempt_that_was_cancelled_before_it_was_due(jobs, charging):
    handle = charging.enqueue()
    jobs.advance("90m")
    handle.cancel()
    jobs.advance("1s")
    assert attempts_of_first_step(jobs, handle) == [2, 2]


@pytest.mark.parametrize("failures", [0, 1])
def test_timeline_counts_no_snooze_of_a_child_as_an_attempt(app, jobs, failures):
    errors = [OSError()] * failures + [raftq.Snooze("1h")] * 2

    @app.job(backoff="1s")
    def pack() -> None:
        if errors:
            raise errors.pop(0)

    @app.workflow
    async def order(flow) -> None:
        await flow.child(pack)

    handle = order.enqueue()
    jobs.advance("90m")
    assert attempts_of_first_step(jobs, handle) == [failures]
    jobs.advance("1h")
    assert attempts_of_first_step(jobs, handle) == [failures + 1] * 2
    assert "queued for" not in cli(jobs, "get", handle.id)
