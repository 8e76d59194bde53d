"""Code that does not fully understand a journal writes nothing to it."""

import asyncio
from contextlib import suppress

import pytest
from tests.unit.workflows.deploys import deploy, pass_an_hour

import raftq
from raftq.testing.clock import settle


def check(app, function, handle):
    deploy(app, function).job(id=handle.id).check()


def fraud_check(log, release):
    """Return the body in a release: 1 has no patch, 2 has it, 3 has retired it, and 4 has dropped the call."""

    async def order(flow) -> None:
        is_checked = release > 2 or (release == 2 and flow.patched("fraud"))
        if release == 3:
            flow.retire_patch("fraud")
        await flow.receive("paid")
        if is_checked:
            await flow.step(log.append, "fraud")
        await flow.step(log.append, "charge")

    return order


def test_old_code_leaves_workflow_with_unknown_patch_alone(app, jobs, log):
    handle = deploy(app, fraud_check(log, 2)).enqueue()
    jobs.advance()
    deploy(app, fraud_check(log, 1))
    handle.send("paid")
    jobs.advance()
    assert log == []
    assert "the patch 'fraud'" in handle.read().waits.problem.text
    deploy(app, fraud_check(log, 2))
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", ["fraud", "charge"])


@pytest.mark.parametrize(
    ("started_by", "continued_by"), [(1, [1, 2]), (2, [2, 3]), (3, [2, 3, 4]), (4, [4])]
)
def test_retire_patch_lets_the_next_release_continue(app, jobs, log, started_by, continued_by):
    handle = deploy(app, fraud_check(log, started_by)).enqueue()
    jobs.advance()
    for release in continued_by:
        check(app, fraud_check(log, release), handle)
    handle.send("paid")
    jobs.advance()
    assert log == ["fraud", "charge"][started_by == 1 :]


@pytest.mark.parametrize(("started_by", "too_early"), [(1, 3), (2, 4)])
def test_check_refuses_patch_that_is_retired_too_early(app, jobs, log, started_by, too_early):
    handle = deploy(app, fraud_check(log, started_by)).enqueue()
    jobs.advance()
    with pytest.raises(raftq.CodeChanged, match="the patch 'fraud'"):
        check(app, fraud_check(log, too_early), handle)


def saga(log, typo=""):
    """Return a body that waits for two signals after a payment. ``typo`` says where it raises AttributeError."""

    async def wait(flow) -> None:
        if typo == "in a task":
            flow.idd  # noqa: B018 - the typo
        await flow.receive("go")

    async def order(flow) -> None:
        await flow.options(undo=log.append).step(str, "refund")
        try:
            if typo in ("in the body", "before a handler"):
                flow.idd  # noqa: B018 - the typo
            while typo == "in a loop":
                await asyncio.sleep(0)
            waiting = asyncio.create_task(wait(flow))
            await flow.receive("packed")
            await waiting
        except AttributeError:
            if typo == "before a handler":
                await flow.step(log.append, "apology")
            raise

    return order


@pytest.mark.parametrize("typo", ["in the body", "before a handler", "in a task", "in a loop"])
def test_broken_code_neither_fails_nor_compensates_waiting_workflow(
    app, jobs, log, typo, monkeypatch
):
    monkeypatch.setattr("raftq.workflows.loop.MAX_CALLBACKS", 100)
    handle = deploy(app, saga(log)).enqueue()
    jobs.advance()
    with pytest.raises(raftq.CodeChanged):
        check(app, saga(log, typo), handle)
    assert handle.send("packed")
    assert handle.send("go")
    pass_an_hour(jobs)
    assert (handle.status().state, log) == ("failed", [])
    deploy(app, saga(log))
    handle.requeue()
    jobs.advance()
    assert (handle.status().state, log) == ("finished", [])


def test_check_refuses_exception_whose_handler_begins_a_step(app, jobs, log):
    def release(*, is_broken):
        async def order(flow) -> None:
            try:
                paid = asyncio.create_task(flow.receive("paid"))
                assert not is_broken
            except AssertionError:
                await flow.step(log.append, "refund")
            await paid

        return order

    handle = deploy(app, release(is_broken=False)).enqueue()
    jobs.advance()
    with pytest.raises(raftq.CodeChanged, match=r"the code asks for .*append\(\"refund\"\)"):
        check(app, release(is_broken=True), handle)


def test_check_refuses_exception_where_the_body_has_returned(app, jobs):
    @app.job
    def mail() -> None: ...

    def release(divisor):
        async def order(flow) -> float:
            flow.child(mail.options(delay="1h"))
            await flow.step(abs, 1)
            return 1 / divisor

        return order

    handle = deploy(app, release(1)).enqueue()
    jobs.advance()
    with pytest.raises(raftq.CodeChanged, match="had finished, but now the code raises Zero"):
        check(app, release(0), handle)


def test_check_refuses_code_that_skips_a_signal_that_was_read(app, jobs):
    async def old(flow) -> None:
        await flow.receive("signed")
        await flow.receive("paid")

    async def new(flow) -> None:
        await flow.receive("paid")

    handle = deploy(app, old).enqueue()
    handle.send("signed")
    jobs.advance()
    with pytest.raises(raftq.CodeChanged, match="read the signal signed"):
        check(app, new, handle)


