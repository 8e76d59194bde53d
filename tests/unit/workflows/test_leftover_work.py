"""A workflow reports the steps and children that it leaves behind when it returns."""

import asyncio

import pytest
from tests.unit.workflows.reported_problems import problems

import raftq


@pytest.fixture
def review(app):
    @app.workflow
    async def review(flow) -> None:
        await flow.receive("verdict")

    return review


@pytest.fixture(params=["async", "sync"])
def order(request, app, log, review):
    """A workflow that charges, waits an hour for a review, and returns without it."""

    def refund(_) -> None:
        log.append("refund")

    async def with_asyncio(flow) -> str:
        await flow.options(undo=refund).step(log.append, "charge")
        await asyncio.wait([flow.child(review)], timeout=3_600)
        return "shipped"

    def with_first(flow) -> str:
        flow.options(undo=refund).step(log.append, "charge")
        flow.first(flow.begin.child(review), flow.begin.sleep("1h"))
        return "shipped"

    body = with_asyncio if request.param == "async" else with_first
    return app.workflow(timeout="1d", keep="7d")(body)


def test_check_reports_a_returned_workflow_only_after_its_timeout(app, jobs, order):
    handle = order.enqueue()
    jobs.advance("23h")
    assert handle.status().reason.startswith("returned: ")
    assert problems(app) == []
    jobs.advance("2h")
    (problem,) = problems(app)
    assert "review" in problem.why
    assert "cancel the child, not the workflow" in problem.do


def test_cancel_of_leftover_child_finishes_the_workflow_without_a_refund(app, jobs, log, order):
    handle = order.enqueue()
    jobs.advance("2d")
    assert problems(app)
    (child,) = handle.read().waits.children
    app.client.cancel(id=child)
    jobs.advance()
    assert (handle.result(), log, problems(app)) == ("shipped", ["charge"], [])


@pytest.mark.parametrize("timeout", [None, "30d"])
def test_check_accepts_a_healthy_child_that_sleeps_for_a_week(app, jobs, timeout):
    @app.workflow
    async def follow_up(flow) -> None:
        await flow.sleep("7d")

    @app.workflow(timeout=timeout, keep="7d")
    async def signup(flow) -> None:
        flow.child(follow_up)

    handle = signup.enqueue()
    jobs.advance("6d")
    assert handle.status().reason.startswith("returned: ")
    assert problems(app) == []
    jobs.advance("2d")
    assert handle.status().state == "finished"


def test_check_reports_a_workflow_that_returns_before_its_timeout_is_recorded(app, jobs, review):
    @app.workflow(timeout="1d")
    async def order(flow) -> None:
        flow.child(review)

    order.enqueue()
    jobs.advance("23h")
    assert problems(app) == []
    jobs.advance("2h")
    assert len(problems(app)) == 1


def test_requeue_retries_a_failing_leftover_step_after_the_timeout(app, jobs, log):
    def send_receipt() -> None:
        if not log:
            raise raftq.RetryError("the mail server is down", delay="1d")

    @app.workflow(timeout="1h", keep="7d")
    async def order(flow) -> None:
        flow.step(send_receipt)

    handle = order.enqueue()
    jobs.advance("2h")
    assert "send_receipt" in problems(app)[0].why
    log.append("repaired")
    handle.requeue()
    jobs.advance()
    assert handle.status().state == "finished"
