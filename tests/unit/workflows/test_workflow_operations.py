"""What an operator sees of workflows: those that are stuck, their timers, and no internal queues."""

import pytest

import raftq
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.service import Service


def problems(app):
    return [it for it in app.client.problems() if it.kind in ("code_mismatch", "workflows_blocked")]


def test_problems_report_code_mismatch_until_rollback(app, jobs):
    release = [str]

    @app.workflow
    def order(flow, number: int) -> None:
        flow.step(release[0], number)
        flow.receive("approved")

    handles = [order.enqueue(number) for number in range(3)]
    jobs.advance()
    release[0] = repr
    for handle in handles:
        handle.send("approved")
    jobs.advance("5s")
    assert problems(app) == []  # a rolling deploy may still bring a worker that matches
    for _ in range(20):  # also between the retries, whose pauses grow
        jobs.advance("17s")
        (problem,) = problems(app)
        assert (problem.kind, problem.queue, problem.tasks) == ("code_mismatch", order.queue, 3)
    assert "step 1 was" in problem.why
    assert "flow.patched" in problem.do == app.client.reason(handles[0].id).do
    release[0] = str
    jobs.advance("1m")
    assert (problems(app), handles[0].status().state) == ([], "finished")


def test_problems_do_not_fail_if_a_mismatched_job_has_a_damaged_value(app, jobs, monkeypatch):
    @app.job
    def mail(to: str) -> None: ...

    async def read_without_values(service, query, **options):
        if isinstance(query, Tasks) and not query.omit_values:
            raise Refusal("value_damaged", "no copy")
        return await read(service, query, **options)

    app.client.put(mail.queue, {"too": "ada"})
    jobs.advance("33s")
    read = Service.read
    monkeypatch.setattr(Service, "read", read_without_values)
    assert {problem.queue for problem in problems(app)} <= {mail.queue}


def test_problems_report_job_with_misspelled_argument(app, jobs):
    @app.job
    def mail(to: str) -> None: ...

    app.client.put(mail.queue, {"too": "ada"})
    jobs.advance("33s")
    (problem,) = problems(app)
    assert problem.what == "Jobs of /shop/mail do not match the deployed code"
    assert "too" in problem.why


@pytest.mark.parametrize("is_awaited", [True, False])
def test_problems_report_dead_lettered_child_if_its_parent_waits(app, jobs, is_awaited):
    @app.job
    def pack() -> None: ...

    @app.workflow
    def order(flow) -> None:
        (flow.child if is_awaited else flow.enqueue)(pack.options(delay="1h"))
        flow.sleep("1d")

    handle = order.enqueue()
    jobs.advance()
    (child,) = app.client.tasks(pack.queue)
    app.client.dead_letter(child, err="it crashes its workers")
    found = problems(app)
    assert len(found) == is_awaited
    for problem in found:
        assert (problem.kind, problem.queue) == ("workflows_blocked", order.queue)
        assert f"raftq requeue {child.id}" in problem.do
    app.client.requeue(id=child.id)
    jobs.advance("2d")
    assert (problems(app), handle.status().state) == ([], "finished")


def test_problems_report_dead_lettered_child_among_many_other_failures(app, jobs):
    @app.job
    def pack() -> None: ...

    @app.workflow
    def order(flow) -> None:
        flow.child(pack.options(delay="1h"))

    def fail(tasks):
        changes = [it.change(queue=pack.dead_letter_queue, err="it crashes") for it in tasks]
        app.client.modify(changes=changes)
        jobs.advance("1s")

    def fail_others():
        fail(app.client.modify(inserts=[raftq.Insert(pack.queue, {})] * 210).inserted)

    fail_others()
    for _ in range(3):
        order.enqueue()
    jobs.advance()
    fail(app.client.tasks(pack.queue))
    fail_others()
    assert [(it.queue, it.tasks) for it in problems(app)] == [(order.queue, 3)]


