"""A wrong result from another program is a failure. Only a result of another release needs other code."""

import pytest
from tests.unit.workflows.deploys import deploy

import raftq


@pytest.fixture
def render(app):
    @app.job(external=True, keep="1h")
    def render() -> str: ...

    return render


def complete(app, result):
    """Finish the job as a worker in another language does."""
    (task,) = app.client.claim("/shop/render")
    done = task.change(
        queue="/shop/render/done/gc=0",
        delay="1h",
        result={"value": result},
    )
    app.client.modify(changes=[done])


@pytest.mark.parametrize("key", [None, "7"])
@pytest.mark.parametrize("is_caught", [False, True])
def test_child_with_wrong_result_fails_and_can_run_again(app, jobs, render, key, is_caught):
    @app.workflow
    def report(flow) -> str:
        try:
            return flow.child(render.options(key=key))
        except TypeError:
            if not is_caught:
                raise
            return flow.child(render.options(key=key))

    handle = report.enqueue()
    jobs.advance()
    complete(app, 7)
    jobs.advance()
    if not is_caught:
        with pytest.raises(raftq.JobFailed, match=r"TypeError.*Expected `str`, got `int`"):
            handle.result(0)
        handle.requeue()
        jobs.advance()
    complete(app, "page")
    jobs.advance()
    assert handle.result(0) == "page"


@pytest.mark.parametrize("is_job", [False, True])
def test_job_argument_with_wrong_result_fails_and_can_be_requeued(app, jobs, render, is_job):
    def job(page: raftq.Job[str]) -> str:
        return page.result()

    def workflow(_flow, page: raftq.Job[str]) -> str:
        return page.result()

    page = render.enqueue()
    handle = deploy(app, job if is_job else workflow, is_job=is_job, keep="1h").enqueue(page)
    complete(app, 7)
    jobs.advance()
    with pytest.raises(raftq.JobFailed, match="Expected `str`, got `int`"):
        handle.result(0)
    page.requeue()
    complete(app, "page")
    handle.requeue()
    jobs.advance()
    assert handle.result(0) == "page"


def test_result_of_another_release_waits_for_its_code_and_gets_advice_that_works(app, jobs):
    @app.job(name="render")
    def new() -> int:
        return 7

    @raftq.App("/shop").job(name="render")
    def old() -> str: ...

    release = old
    handle = deploy(app, lambda flow: flow.child(release)).enqueue()
    jobs.advance()
    assert "compatible code" in handle.status().reason
    with pytest.raises(raftq.InvalidRequest, match=f"raftq fork {handle.id} --step 1"):
        handle.fork()
    release = new
    jobs.advance("1m")
    assert handle.result(0) == 7
