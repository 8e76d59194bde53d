"""A step's result that needs a return type hint is stored, and the workflow waits for code that has one."""

import asyncio
from decimal import Decimal
from typing import Any

import pytest
from tests.unit.workflows.deploys import deploy, pass_an_hour

import raftq


@pytest.fixture
def stock(log):
    def make(hint=None):
        def stock():
            log.append("counted")
            return {7: 3}

        if hint is not None:
            stock.__annotations__["return"] = hint
        return stock

    return make


@pytest.mark.parametrize(("hint", "expected"), [(dict[int, int], 3), (Any, 0), (dict, 0)])
@pytest.mark.parametrize("is_async", [False, True])
def test_step_runs_once_and_its_workflow_waits_for_a_hint(
    app, jobs, log, stock, is_async, hint, expected
):
    def release(step):
        async def awaits(flow) -> int:
            return (await flow.options(undo=log.append).step(step)).get(7, 0)

        def blocks(flow) -> int:
            return flow.options(undo=log.append).step(step).get(7, 0)

        return deploy(app, awaits if is_async else blocks)

    handle = release(stock()).enqueue()
    jobs.advance("10s")
    assert "step 1, " in handle.status().error
    assert "hint" in handle.status().error
    with pytest.raises(raftq.CodeChanged, match="hint"):
        handle.check()
    release(stock(hint)).job(id=handle.id).check()
    jobs.advance("1m")
    assert (handle.result(), log) == (expected, ["counted"])


def test_workflow_continues_as_if_the_step_had_ended_after_the_deploy(app, jobs, log, stock):
    def release(step):
        async def order(flow) -> None:
            await flow.step(step)
            flow.retire_patch("old")
            log.append(flow.patched("new"))
            with pytest.raises(TimeoutError):
                await flow.receive("go", timeout="1d")

        return deploy(app, order)

    handle = release(stock()).enqueue()
    pass_an_hour(jobs)
    assert handle.status().state == "failed"
    release(stock(Any))
    handle.requeue()
    jobs.advance("2d")
    assert handle.status().state == "finished"
    assert log == ["counted", True, True]


def test_steps_beside_it_are_not_interrupted(app, jobs, log, stock):
    is_counted = asyncio.Event()

    async def charge() -> None:
        await is_counted.wait()
        log.append("charged")

    async def tell() -> None:
        is_counted.set()

    def release(step):
        async def later(flow):
            await flow.step(abs, 1)
            await flow.step(abs, 2)
            await flow.step(tell)

        async def order(flow) -> None:
            await asyncio.gather(flow.step(step), flow.step(charge), flow.step(step), later(flow))

        return deploy(app, order)

    handle = release(stock()).enqueue()
    jobs.advance("10s")
    assert sorted(log) == ["charged", "counted", "counted"]
    release(stock(Any))
    jobs.advance("1m")
    assert (handle.status().state, len(log)) == ("finished", 3)


def test_cancellation_undoes_the_step_once_it_has_a_hint(app, jobs, log, stock):
    def release(step):
        async def order(flow) -> None:
            await flow.options(undo=log.append).step(step)
            await flow.receive("go")

        return deploy(app, order)

    handle = release(stock()).enqueue()
    jobs.advance()
    handle.cancel()
    release(stock(dict[int, int]))
    jobs.advance("1m")
    assert (handle.status().state, log) == ("cancelled", ["counted", {7: 3}])


def test_result_of_an_undo_needs_no_hint(app, jobs, log):
    @app.workflow
    async def order(flow) -> None:
        await flow.options(undo=lambda _: log.append("refunded") or Decimal(1)).step(abs, 1)
        await flow.compensate()
        await flow.sleep("1h")

    handle = order.enqueue()
    jobs.advance("1h")
    assert (handle.status().state, log) == ("finished", ["refunded"])


def test_lambda_is_replaced_by_a_function_with_its_name(app, jobs, log):
    def price() -> Decimal:
        raise AssertionError

    def release(name):
        async def order(flow) -> Decimal:
            step = price if name else lambda: Decimal("9.95")
            return 2 * await flow.options(name=name).step(step)

        return deploy(app, order)

    handle = release("").enqueue()
    jobs.advance()
    release(handle.read().steps[0].name)
    jobs.advance("1m")
    assert handle.result() == Decimal("19.90")


def test_result_stays_ahead_of_a_timeout_that_it_has_beaten(app, jobs, stock):
    def release(step):
        async def order(flow) -> int:
            async with asyncio.timeout(60):
                return len(await flow.step(step))

        return deploy(app, order)

    handle = release(stock()).enqueue()
    jobs.advance("5m")
    release(stock(Any))
    jobs.advance("1m")
    assert handle.result() == 1


def test_workflow_stays_stopped_if_the_step_has_also_changed_a_variable(app, jobs):
    def release(hints):
        async def order(flow) -> None:
            sent = []

            def mail():
                sent.append("ada")
                return Decimal(1)

            mail.__annotations__ = hints
            await flow.step(mail)

        return deploy(app, order)

    handle = release({}).enqueue()
    jobs.advance()
    release({"return": Decimal})
    jobs.advance("1m")
    assert "variable sent" in handle.status().error


def test_fork_reuses_a_withheld_result(app, jobs, log, stock):
    def release(step):
        async def order(flow) -> None:
            await asyncio.gather(flow.step(step), flow.step(abs, 1))

        return deploy(app, order)

    handle = release(stock()).enqueue()
    jobs.advance()
    assert "raftq fork" not in handle.status().error
    release(stock(Any))
    fork = handle.fork(step=2)
    jobs.advance()
    assert (fork.status().state, log) == ("finished", ["counted"])


def test_results_that_need_an_entry_each_are_not_computed_again(app, jobs, log):
    def release(hints):
        def scan():
            log.append("scanned")
            return bytes(500_000)

        async def order(flow) -> None:
            await asyncio.gather(flow.step(scan), flow.step(scan))

        scan.__annotations__ = hints
        return deploy(app, order)

    handle = release({}).enqueue()
    jobs.advance()
    release({"return": bytes})
    jobs.advance("1m")
    assert (handle.status().state, log) == ("finished", ["scanned"] * 2)
