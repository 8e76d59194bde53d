"""What unfinished work needs outlasts its ``keep``, and is deleted afterwards."""

import pytest
from tests.unit.workflows.forkable_shop import Shop

import raftq


def test_requeue_resumes_failed_children_after_their_keep(app, jobs):
    shop = Shop()
    shop.broken = {"book"}

    @app.workflow(attempts=1)
    def pay(flow, depth: int) -> None:
        if depth:
            return flow.child(pay, depth - 1)
        flow.step(shop.call, "charge")
        flow.step(shop.call, "book")
        return None

    handle = pay.enqueue(2)
    jobs.advance("3d")
    shop.broken = set()
    handle.requeue()
    jobs.advance()
    assert (handle.status().state, shop.names) == ("finished", ["charge", "book", "book"])
    jobs.advance("2d")
    assert app.client.queues() == []


def test_restart_releases_failed_children(app, jobs):
    @app.workflow(keep="3s")
    def pay(_flow) -> None:
        raise OSError

    @app.workflow
    def subscription(flow, is_first: bool) -> None:
        try:
            flow.child(pay) if is_first else flow.receive("stop")
        except OSError:
            flow.restart(False)

    subscription.enqueue(True)
    jobs.advance("5m")
    assert [queue.name for queue in app.client.queues()] == [subscription.queue]


@pytest.mark.parametrize("state", ["blocked", "scheduled", "failed"])
def test_result_is_kept_for_unfinished_job_but_its_key_is_not(app, jobs, state):
    @app.job(keep="5s")
    def part(number: int) -> int:
        return number

    @app.job(keep="1h", attempts=1)
    def total(parts: list[raftq.Job[int]]) -> int:
        assert state != "failed"
        return sum(it.result() for it in parts)

    first = part.options(key="k").enqueue(1)
    jobs.advance()
    second = part.options(delay=700 * (state == "blocked")).enqueue(2)
    job = total.options(delay=700 * (state == "scheduled")).enqueue([first, second])
    jobs.advance("10m")
    assert (job.status().state, part.options(key="k").enqueue(9).is_new) == (state, True)
    state = "repaired"
    job.requeue()
    jobs.advance("10m")
    assert job.result(0) == 3
    jobs.advance("2h")
    assert app.client.queues() == []
