"""Workflows and shared limits: children, undos, ``flow.map(…, group=)``, and calls that would bypass a limit."""

from functools import partial

import pytest

import raftq


@pytest.fixture
def partner(app):
    return app.limit("partner", rate_per_group="1/s")


@pytest.fixture
def call(app, jobs, partner, log):
    """A limited job that logs its argument, its group and its second."""
    start_ms = jobs.queue.clock.time_ms()

    @app.job(uses=partner, attempts=1)
    def call(item: str, prefix: str = "") -> str:
        second = (jobs.queue.clock.time_ms() - start_ms) // 1_000
        log.append((prefix + item, raftq.current_job().group, second))
        return item.upper()

    return call


def first_letter(item):
    return item[0]


async def map_async(call, flow):
    return await flow.map(call, ["a1", "b1", "a2"], group=first_letter)


MAPS = [
    map_async,
    lambda call, flow: flow.map(call, ["a1", "b1", "a2"], group=first_letter),
    lambda call, flow: flow.wait(flow.begin.map(call, ["a1", "b1", "a2"], group=first_letter)),
]


@pytest.mark.parametrize("body", MAPS)
def test_map_gives_each_child_group_of_its_item(app, jobs, call, log, body):
    handle = app.workflow(name="order")(partial(body, call)).options(group="own").enqueue()
    jobs.advance("5s")
    assert handle.result() == ["A1", "B1", "A2"]
    assert sorted(log) == [("a1", "a", 0), ("a2", "a", 1), ("b1", "b", 0)]


def test_map_continues_after_deploy_that_adds_group(app, jobs, call, log):
    options = {}

    @app.workflow
    def order(flow) -> list[str]:
        return flow.map(call, ["a", "b", "c"], concurrency=1, **options)

    handle = order.enqueue()
    jobs.advance()
    options["group"] = first_letter
    jobs.advance("5s")
    assert handle.result() == ["A", "B", "C"]
    assert [group for _, group, _ in log] == ["", "", "c"]


def test_limited_undo_waits_for_limit_in_group_of_undone_child(app, jobs, call, log):
    @app.workflow
    def order(flow) -> None:
        flow.options(undo=partial(call, prefix="undo ")).map(call, ["a"], group=first_letter)
        flow.options(undo=call.options(group="z"), attempts=2).step(str.lower, "B")
        flow.sleep("1h")

    handle = order.enqueue()
    jobs.advance()
    handle.cancel()
    jobs.advance("5s")
    assert handle.status().state == "cancelled"
    assert log == [("a", "a", 0), ("b", "z", 0), ("undo A", "a", 1)]


def test_limited_undo_that_has_failed_runs_again_after_requeue(app, jobs, partner, log):
    @app.job(uses=partner, attempts=1)
    def refund(receipt: str) -> None:
        log.append(receipt)
        if len(log) == 1:
            raise OSError("the refund has failed")

    @app.workflow
    def order(flow) -> None:
        flow.options(undo=refund).step(str.lower, "A")
        raise ValueError

    handle = order.enqueue()
    jobs.advance()
    assert "the refund has failed" in handle.status().error
    handle.requeue()
    jobs.advance("5s")
    assert log == ["a", "a"]


def test_limited_undo_survives_bulk_cancellation(app, jobs, call, log):
    @app.workflow
    def order(flow) -> None:
        flow.options(undo=call).child(call, "a")
        flow.compensate()

    order.options(group="acme").enqueue()
    jobs.advance()
    app.client.jobs.cancel(path="/shop", group="acme")
    jobs.advance("5s")
    assert [item for item, *_ in log] == ["a", "A"]


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda flow, call: flow.step(call, "a"), "write flow.child(call, …)"),
        (lambda flow, call: flow.step(partial(call, "a")), "write flow.child(call, …)"),
        (lambda flow, call: flow.step(lambda: call("a")), "or flow.child(call, …)"),
        (lambda _flow, call: call("a"), "would bypass the limit /shop/partner"),
        (lambda flow, call: flow.options(undo=partial(call, "a", "b")), "must take one result"),
        (lambda flow, call: flow.options(undo=call.options(replace=True)), "with replace="),
        (lambda flow, call: flow.map(call, ["a"], group="acme"), "write call.options(group=…)"),
        (lambda flow, call: flow.map(call, ["a", "b c"], group=str), "group='b c'"),
        (lambda flow, call: flow.options(undo=call).step(object), "its undo has not run"),
    ],
)
def test_flow_refuses_mistake_with_limited_job(app, jobs, call, log, mistake, message):
    handle = app.workflow(name="order", attempts=1)(lambda flow: mistake(flow, call)).enqueue()
    jobs.advance()
    assert message in handle.status().error
    assert log == []


@pytest.fixture
def estimates():
    """The function behind ``cost=`` of ``ask`` is the last item."""
    return [lambda words: {"tokens": len(words)}]


@pytest.fixture
def ask(app, log, estimates):
    """A job with a budget, which logs its estimate."""
    llm = app.limit("llm", budgets=[app.budget("tokens", unit="tokens")])

    @app.job(uses=llm, cost=lambda words: estimates[-1](words))  # noqa: PLW0108 - a test replaces it
    def ask(words: list[str]) -> list[str]:
        log.append(raftq.current_job().task.cost["tokens"])
        return [*words, "answer"]

    return ask


def test_child_enqueue_and_undo_have_cost_of_arguments_at_their_call(app, jobs, ask, log):
    @app.workflow
    async def chat(flow) -> None:
        words = ["a"]
        answer = flow.options(undo=ask).child(ask, words)
        words += ["b", "c"]
        await answer
        await flow.enqueue(ask, words)
        await flow.sleep("1s")
        raise raftq.Reject

    chat.enqueue()
    jobs.advance("2s")
    assert log == [1, 3, 2]


def test_replay_does_not_call_cost_of_recorded_child(app, jobs, ask, estimates):
    @app.workflow
    def chat(flow) -> list[str]:
        answer = flow.child(ask, ["a"])
        flow.sleep("1h")
        return answer

    handle = chat.enqueue()
    jobs.advance()
    estimates.append(lambda _words: 1 / 0)
    jobs.advance("1h")
    assert handle.result() == ["a", "answer"]


@pytest.mark.parametrize("is_first", [True, False])
def test_error_of_cost_fails_child_also_in_replay_after_fix(app, jobs, ask, estimates, is_first):
    @app.workflow
    def chat(flow) -> str:
        if not is_first:
            flow.step(int)
        try:
            flow.child(ask, ["a"])
        except ZeroDivisionError:
            flow.sleep("1h")
            return "failed"
        return "asked"

    estimates.append(lambda _words: 1 / 0)
    handle = chat.enqueue()
    jobs.advance()
    estimates.pop()
    jobs.advance("1h")
    assert handle.result() == "failed"
