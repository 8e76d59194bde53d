"""What is left of a job or workflow that has finished in a full store."""

from dataclasses import replace

import pytest

import raftq
from raftq.wire.jobs import PRUNED

NOTE = "x" * 5_000


async def charge(note: str) -> int:
    return len(note)


@pytest.fixture(params=["workflow", "job"])
def order(app, request):
    async def workflow(flow, note: str) -> int:
        return await flow.step(charge, note)

    return app.workflow(workflow) if request.param == "workflow" else app.job(keep="1d")(charge)


def fill_store(app, jobs):
    app.client.put("/other", "x" * 500_000)
    node = jobs.queue._node
    node._service.limits = replace(
        node._service.limits, max_stored_bytes=node._backend.load().memory_bytes - 1
    )


def test_job_that_finishes_in_a_full_store_keeps_only_its_key_and_result(app, jobs, order):
    handle = order.options(key="7").enqueue(NOTE)
    limits = jobs.queue._node._service.limits
    fill_store(app, jobs)
    jobs.advance()
    jobs.queue._node._service.limits = limits
    task = app.client.task(handle.id)
    assert (task.pruned, task.value, handle.result()) == (True, None, len(NOTE))
    assert app.client.workflows.logs(handle.id, journal=0).journal.records == []
    assert order.options(key="7").enqueue("again").id == handle.id
    with pytest.raises(raftq.InvalidRequest, match="dropped its arguments"):
        app.client.modify(changes=[task.change(queue=order.queue, delay=0)])


def test_rerun_of_a_pruned_job_takes_over_its_key(app, jobs, order):
    handle = order.options(key="7").enqueue(NOTE)
    limits = jobs.queue._node._service.limits
    fill_store(app, jobs)
    jobs.advance()
    jobs.queue._node._service.limits = limits
    task = app.client.task(app.client.jobs.rerun(handle.id))
    assert (task.key, task.value) == ("7", {"note": NOTE})


def test_job_that_finishes_in_a_store_with_room_keeps_everything(app, jobs, order):
    handle = order.enqueue(NOTE)
    node = jobs.queue._node
    node._service.limits = replace(node._service.limits, max_stored_bytes=100_000)
    jobs.advance()
    task = app.client.task(handle.id)
    assert (task.state, task.pruned, task.value) == ("finished", False, {"note": NOTE})


def test_fork_of_a_pruned_workflow_says_why_it_is_refused(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        await flow.step(charge, "")

    handle = order.enqueue()
    fill_store(app, jobs)
    jobs.advance()
    with pytest.raises(raftq.InvalidRequest, match=f"{PRUNED}.*raftq rerun"):
        handle.fork(step=1)


def test_failed_workflow_keeps_its_journal_in_a_full_store(app, jobs):
    @app.workflow
    async def order(flow, note: str) -> None:
        await flow.step(charge, note)
        raise raftq.Reject

    handle = order.enqueue(NOTE)
    fill_store(app, jobs)
    jobs.advance()
    task = app.client.task(handle.id)
    assert (task.state, task.value) == ("failed", {"note": NOTE})
    assert app.client.workflows.logs(handle.id, journal=0).journal.records


def test_rerun_of_a_pruned_job_takes_its_arguments_from_the_history(app, jobs, order):
    handle = order.enqueue(NOTE)
    limits = jobs.queue._node._service.limits
    fill_store(app, jobs)
    jobs.advance()
    jobs.queue._node._service.limits = limits
    app.client.jobs.rerun(handle.id)
    assert [task.value for task in app.client.tasks(order.queue)] == [{"note": NOTE}]


def test_sender_is_not_told_that_a_pruned_workflow_has_dropped_the_signal_that_it_read(app, jobs):
    @app.workflow
    async def order(flow) -> None:
        await flow.receive("paid")

    handle = order.enqueue()
    handle.send("paid", id="1")
    fill_store(app, jobs)
    jobs.advance()
    with pytest.raises(raftq.OutcomeUnknown, match="dropped its journal"):
        handle.send("paid", id="1", wait="1s")