@pytest.mark.parametrize("is_dead_lettered", [False, True])
def test_cancel_of_incompatible_workflow_takes_effect_with_compatible_code(
    app, jobs, log, is_dead_lettered
):
    handle = deploy(app, saga(log)).enqueue()
    jobs.advance()
    deploy(app, saga(log, "in the body"))
    if is_dead_lettered:
        handle.send("go")
        pass_an_hour(jobs)
        assert handle.status().state == "failed"
    assert handle.cancel()
    jobs.advance("1m")
    assert log == []
    deploy(app, saga(log))
    jobs.advance("1m")
    assert (handle.status().state, log) == ("cancelled", ["refund"])


def test_cancel_of_compensated_workflow_needs_no_compatible_code(app, jobs, log):
    handle = deploy(app, saga(log, "in the body")).enqueue()
    jobs.advance()
    deploy(app, saga(log))
    assert handle.cancel()
    jobs.advance()
    assert (handle.status().state, log) == ("cancelled", ["refund"])


def test_cancel_of_workflow_with_failed_undo_waits_for_compatible_code(app, jobs):
    def refund(_receipt: int) -> None:
        raise raftq.Reject("the bank is down")

    async def failing(flow) -> None:
        await flow.options(undo=refund).step(abs, 1)
        raise ValueError

    async def other(flow) -> None: ...

    handle = deploy(app, failing).enqueue()
    jobs.advance()
    deploy(app, other)
    handle.cancel()
    jobs.advance()
    assert handle.read().waits.problem.code == "code_changed"


