"""A body reaches the cluster only through its flow, and does the same whether or not it has stayed in memory."""

import asyncio
from unittest import mock

import pytest
from tests.unit.workflows.deploys import deploy
from tests.unit.workflows.reported_problems import problems

import raftq
from raftq.client.sync_client import bridge_of
from raftq.workflows.execution import replay_cache

ASYNC_CALLS = {
    "asend": lambda order: order.job("7").asend("paid"),
    "astatus": lambda order: order.job("7").astatus(),
    "acancel": lambda order: order.job("7").acancel(),
    "aresult": lambda order: order.job("7").aresult(),
    "astream": lambda order: anext(order.job("7").astream()),
    "alist": lambda order: order.alist(),
    "aenqueue": lambda order: order.aenqueue(),
    "AsyncClient": lambda order: bridge_of(order.app.client).open_async().put("/other", 1),
}
CALLS = {
    "send": lambda order: order.job("7").send("paid"),
    "cancel": lambda order: order.job("7").cancel(),
    "list": lambda order: order.list(),
    "enqueue": lambda order: order.enqueue(),
    "connection": lambda order: order.options(connection=mock.Mock()).enqueue(),
    "Client": lambda order: order.app.client.put("/other", 1),
}


@pytest.fixture
def order(app):
    @app.workflow
    async def order(flow) -> None:
        await flow.receive("paid")

    return order


@pytest.mark.parametrize("name", [*ASYNC_CALLS, *CALLS])
def test_body_cannot_reach_the_cluster_without_its_flow(app, jobs, order, name):
    async def awaiting(_flow) -> None:
        await ASYNC_CALLS[name](order)

    def blocking(_flow) -> None:
        CALLS[name](order)

    other = order.options(key="7").enqueue()
    handle = app.workflow(blocking if name in CALLS else awaiting).enqueue()
    jobs.advance()
    with pytest.raises(raftq.JobFailed, match=r"MisuseError.*flow\.step\(handle\.send"):
        handle.result(0)
    assert (other.status().state, other.read().signals) == ("suspended", [])


def test_step_signals_another_workflow_once(app, jobs, order):
    @app.workflow
    def payment(flow) -> None:
        flow.step(order.job("7").send, "noted", id=str(flow.uuid()))
        flow.sleep("2s")

    other, handle = order.options(key="7").enqueue(), payment.enqueue()
    jobs.advance("5s")
    assert (handle.status().state, len(other.read().signals)) == ("finished", 1)


def test_send_with_wait_raises_in_a_job_and_sends_nothing(app, jobs, order):
    @app.job(attempts=3, keep="1h")
    def pay() -> None:
        order.job("7").send("paid", wait="3s")

    other, job = order.options(key="7").enqueue(), pay.enqueue()
    jobs.advance()
    with pytest.raises(raftq.JobFailed, match="without wait="):
        job.result(0)
    assert other.read().signals == []


@pytest.mark.parametrize("timeout", [None, "30d"])
@pytest.mark.parametrize("repair", ["cancel", "return", "step"])
def test_problems_report_deadlocked_body_until_it_is_repaired(app, jobs, log, timeout, repair):
    release = "broken"

    async def order(flow) -> None:
        await flow.options(undo=log.append).step(str, "charge")
        if release == "step":
            await flow.step(log.append, "ship")
        elif release != "return":
            await asyncio.Event().wait()

    handle = deploy(app, order, timeout=timeout).enqueue()
    jobs.advance("90s")
    (problem,) = problems(app)
    assert "deadlocked" in problem.what
    assert "deadlocked" in handle.status().reason
    release = repair
    if repair == "cancel":
        handle.cancel()
    jobs.advance("1m")
    assert (problems(app), log) == ([], {"cancel": ["charge"], "step": ["ship"]}.get(repair, []))
    assert handle.status().state == ("cancelled" if repair == "cancel" else "finished")
    handle.check()


def test_body_continues_after_waiting_for_a_semaphore_of_another_workflow(app, jobs):
    semaphore = asyncio.Semaphore()

    @app.workflow
    async def order(flow) -> None:
        async with semaphore:
            await flow.step(str)

    handles = [order.enqueue(), order.enqueue()]
    jobs.advance("2m")
    assert [handle.status().state for handle in handles] == ["finished"] * 2


@pytest.mark.parametrize("min_events", [1, 100], ids=["in memory", "replayed"])
def test_step_gets_its_original_arguments_in_each_attempt(app, jobs, log, monkeypatch, min_events):
    monkeypatch.setattr(replay_cache, "REPLAYED_IN_TESTS", min_events)

    def take(account: dict[str, int]) -> dict[str, int]:
        account["credits"] -= 10
        log.append(account["credits"])
        if len(log) % 3:
            raise OSError if len(log) % 3 == 1 else raftq.Snooze("1s")
        return account

    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=take).step(take, account={"credits": 100})
        await flow.compensate()

    order.enqueue()
    jobs.advance("1m")
    assert log == [90] * 3 + [80] * 3


def test_body_gets_the_original_result_of_a_job_argument_at_each_replay(app, jobs):
    @app.job(keep="1h")
    def names() -> list[str]:
        return ["ada", "bob"]

    @app.workflow
    def order(flow, job: raftq.Job) -> str:
        last = job.result().pop()
        flow.sleep("1s")
        return last

    handle = order.enqueue(names.enqueue())
    jobs.advance("2s")
    assert handle.result() == "bob"
