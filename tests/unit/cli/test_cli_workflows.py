"""``raftq send``, ``cancel`` and ``requeue`` with workflows."""

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq.testing import InMemoryApp


@pytest.fixture
def shop():
    app, log = raftq.App("/shop"), []

    @app.workflow(max_running=5)
    def order(flow) -> object:
        flow.options(undo=log.append).step(str, "refund")
        return [flow.receive("approved"), flow.receive("approved")]

    with InMemoryApp(app) as jobs:
        handle = order.enqueue()
        jobs.advance()
        yield jobs, handle, log


def test_send_delivers_signals_until_workflow_has_ended(shop):
    jobs, handle, _ = shop

    def send(*words):
        return invoke(Opened(jobs.queue), "send", handle.id, *words)

    for words in (["--id", "a"], ["false", "--id", "a"], ['{"by": "ada"}']):
        assert send("approved", *words).err == "sent\n"
    assert send("").code == 2
    jobs.advance()
    assert handle.result() == [True, {"by": "ada"}]
    assert (send("approved").code, send("approved").err) == (4, "the workflow has ended\n")


@pytest.mark.parametrize("is_by_path", [False, True])
def test_cancel_lets_workflow_compensate(shop, is_by_path):
    jobs, handle, log = shop
    words = ["/shop", "--all", "--yes"] if is_by_path else [handle.id]
    assert invoke(Opened(jobs.queue), "cancel", *words).err == "1 task cancelled\n"
    jobs.advance()
    assert (handle.status().state, log) == ("cancelled", ["refund"])


def test_send_refuses_plain_job(shop):
    jobs, _, _ = shop
    with jobs.queue.client() as client:
        job = client.put("/shop/mail", {})
        ran = invoke(Opened(jobs.queue), "send", job.id, "approved")
        assert (ran.code, client.task(job.id)) == (4, job)


def test_jobs_hides_internal_queues_of_workflows(shop):
    jobs, _, _ = shop
    shown = invoke(Opened(jobs.queue), "jobs").out
    assert "order" in shown
    assert "raftq-" not in shown


@pytest.mark.parametrize("words", [[], ["--to", "/shop/order"]])
def test_requeue_refuses_workflow_that_has_ended(shop, words):
    jobs, handle, log = shop
    handle.cancel()
    jobs.advance()
    ran = invoke(Opened(jobs.queue), "requeue", handle.id, *words)
    assert (ran.code, "is a workflow that has ended" in ran.err) == (2, True)
    jobs.advance()
    assert (handle.status().state, log) == ("cancelled", ["refund"])
