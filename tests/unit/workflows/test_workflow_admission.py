"""Workflows under ``max_running``, and replacements of a workflow's key."""

from collections.abc import Callable
from typing import Any

import pytest


@pytest.fixture
def order(app, log) -> Callable[..., Any]:
    """Return a function that declares a workflow. It is declined if it gets the signal ``approved`` with False."""

    def declare(**options: Any) -> Any:
        def refund(_result: None) -> None:
            if "bank is down" in log:
                raise OSError("the bank is down")
            log.append("refund")

        @app.workflow(attempts=1, **options)
        def order(flow, name: str) -> str:
            flow.options(undo=refund).step(log.append, name)
            if not flow.receive("approved"):
                raise ValueError("declined")
            return name

        return order

    return declare


def test_workflow_expires_while_it_waits_for_max_running(jobs, order, log):
    workflow = order(max_running=1)
    first = workflow.enqueue("first")
    jobs.advance("1s")
    late = workflow.options(expires="2s").enqueue("late")
    jobs.advance("8s")
    first.send("approved", True)
    jobs.advance("1s")
    assert (first.result(), late.status().state, log) == ("first", "cancelled", ["first"])


@pytest.mark.parametrize("limit", ["max_running", "max_running_per_group"])
def test_status_of_workflow_names_the_limit_that_it_waits_for(jobs, order, limit):
    workflow = order(**{limit: 1}).options(group="acme")
    workflow.enqueue("first")
    jobs.advance("1s")
    second = workflow.enqueue("second")
    jobs.advance("1s")
    assert "concurrency limit" in second.status().reason


def test_max_running_that_is_set_later_counts_workflows_that_have_started(app, jobs, order, log):
    workflow = order()
    handles = [workflow.enqueue("old") for _ in range(3)]
    jobs.advance("1s")
    app.client.configure(workflow.queue, max_running=1)
    workflow.enqueue("new")
    for handle in handles:
        jobs.advance("1s")
        assert "new" not in log
        handle.send("approved", True)
    jobs.advance("1s")
    assert ([handle.result() for handle in handles], log[-1]) == (["old"] * 3, "new")


def test_failed_workflows_do_not_block_their_group(jobs, order, log):
    workflow = order(max_running_per_group=2).options(group="acme")
    for name in ("a", "b"):
        workflow.enqueue(name).send("approved", False)
        jobs.advance("1s")
    workflow.enqueue("c")
    jobs.advance("1s")
    assert log == ["a", "refund", "b", "refund", "c"]


@pytest.mark.parametrize("has_failed_before", [True, False])
def test_replacement_of_workflow_that_fails_runs(app, jobs, order, log, has_failed_before):
    workflow = order()
    bad = workflow.options(key="7").enqueue("bad")
    jobs.advance("1s")
    if has_failed_before:
        bad.send("approved", False)
        jobs.advance("1s")
    good = workflow.options(key="7", replace=True).enqueue("good")
    assert good.is_new
    assert app.find(good.id).status().error == ""
    if not has_failed_before:
        assert bad.id in good.status().reason
        workflow.job("7").send("approved", False)  # the running use gets it
    jobs.advance("1s")
    workflow.job("7").send("approved", True)
    jobs.advance("1s")
    assert (good.result(), log) == ("good", ["bad", "refund", "good"])
    old = workflow.job(id=bad.id).read()
    assert (old.state, len(old.steps)) == ("cancelled", 2)
    with pytest.raises(ValueError, match=f"{good.id} has the key"):
        workflow.job(id=bad.id).fork(1)


def test_replacement_waits_for_replaced_workflow_whose_undo_has_failed(app, jobs, order, log):
    workflow = order()
    bad = workflow.job(id=workflow.options(key="7").enqueue("bad").id)
    jobs.advance("1s")
    good = workflow.options(key="7", replace=True).enqueue("good")
    log.append("bank is down")
    bad.send("approved", False)
    jobs.advance("1d")
    assert [job.id for job in app.jobs("failed")] == [bad.id]
    assert f"{bad.id} (dead-lettered)" in good.status().reason
    log.remove("bank is down")
    bad.requeue()
    jobs.advance("1s")
    assert log == ["bad", "refund", "good"]
