"""A command about a group spares what a workflow's cleanup has started, and nothing else."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.apps.two_tenants import function_of_guide

import raftq
from raftq.testing import InMemoryApp
from raftq_cluster.apis.jobs import actions

app = raftq.App("/shop")


@app.job
def notify() -> None: ...


@app.job
def pay() -> None:
    raftq.current_job().then(notify.options(delay="1d"))


@app.job(uses=app.limit("stock", rate="10/s"))  # with a limit, an undo runs as a job
def release(_result: None) -> None:
    raftq.current_job().then(notify.options(delay="1d"))


@app.job
def hold() -> None: ...


@app.job
def void(_result: None) -> None: ...


@app.job(attempts=1)
def refund() -> None:
    raise OSError("the bank is down")


@app.workflow
async def wind_down(flow: raftq.AsyncFlow) -> None:
    await flow.enqueue(notify.options(delay="1d"))


@app.workflow
async def wait_and_notify(flow: raftq.AsyncFlow) -> None:
    await flow.child(notify.options(delay="1d"))


@app.workflow
async def order(flow: raftq.AsyncFlow, case: str) -> None:
    if case == "undo":
        await flow.options(undo=release).child(hold)
    elif case == "undoable":
        await flow.options(undo=void).child(pay)
    elif case == "before":
        await flow.enqueue(pay)
    try:
        await flow.receive("shipped")
    except asyncio.CancelledError:
        if case == "child":
            await flow.child(pay)
        elif case == "workflow":
            await flow.child(wind_down)
        elif case == "detached":
            await flow.enqueue(wait_and_notify)
        elif case == "failing":
            await flow.enqueue(refund)
        raise


@pytest.fixture
def jobs() -> Iterator[InMemoryApp]:
    with InMemoryApp(app) as jobs:
        yield jobs


def cancel_order(jobs: InMemoryApp, case: str) -> None:
    handle = order.options(group="acme").enqueue(case)
    jobs.advance()
    handle.cancel()
    jobs.advance()


@pytest.mark.parametrize(
    ("case", "is_cleanup"),
    [("undo", True), ("child", True), ("workflow", True), ("undoable", False), ("before", False)],
)
def test_group_commands_spare_only_the_follow_ups_of_cleanup(jobs, case, is_cleanup) -> None:
    cancel_order(jobs, case)
    (task,) = app.client.tasks(notify.queue)
    app.client.put_many([raftq.Insert(notify.queue, {}, group="acme", delay="1d")])
    app.client.jobs.cancel(path="/shop", group="acme")
    app.client.delete_tasks("/shop", group="acme")
    assert [it.id for it in app.client.tasks(notify.queue)] == [task.id] * is_cleanup


def test_offboard_function_keeps_dead_lettered_cleanup_until_it_is_cancelled(jobs) -> None:
    names: dict[str, Any] = {}
    exec(function_of_guide("py"), names)
    cancel_order(jobs, "failing")
    assert not names["offboard"](app.client, "/shop", "acme")
    assert len(app.client.jobs.list("/", state="failed").tasks) == 1
    app.client.jobs.cancel(path="/", group="acme", state="failed")
    assert names["offboard"](app.client, "/shop", "acme")


def test_cancel_spares_a_cleanup_workflow_that_it_reaches_through_a_child(jobs, monkeypatch):
    monkeypatch.setattr(actions, "PAGE_TASKS", 1)
    cancel_order(jobs, "detached")
    app.client.jobs.cancel(path="/shop", group="acme")
    jobs.advance("2d")
    assert [it.state for it in app.client.history.search(wait_and_notify.queue).records] == [
        "finished"
    ]
