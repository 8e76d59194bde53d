"""A failed workflow keeps a signal for its requeue, or tells the sender that it cannot."""

import pytest
from tests.support.client.raftq_command import Opened, invoke

import raftq
from raftq_cluster.core.rules import FIRST

add = raftq.Signal("add", int, reply=int)


def use_first_format(jobs):
    jobs.queue._node._backend._machine.rules = FIRST


@pytest.fixture
def order(app, log):
    """Fails at a step while ``log`` is empty, and can be requeued."""

    @app.workflow(attempts=1)
    def order(flow) -> int:
        flow.step(lambda: log[0])
        return flow.receive("paid", int)

    return order


@pytest.fixture
def undone(app, jobs, log):
    """The handle of a workflow that has answered an update, and has failed after an undo. It needs a fork."""

    @app.workflow(attempts=1)
    def purchase(flow) -> int:
        flow.receive(add).reply(7)
        flow.options(undo=str).step(str, "charged")
        flow.step(lambda: log[0])
        return flow.receive("paid", int)

    handle = purchase.options(key="k").enqueue()
    handle.update(add, 1, id="first")
    assert handle.status().state == "failed"
    return handle


def test_send_stores_signal_once_for_requeue(jobs, order, log):
    handle = order.options(key="k").enqueue()
    jobs.advance()
    assert order.job("k").send("paid", 995, id="a")
    with pytest.raises(raftq.SignalTimeout, match="requeue"):
        handle.send("paid", 995, id="a", wait="5s")
    log.append("up")
    handle.requeue()
    jobs.advance()
    assert handle.result() == 995
    assert [signal.state for signal in handle.read().signals] == ["consumed"]


def test_send_to_dead_letter_is_limited_like_any_other(jobs, order):
    handle = order.enqueue()
    jobs.advance()
    assert all(handle.send("paid", "x" * 250_000) for _ in range(4))
    with pytest.raises(raftq.Overloaded, match="max_unread_bytes"):
        handle.send("paid", "x" * 250_000)


def test_send_returns_false_for_dead_letters_in_first_format(jobs, order, undone):
    use_first_format(jobs)
    handle = order.enqueue()
    jobs.advance()
    assert (handle.send("paid", 995), undone.send("paid", 995)) == (False, False)
    with pytest.raises(raftq.SignalDropped, match="has failed"):
        handle.send("paid", 995, wait="5s")


def test_update_is_not_called_dropped_while_it_may_be_in_inbox_in_first_format(app, jobs, order):
    use_first_format(jobs)
    handle = order.enqueue()
    handle.send(add, 1, id="a")
    app.client.modify(changes=[app.client.task(handle.id).change(queue=order.dead_letter_queue)])
    with pytest.raises(raftq.OutcomeUnknown, match="inbox"):
        handle.update(add, 1, id="a")


@pytest.mark.parametrize("wait", [0, "5s"])
def test_signal_is_refused_with_409_if_workflow_needs_fork(app, undone, wait):
    with pytest.raises(raftq.DependencyError, match=f"raftq fork {undone.id}"):
        app.client.workflows.signal("paid", 995, id=undone.id, wait=wait)


def test_handle_raises_signal_dropped_if_workflow_needs_fork(undone):
    for call in (
        lambda: undone.send("paid", 995),
        lambda: undone.send("paid", 995, wait="5s"),
        lambda: undone.update(add, 2),
        lambda: undone.function.options(key="k").with_start().send("paid", 995),
    ):
        with pytest.raises(raftq.SignalDropped, match="needs a fork"):
            call()


def test_update_retry_gets_its_reply_although_workflow_needs_fork(undone):
    assert undone.update(add, 1, id="first") == 7


def test_send_retry_with_same_id_reaches_fork(jobs, undone, log):
    with pytest.raises(raftq.SignalDropped):
        undone.function.job("k").send("paid", 995, id="a")
    log.append("up")
    fork = undone.fork()
    assert undone.function.job("k").send("paid", 995, id="a")
    jobs.advance()
    assert fork.result() == 995


def test_modify_commits_although_its_signal_needs_a_fork(app, undone):
    post = raftq.Post("paid", 995, id=undone.id)
    done = app.client.modify(deletes=[app.client.put("/q")], posts=[post])
    assert ([it.accepted for it in done.posted], app.client.tasks("/q")) == ([False], [])


def test_send_command_reports_signal_as_dropped_if_workflow_needs_fork(jobs, undone):
    ran = invoke(Opened(jobs.queue), "send", undone.id, "paid")
    assert (ran.code, ran.err.startswith("dropped: "), "raftq fork" in ran.err) == (4, True, True)
