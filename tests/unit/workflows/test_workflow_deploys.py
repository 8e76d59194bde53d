"""Where workflows meet the life cycle of workers: deploys, shutdowns, crashes and pauses."""

import asyncio

import pytest

import raftq
from raftq.jobs.deploys import declarations
from raftq.testing.clock import settle
from raftq.workflows.execution.runner import MAX_CRASHES


def deploy(app, function, **options):
    app.functions.pop("/shop/order", None)
    return app.workflow(name="order", **options)(function)


async def wait_for_approval(flow) -> None:
    await flow.receive("approved")


def test_code_without_limit_starts_workflows_that_wait_for_a_slot(app, jobs):
    limited = deploy(app, wait_for_approval, max_running=1)
    handles = [limited.enqueue(), limited.enqueue()]
    jobs.advance()
    deploy(app, wait_for_approval)
    for handle in handles:
        handle.send("approved")
    jobs.advance()
    assert [handle.status().state for handle in handles] == ["finished"] * 2


def test_limit_of_workflow_is_part_of_its_code_version(app):
    versions = [deploy(app, wait_for_approval, max_running=limit) for limit in (2, 50)]
    assert len(set(map(declarations.digest_of, versions))) == 2


def test_old_code_does_not_run_step_that_a_patch_has_skipped(app, jobs, log):
    async def old(flow) -> None:
        await flow.step(log.append, "letter")
        await flow.receive("paid")

    async def new(flow) -> None:
        if not flow.patched("no-letter"):
            await flow.step(log.append, "letter")
        await flow.receive("paid")

    async def retired(flow) -> None:
        flow.retire_patch("no-letter")
        await flow.receive("paid")

    handle = deploy(app, new).enqueue()
    jobs.advance()
    deploy(app, old)
    handle.send("paid")
    jobs.advance()
    assert "no-letter" in handle.read().waits.problem.text
    deploy(app, retired)
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", [])


@pytest.mark.parametrize("schedule", [None, "0 * * * *"])
def test_job_of_the_same_name_leaves_workflow_to_other_workers(app, jobs, log, schedule):
    order = deploy(app, wait_for_approval, schedule=schedule)
    if schedule is None:
        order.enqueue()
    jobs.advance("61m")
    handle = order.job(id=app.client.tasks(order.queue)[0].id)
    del app.functions["/shop/order"]
    app.job(name="order")(lambda: log.append("job"))
    handle.send("approved")
    jobs.advance()
    deploy(app, wait_for_approval)
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", [])


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_cancel_after_shutdown_prevents_the_next_step(app, jobs, log):
    async def stop_worker() -> None:
        worker.stop()
        await settle()

    @app.workflow
    async def order(flow) -> None:
        await flow.step(stop_worker)
        await flow.step(log.append, "charge")

    handle = await order.aenqueue()
    async with jobs.queue.async_client() as client:
        worker = app.worker(client=client)
        await worker.serve()
    assert await handle.acancel()
    await jobs.aadvance()
    assert ((await handle.astatus()).state, log) == ("cancelled", [])


@pytest.mark.asyncio
@pytest.mark.real_time
async def test_patch_can_be_retired_while_a_shutdown_postpones_its_step(app, jobs, log):
    async def stop_worker() -> None:
        worker.stop()
        await settle()

    async def patched(flow) -> None:
        await flow.step(stop_worker)
        if flow.patched("check"):
            await flow.step(log.append, "check")

    async def retired(flow) -> None:
        await flow.step(stop_worker)
        flow.retire_patch("check")
        await flow.step(log.append, "check")

    await deploy(app, patched).aenqueue()
    async with jobs.queue.async_client() as client:
        worker = app.worker(client=client)
        await worker.serve()
    deploy(app, retired)
    await jobs.aadvance()
    assert log == ["check"]


def test_worker_explains_that_it_has_too_many_queues(app):
    for number in range(1_001):
        app.workflow(name=f"order{number}")(wait_for_approval)
    with pytest.raises(raftq.InvalidRequest, match="several apps"):
        app.worker()


def test_cancel_during_backoff_prevents_retry_that_is_due_at_the_next_claim(app, jobs, log):
    def charge() -> None:
        log.append("charge")
        raise raftq.RetryError("busy", delay="10m")

    @app.workflow
    async def order(flow) -> None:
        try:
            await flow.step(charge)
        except asyncio.CancelledError:
            async with asyncio.timeout(60):  # from now, and not from the cancellation
                await flow.step(log.append, "release")
            raise

    handle = order.enqueue()
    jobs.advance()
    app.client.configure(order.queue, paused=True)
    handle.cancel()
    jobs.advance("1h")
    app.client.configure(order.queue, paused=False)
    jobs.advance()
    assert (handle.status().state, log) == ("cancelled", ["charge", "release"])


def test_expired_leases_of_earlier_steps_do_not_count_against_the_next(app, jobs):
    def expired_leases() -> int:
        return app.client.task(handle.id).expired_leases

    @app.workflow
    def order(flow) -> int:
        return flow.step(expired_leases)

    handle = order.enqueue()
    for _ in range(MAX_CRASHES):
        assert app.client.claim(order.queue, lease="1s")
        jobs.queue.clock.jump(60_000)
    jobs.advance()
    assert handle.result() == 0


def test_middleware_knows_that_a_timeout_is_retried(app, jobs, log):
    @app.middleware
    async def report(job):
        try:
            yield
        except TimeoutError as error:
            log.append(job.is_final(error))
            raise

    async def hang() -> None:
        await asyncio.Event().wait()

    @app.workflow(attempts=2, retry_on=ConnectionError)
    async def order(flow) -> None:
        await flow.options(timeout="1ms").step(hang)

    order.enqueue()
    jobs.advance("1h")
    assert log == [False, True]
