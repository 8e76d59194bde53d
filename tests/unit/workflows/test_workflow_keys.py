"""A key means the same in every verb, also while it has several runs."""

import pytest

import raftq


@pytest.fixture
def invoice(app):
    @app.workflow(keep="1m")
    async def invoice(flow):
        flow.progress = "open"
        return await flow.receive("paid", int)

    return invoice.options(key="k", replace=True)


@pytest.mark.parametrize(
    ("pause", "state"), [(0, "suspended"), ("4m", "suspended"), ("5m", "finished")]
)
def test_send_ignores_repeated_id_for_next_workflow_of_key(jobs, invoice, pause, state):
    invoice.enqueue()
    invoice.job("k").send("paid", 5, id="evt")
    jobs.advance(pause)
    second = invoice.enqueue()
    assert invoice.job("k").send("paid", 5, id="evt")
    jobs.advance()
    assert second.status().state == state


def test_send_with_wait_reports_what_became_of_first_copy(jobs, invoice):
    first, by_key = invoice.enqueue(), invoice.job("k")
    by_key.send("paid", 5, id="evt", wait=1)
    second = invoice.enqueue()
    assert by_key.send("paid", 5, id="evt", wait=1)
    assert by_key.id == first.id
    by_key.send("paid", 6, id="other", wait=1)
    assert second.result() == 6


def test_send_delivers_id_that_was_not_accepted_before(jobs, invoice):
    assert not invoice.job("k").send("paid", 5, id="evt")
    invoice.enqueue().cancel()
    assert not invoice.job("k").send("paid", 5, id="evt")
    second = invoice.enqueue()
    invoice.job("k").send("paid", 5, id="evt", wait=1)
    assert second.result() == 5


def test_send_delivers_repeated_id_to_fork(app, jobs, log):
    @app.workflow
    async def order(flow):
        await flow.step(log.append, "began")
        await flow.step(log.append, await flow.receive("paid"))
        raise OSError

    first = order.options(key="k").enqueue()
    order.job("k").send("paid", 5, id="evt", wait=1)
    first.fork(1)
    order.job("k").send("paid", 5, id="evt", wait=1)
    assert log == ["began", 5, "began", 5]


def test_cancel_by_key_ends_all_unfinished_runs(jobs, invoice):
    first = invoice.enqueue()
    jobs.advance()
    replacement = invoice.enqueue()
    assert invoice.job("k").cancel()
    assert invoice.job("k").status().state != "cancelled"
    jobs.advance()
    assert {it.status().state for it in (first, replacement, invoice.job("k"))} == {"cancelled"}
    assert not invoice.job("k").cancel()


def test_cancel_by_key_stops_running_job_and_its_replacement(app, jobs):
    sync = app.job(name="sync")(lambda: None).options(key="k", replace=True)
    first = sync.enqueue()
    app.client.claim(sync.queue)
    replacement = sync.enqueue()
    assert sync.job("k").cancel()
    assert (first.status().state, replacement.status().state) == ("cancelled", "cancelled")


@pytest.mark.parametrize("replacement_is", ["blocked", "cancelled", "gone"])
def test_key_names_running_workflow_whatever_became_of_replacement(jobs, invoice, replacement_is):
    first = invoice.enqueue()
    jobs.advance()
    replacement = invoice.enqueue()
    if replacement_is != "blocked":
        replacement.cancel()
    jobs.advance("2m" if replacement_is == "gone" else 0)
    assert invoice.job("k").status().progress == "open"
    assert invoice.job("k").read().id == first.id
    assert invoice.job("k").cancel()
    jobs.advance()
    assert first.status().state == "cancelled"


def test_after_key_waits_for_all_its_runs(app, jobs, invoice):
    invoice.enqueue()
    jobs.advance()
    invoice.enqueue()
    report = (
        app.job(name="report", keep="1h")(lambda: None).options(after=[invoice.job("k")]).enqueue()
    )
    for state in ("blocked", "finished"):
        invoice.job("k").send("paid", 5, wait=1)
        assert report.status().state == state


@pytest.mark.parametrize("verb", ["enqueue", "child"])
@pytest.mark.parametrize(
    ("state", "is_replaced"),
    [("failed", True), ("cancelled", True), ("finished", False), ("scheduled", False)],
)
def test_flow_treats_key_in_use_like_enqueue(app, jobs, verb, state, is_replaced):
    sent = []

    @app.job(keep="1h")
    def mail(text: str):
        sent.append(text)
        if text == "failed":
            raise raftq.Reject(text)

    @app.workflow
    async def notify(flow):
        await getattr(flow, verb)(mail.options(key="u"), "new")

    old = mail.options(key="u", delay="1h" if state == "scheduled" else 0).enqueue(state)
    if state == "cancelled":
        old.cancel()
    jobs.advance()
    assert old.status().state == state
    notify.enqueue()
    jobs.advance()
    assert ("new" in sent) == is_replaced


@pytest.fixture
def charge(app, log):
    @app.job(keep="1d")
    def charge() -> None:
        log.append("charge")

    return charge.options(key="order-7")


def test_enqueue_with_undo_stops_fork_until_compensated_job_frees_its_key(app, jobs, log, charge):
    outages = [raftq.Reject("no carrier")]

    def ship() -> None:
        if outages:
            raise outages.pop()
        log.append("ship")

    @app.workflow
    async def order(flow):
        await flow.options(undo=lambda _id: log.append("refund")).enqueue(charge)
        await flow.sleep("10s")
        await flow.step(ship)

    handle = order.enqueue()
    jobs.advance("1m")
    fork = handle.fork()
    jobs.advance("1d")
    assert log == ["charge", "refund"]
    assert "catch DependencyError" in fork.status().error
    fork.requeue()
    jobs.advance("1m")
    assert log == ["charge", "refund", "charge", "ship"]


@pytest.mark.parametrize(("has_undo", "result"), [(True, "caught"), (False, "")])
def test_enqueue_of_duplicate_raises_only_with_undo(app, jobs, log, charge, has_undo, result):
    @app.workflow
    def order(flow) -> str:
        try:
            return (flow.options(undo=log.append) if has_undo else flow).enqueue(charge)
        except raftq.DependencyError:
            flow.compensate()
            return "caught"

    charge.enqueue()
    handle = order.enqueue()
    jobs.advance()
    assert handle.result() == result
    assert log == ["charge"]


@pytest.fixture
def parent(app):
    @app.workflow(keep="1m")
    async def build(flow) -> str:
        return "built"

    @app.workflow
    async def parent(flow) -> str:
        return await flow.child(build.options(key="k", delay="1m"))

    return parent


def test_requeue_starts_child_workflow_whose_key_was_in_use(jobs, parent):
    parent.enqueue()
    jobs.advance()
    second = parent.enqueue()
    jobs.advance("5m")
    second.requeue()
    jobs.advance("1m")
    assert second.result() == "built"


def test_requeue_says_that_child_workflow_may_have_been_cancelled(app, jobs, parent):
    handle = parent.enqueue()
    jobs.advance()
    app.functions["/shop/build"].job("k").cancel()
    jobs.advance()
    with pytest.raises(raftq.InvalidRequest, match="was cancelled, has expired"):
        handle.requeue()
