"""Commands that end or requeue jobs and workflows keep what their functions promise."""

import asyncio

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.testing import InMemoryApp


def run(jobs, line):
    return invoke(Opened(jobs.queue), *line.split())


@pytest.mark.parametrize(
    ("line", "code", "undone"),
    [
        ("task done ID", 2, []),
        ("perfectqueue force-finish ID", 2, []),
        ("perfectqueue cancel-request ID", 0, ["7"]),
    ],
)
def test_command_cannot_end_workflow_without_its_undo(line, code, undone):
    app, log = raftq.App("/shop"), []

    @app.workflow
    def order(flow) -> None:
        flow.options(undo=log.append).step(str, 7)
        flow.receive("approved")

    with InMemoryApp(app) as jobs:
        handle = order.enqueue()
        jobs.advance()
        ran = run(jobs, line.replace("ID", handle.id))
        jobs.advance()
        state = "cancelled" if undone else "suspended"
        assert (ran.code, log, handle.status().state) == (code, undone, state)


def test_cancel_keeps_job_for_its_keep():
    app = raftq.App("/shop")

    @app.job(keep="30d")
    def report() -> None: ...

    with InMemoryApp(app) as jobs:
        job = report.options(delay="1h").enqueue()
        run(jobs, f"cancel {job.id}")
        jobs.advance("29d")
        assert job.status().state == "cancelled"


def test_cancel_of_app_lets_no_workflow_catch_the_cancellation_of_its_child():
    app, fallbacks = raftq.App("/shop"), []

    @app.job
    def child() -> None: ...

    @app.workflow
    async def order(flow) -> None:
        try:
            await flow.child(child.options(delay="1h"))
        except raftq.ChildCancelled:
            await flow.step(fallbacks.append, 1)

    with InMemoryApp(app) as jobs:
        handles = [order.enqueue() for _ in range(3)]
        jobs.advance()
        said = run(jobs, "cancel /shop --all --yes").err
        jobs.advance()
        assert (fallbacks, [it.status().state for it in handles]) == ([], ["cancelled"] * 3)
        assert (said, len(list(app.jobs("cancelled")))) == (
            "3 tasks cancelled\ncancellation of 3 workflows requested\nthis is final\n",
            6,
        )


@pytest.mark.parametrize("selection", ["ID", "/shop --all"])
@pytest.mark.parametrize(
    "limit", ["the workflow's", "asyncio.timeout", "wait_for", "an earlier one"]
)
def test_requeue_after_a_timeout_runs_the_step_or_names_the_fork_that_does(selection, limit):
    app, stock = raftq.App("/shop"), []

    @app.workflow(attempts=1, timeout="1h" if limit == "the workflow's" else None)
    async def order(flow) -> None:
        async with asyncio.timeout(3_600):
            await flow.step(str, 1)
        async with asyncio.timeout(3_600 if limit == "asyncio.timeout" else None):
            await asyncio.wait_for(flow.step(stock.pop), 3_600 if limit == "wait_for" else None)

    with InMemoryApp(app) as jobs:
        id_ = order.options(key="k").enqueue().id
        jobs.advance("30m")
        assert run(jobs, f"requeue {id_} --dry-run").code == 0
        jobs.advance("1h")
        stock.append(1)
        ran = run(jobs, f"requeue {selection.replace('ID', id_)}")
        assert (ran.code == 0) == (limit == "an earlier one")
        if ran.code:
            assert (
                run(jobs, f"fork {ran.err.split('raftq fork ')[-1].splitlines()[0]} --yes").code
                == 0
            )
        jobs.advance()
        assert (stock, order.job("k").status().state) == ([], "finished")
