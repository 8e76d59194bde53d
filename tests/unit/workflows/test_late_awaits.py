"""A step fails while its workflow goes on with other work. Whether a requeue retries it depends on the form."""

import asyncio

import pytest

import raftq


@pytest.fixture
def charge(log):
    def charge() -> None:
        log.append("charge")
        if log.count("charge") == 1:
            raise raftq.Reject("declined")

    return charge


async def pick_and_pack(flow, log) -> None:
    await flow.sleep("1m")
    await flow.step(log.append, "pick")
    await flow.step(log.append, "pack")


def test_requeue_refuses_step_that_failed_before_other_work_and_says_why(app, jobs, log, charge):
    @app.workflow
    async def order(flow) -> None:
        payment = flow.step(charge)
        await pick_and_pack(flow, log)
        await payment

    handle = order.enqueue()
    jobs.advance("1m")
    with pytest.raises(raftq.InvalidRequest, match="it has begun other work since its step failed"):
        handle.requeue()
    assert log == ["charge", "pick", "pack"]


def test_requeue_retries_step_that_is_gathered_with_other_work(app, jobs, log, charge):
    @app.workflow
    async def order(flow) -> None:
        await asyncio.gather(flow.step(charge), pick_and_pack(flow, log))

    handle = order.enqueue()
    jobs.advance("1m")
    assert handle.status().state == "failed"
    handle.requeue()
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", ["charge", "charge", "pick", "pack"])


def test_requeue_blames_no_step_for_timeout_of_receive(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        try:
            await flow.receive("paid", timeout="1m")
        finally:
            await flow.step(log.append, "release")

    handle = order.enqueue()
    jobs.advance("1m")
    with pytest.raises(raftq.InvalidRequest, match="no step would run again"):
        handle.requeue()