def test_requeue_continues_after_the_exception_is_fixed(app, jobs, log):
    def release(divisor):
        async def order(flow) -> None:
            await flow.step(log.append, "charge")
            await flow.step(log.append, 1 // divisor)
            await flow.sleep("1m")

        return order

    handle = deploy(app, release(0)).enqueue()
    jobs.advance()
    deploy(app, release(1))
    handle.requeue()
    jobs.advance("2m")
    assert (handle.status().state, log) == ("finished", ["charge", 1])


@pytest.mark.parametrize("number", [2, 3])
def test_requeue_uses_the_patches_after_the_exception_that_is_fixed(app, jobs, log, number):
    def release(divisor):
        async def order(flow) -> None:
            await flow.step(abs, 1)
            assert 1 / divisor
            await fraud_check(log, number)(flow)

        return order

    handle = deploy(app, release(0)).enqueue()
    jobs.advance()
    deploy(app, release(1))
    handle.requeue()
    jobs.advance()
    handle.send("paid")
    jobs.advance()
    assert log == ["fraud", "charge"]


def test_requeue_keeps_the_timeout_that_the_failure_had_cancelled(app, jobs, log):
    async def order(flow) -> None:
        await asyncio.gather(flow.options(attempts=1).step(log.pop), approval("1h")(flow))

    handle = deploy(app, order).enqueue()
    jobs.advance()
    log.append("in stock")
    handle.requeue()
    jobs.advance("2h")
    assert handle.read().waits.signals == ["archived"]


def test_requeue_takes_back_the_patch_of_an_error_handler(app, jobs, log):
    async def order(flow) -> None:
        try:
            await flow.options(attempts=1).step(log.pop)
        except IndexError:
            flow.patched("cleanup")
            raise
        await flow.sleep("1m")

    handle = deploy(app, order).enqueue()
    jobs.advance()
    log.append("in stock")
    handle.requeue()
    jobs.advance("2m")
    assert handle.status().state == "finished"


@pytest.mark.parametrize("repair", ["requeue", "fork"])
def test_patch_of_failed_release_is_void_once_old_code_has_continued(app, jobs, log, repair):
    def release(*, has_patch, divisor=1):
        async def order(flow) -> None:
            if repair == "requeue":
                await flow.step(abs, 1)
            is_patched = has_patch and flow.patched("fraud")
            if repair == "fork":
                await flow.step(abs, 1)
            await flow.step(log.append, "fraud" if is_patched / divisor else "charge")
            await flow.receive("packed")

        return order

    id_ = deploy(app, release(has_patch=True, divisor=0)).enqueue().id
    jobs.advance()
    handle = deploy(app, release(has_patch=False)).job(id=id_)
    handle = getattr(handle, repair)() or handle
    jobs.advance()
    deploy(app, release(has_patch=True))
    handle.send("packed")
    jobs.advance()
    assert (handle.status().state, log) == ("finished", ["charge"])


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_hour_of_incompatible_code_begins_again_after_progress(app, jobs):
    async def long_step() -> None:
        jobs.queue.clock.jump(20_000)
        worker.stop()
        await settle()

    async def old(flow) -> None:
        await flow.step(abs, 0)
        await flow.receive("go")
        await flow.step(long_step)
        await flow.step(abs, 1)

    async def broken(flow) -> None:
        await flow.step(abs, 2)

    handle = await deploy(app, old).aenqueue()
    await jobs.aadvance()
    deploy(app, broken)
    await handle.asend("go")
    await jobs.aadvance()
    deploy(app, old)
    jobs.queue.clock.jump(3_590_000)
    async with jobs.queue.async_client() as client:
        worker = app.worker(client=client)
        await asyncio.wait_for(worker.serve(), 60)
    deploy(app, broken)
    await jobs.aadvance()
    assert (await handle.astatus()).state != "failed"


# --- between job and workflow -------------------------------------------------------------------


async def wait_for_go(flow) -> None:
    await flow.receive("go")


def test_job_leaves_workflow_alone_that_was_enqueued_as_a_job(app, jobs, log):
    def job() -> None:
        log.append("job")

    id_ = deploy(app, job, is_job=True).enqueue().id
    handle = deploy(app, wait_for_go).job(id=id_)
    jobs.advance()
    deploy(app, job, is_job=True)
    handle.send("go")
    jobs.advance()
    deploy(app, wait_for_go)
    jobs.advance("1m")
    assert (log, handle.status().state) == ([], "finished")


def test_cancel_by_code_with_a_job_leaves_the_undos_to_the_workflow(app, jobs, log):
    id_ = deploy(app, saga(log)).enqueue().id
    jobs.advance()
    handle = deploy(app, lambda: None, is_job=True).job(id=id_)
    assert handle.cancel()
    jobs.advance()
    deploy(app, saga(log))
    jobs.advance("1m")
    assert (handle.status().state, log) == ("cancelled", ["refund"])


def test_second_rollback_to_a_job_gets_its_own_hour(app, jobs):
    handle = deploy(app, wait_for_go).enqueue()
    for _ in range(2):
        deploy(app, lambda: None, is_job=True)
        handle.send("other")
        jobs.advance()
        deploy(app, wait_for_go)
        jobs.advance("2h")
    assert handle.status().state != "failed"


@pytest.mark.parametrize("stop", ["fails", "saves its progress", "crashes"])
def test_workflow_leaves_started_job_alone(app, jobs, log, stop):
    def job() -> None:
        log.append("job")
        if len(log) == 1 and stop == "fails":
            raise raftq.RetryError("busy", delay="1m")
        if len(log) == 1 and stop == "saves its progress":
            raftq.current_job().progress = 1
            raise raftq.Snooze("1m")

    async def order(flow) -> None:
        await flow.step(log.append, "workflow")

    handle = deploy(app, job, is_job=True, keep="1d").enqueue()
    if stop == "crashes":
        assert app.client.claim("/shop/order", lease="1s")
        jobs.queue.clock.jump(60_000)
    else:
        jobs.advance()
    deploy(app, order)
    jobs.advance("5m")
    with pytest.raises(raftq.CodeChanged, match="started as a job"):
        check(app, order, handle)
    deploy(app, job, is_job=True, keep="1d")
    jobs.advance("2m")
    assert (handle.status().state, set(log)) == ("finished", {"job"})


def test_parent_is_not_compensated_because_its_child_has_become_a_job(app, jobs, log):
    child = deploy(app, wait_for_go)

    @app.workflow
    async def parent(flow) -> None:
        await flow.options(undo=log.append).step(str, "refund")
        await flow.child(child.options(key="7"))

    handle = parent.enqueue()
    jobs.advance()
    deploy(app, lambda: None, is_job=True)
    child.job("7").send("go")
    pass_an_hour(jobs)
    assert (child.job("7").status().state, log) == ("failed", [])
    deploy(app, wait_for_go).job("7").requeue()
    jobs.advance()
    assert (handle.status().state, log) == ("finished", [])


# --- timeouts that the code no longer has -------------------------------------------------------


def approval(timeout):
    async def order(flow) -> bool:
        is_approved = False
        with suppress(TimeoutError):
            is_approved = await flow.receive("approved", timeout=timeout)
        await flow.receive("archived")
        return is_approved

    return order


@pytest.mark.parametrize(("deployed_after", "is_approved"), [("1m", True), ("2h", False)])
def test_removed_timeout_counts_only_if_it_has_expired(app, jobs, deployed_after, is_approved):
    handle = deploy(app, approval("1h")).enqueue()
    jobs.advance(deployed_after)
    deploy(app, approval(None))
    jobs.advance("2h")
    handle.send("approved", True)
    handle.send("archived")
    jobs.advance()
    assert handle.result() is is_approved
    assert [step.state for step in handle.read().steps] == ["cancelled" if is_approved else "done"]


def timeouts(*seconds):
    async def order(flow) -> None:
        waits = [asyncio.wait_for(flow.receive("go"), each) for each in seconds]
        await asyncio.gather(*waits, return_exceptions=True)

    return order


@pytest.mark.parametrize(
    ("deployed_after", "seconds", "says"),
    [("90s", (None, 120), "has expired"), ("1s", (None, 60.5), "which of them")],
)
def test_check_refuses_to_guess_at_timeouts(app, jobs, deployed_after, seconds, says):
    handle = deploy(app, timeouts(60, 120)).enqueue()
    jobs.advance(deployed_after)
    with pytest.raises(raftq.CodeChanged, match=says):
        check(app, timeouts(*seconds), handle)