def test_problems_blame_only_the_parent_of_a_dead_lettered_workflow(app, jobs):
    @app.workflow
    def review(flow) -> None:
        flow.receive("approved")

    @app.workflow
    def order(flow) -> None:
        flow.child(review)

    order.enqueue()
    jobs.advance()
    app.client.dead_letter(app.client.tasks(review.queue)[0], err="its code has changed")
    assert [it.queue for it in problems(app)] == [order.queue]


def test_problems_report_refused_children(app, jobs):
    @app.job
    def pack() -> None: ...

    @app.workflow
    def order(flow) -> None:
        flow.child(pack)

    app.client.configure(pack.queue, max_tasks=1)
    pack.options(delay="1d").enqueue()
    order.enqueue()
    jobs.advance("30s")
    (problem,) = problems(app)
    assert problem.what == "Workflows of /shop/order cannot enqueue their children"


def test_listings_omit_internal_queues(app, jobs):
    @app.workflow(max_running=1)
    def order(flow: raftq.Flow) -> None:
        flow.receive("approved")

    client = app.client
    client.configure("/shop/*", history="1d")
    handle, _waits_for_slot = order.enqueue(), order.enqueue()
    jobs.advance("10m")
    assert client.queues(exact=f"{order.queue}/raftq-slots")[0].tasks == 2
    listings = (
        client.queues(),
        client.queues(sort="tasks"),
        client.page(after=handle.id),
        client.durations(),
        client.problems(),
        client.workers(),
        client.settings(),
        client.search_history(),
        client.events(after="0"),
    )
    for listing in listings:
        assert "raftq-" not in repr(listing)


def test_advice_about_chores_names_their_function(app, jobs):
    @app.workflow
    def order(flow: raftq.Flow) -> None: ...

    client, chores = app.client, f"{order.queue}/raftq-chores"
    jobs.advance()
    client.configure("/shop/*", paused=True)
    dead, retried = (client.put(chores, {"type": "free", "slot": "s"}) for _ in range(2))
    client.dead_letter(dead, err="lost")
    client.modify(changes=[retried.change(err="refused")])
    jobs.advance("10m")
    assert (client.failures(), client.failures(retried=True)) == ([], [])
    assert "raftq-" not in repr(client.problems())
    assert [it.do for it in client.problems()] == [
        "fix the cause; then: raftq requeue /shop/order --error lost",
        "raftq queues resume '/shop/order/*'",
    ]


def test_timeline_shows_timeout_of_receive_as_cancelled_once_its_signal_has_come(app, jobs):
    @app.workflow
    def order(flow: raftq.Flow) -> None:
        flow.receive("approved", timeout="7d")
        flow.sleep("1d")

    handle = order.enqueue()
    jobs.advance("1s")
    handle.send("approved")
    jobs.advance()
    timeout, sleep = handle.read().steps
    assert (timeout.state, timeout.ended, sleep.state) == ("cancelled", sleep.started, "open")
    jobs.advance("25h")
    (record,) = app.client.search_history(id=handle.id).records
    assert [step.state for step in record.steps] == ["cancelled", "done"]


def test_receipt_of_a_signal_by_key_is_deleted_after_five_minutes(app, jobs):
    @app.workflow
    def order(flow: raftq.Flow) -> None:
        flow.receive("approved")

    order.options(key="7").enqueue()
    order.job("7").send("approved")
    for duration, count in (("4m", 1), ("2m", 0)):
        jobs.advance(duration)
        assert len(app.client.tasks(f"{order.queue}/gc=0/raftq-chores")) == count


def test_worker_logs_no_internal_queues_at_its_start(app, jobs, caplog):
    @app.workflow(max_running=1)
    def order(flow: raftq.Flow) -> None: ...

    with caplog.at_level("INFO", "raftq.worker"):
        jobs.advance()
    assert "working on /shop/order, /shop/schedules," in caplog.text
