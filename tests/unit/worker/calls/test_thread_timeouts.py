"""Timeouts of handlers in threads: they are interrupted, and hold their tasks until they have ended."""

import asyncio
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, serving
from tests.support.waiting import until

from raftq import Context, Insert, Modification, Snooze, Task, Worker
from raftq.testing import ManualClock
from raftq.worker import execution
from raftq.worker.execution import STUCK_S
from raftq.worker.worker import control_of

pytestmark = [pytest.mark.usefixtures("waiting_threads"), pytest.mark.real_time]


class Blocking:
    """A handler that waits outside of Python code until the test releases it. Then it does what ``then`` says."""

    def __init__(self, then: Callable[[Context], Modification | None] = lambda _: None) -> None:
        self.contexts: list[Context] = []
        self.errors: list[BaseException] = []
        self.go_on = threading.Event()
        self.then = then

    def __call__(self, _task: Task, context: Context) -> Modification | None:
        self.contexts.append(context)
        try:
            self.go_on.wait(WAIT_TIMEOUT_S)
        except BaseException as error:
            self.errors.append(error)
            raise
        return self.then(context)


class Swallowing(Blocking):
    """The same, but it continues after the interruption."""

    def __call__(self, _task: Task, context: Context) -> Modification | None:
        try:
            super().__call__(_task, context)
        except BaseException:  # noqa: BLE001 - as some libraries do
            return self.then(context)
        return None


@pytest.fixture
def uninterruptible(monkeypatch):
    """No interruption reaches a handler, as if it had returned just before."""
    monkeypatch.setitem(sys.modules, "ctypes", None)


async def let_time_pass(clock: ManualClock, handler: Blocking) -> None:
    """Let the first task time out, and then let its handler end."""
    await until(lambda: handler.contexts)
    await clock.advance(5_000)
    handler.go_on.set()


@pytest.mark.asyncio
async def test_timeout_interrupts_cpu_bound_function(client, clock):
    has_begun, is_over = threading.Event(), threading.Event()

    def compute(_: Task) -> None:
        has_begun.set()
        while not is_over.is_set():
            pass

    await client.put("q", id="t")
    worker = Worker(client, "q", handler=compute, timeout=5.0)
    async with serving(worker):
        await until(has_begun.is_set)
        await clock.advance(5_000)
        await until(lambda: worker.stats.retried)
    is_over.set()
    task = await client.task("t")
    assert task.attempt == 1
    assert "WorkTimeoutError: timed out after 5 s" in task.err
    assert "in compute" in task.err


@pytest.mark.asyncio
@pytest.mark.slow
async def test_timeout_does_not_retry_task_until_function_returns(client, clock):
    handler = Blocking()
    await client.put("q", id="t")
    worker = Worker(client, "q", handler=handler, timeout=5.0, lease=6, concurrency=2)
    async with serving(worker):
        await until(lambda: handler.contexts)
        await clock.advance(60_000)  # ten leases
        assert handler.contexts[0].lost.is_set()
        assert (worker.stats.claimed, worker.stats.lost, worker.stats.retried) == (1, 0, 0)
        handler.go_on.set()
        await until(lambda: worker.stats.retried)
        await clock.advance(1_000)
        await until(lambda: worker.stats.done)
    assert len(handler.contexts) == 2


@pytest.mark.asyncio
@pytest.mark.usefixtures("uninterruptible")
async def test_timeout_commits_function_that_returns_uninterrupted(client, clock):
    handler = Blocking(lambda _: Modification(inserts=[Insert("out")]))
    await client.put("q")
    worker = Worker(client, "q", handler=handler, timeout=5.0)
    async with serving(worker):
        await let_time_pass(clock, handler)
        await until(lambda: worker.stats.done)
    assert len(await client.tasks("out")) == 1


def returns_early(context: Context) -> None:
    assert context.lost.is_set()


def puts_itself_off(context: Context) -> None:
    assert context.lost.wait()
    raise Snooze("1h")


@pytest.mark.parametrize("then", [returns_early, puts_itself_off])
@pytest.mark.asyncio
@pytest.mark.usefixtures("uninterruptible")
async def test_timeout_fails_function_that_stops_on_request(client, clock, then):
    handler = Blocking(then)
    await client.put("q")
    worker = Worker(client, "q", handler=handler, timeout=5.0)
    async with serving(worker):
        await let_time_pass(clock, handler)
        await until(lambda: worker.stats.retried)


@pytest.mark.asyncio
async def test_timeout_retries_error_raised_in_response_to_interrupt(client, clock):
    def give_up(_: Context) -> None:
        raise LookupError("half done")

    handler = Swallowing(give_up)
    await client.put("q", id="t")
    worker = Worker(client, "q")
    control_of(worker).handle("q", handler, retry_on=(ConnectionError,), timeout=5.0)
    async with serving(worker):
        await let_time_pass(clock, handler)
        await until(lambda: worker.stats.retried)
    assert "half done" in (await client.task("t")).err


@pytest.mark.parametrize("is_finishing", [False, True])
@pytest.mark.asyncio
async def test_shutdown_logs_and_abandons_stuck_function(
    client, clock, caplog, monkeypatch, is_finishing
):
    monkeypatch.setattr(execution, "CANCEL_S", 0.0)
    handler = Blocking()
    await client.put("q", id="t")
    worker = Worker(client, "q", handler=handler, timeout=5.0, drain=20.0)
    async with serving(worker) as running:
        await until(lambda: handler.contexts)
        await clock.advance(5_000 + round(STUCK_S * 1_000))
        assert "the function of task t is stuck" in caplog.text
        assert "raftq work --processes 1" in caplog.text
        (worker.stop_when_done if is_finishing else worker.stop)()
        await running
    handler.go_on.set()
    task = await client.task("t")
    assert (task.claimant, task.attempt, worker.stats.retried) == ("", 1, 1)


@pytest.mark.asyncio
async def test_shutdown_releases_task_after_finally_block(client, clock, monkeypatch):
    monkeypatch.setattr(execution, "CANCEL_S", WAIT_TIMEOUT_S)
    has_begun, cleans_up, go_on = threading.Event(), threading.Event(), threading.Event()

    def work(_: Task) -> None:
        try:
            has_begun.set()
            while True:
                pass
        finally:
            cleans_up.set()
            go_on.wait(WAIT_TIMEOUT_S)

    await client.put("q", id="t")
    worker = Worker(client, "q", handler=work)
    async with serving(worker) as running:
        await until(has_begun.is_set)
        worker.stop_now()
        await until(cleans_up.is_set)
        await clock.advance(0)
        assert worker.stats.released == 0
        go_on.set()
        await running
    assert worker.stats.released == 1


@pytest.mark.asyncio
@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_shutdown_commits_only_uninterrupted_function(
    client, monkeypatch, request, is_interrupted
):
    if not is_interrupted:
        request.getfixturevalue("uninterruptible")
    monkeypatch.setattr(execution, "CANCEL_S", WAIT_TIMEOUT_S)
    handler = Swallowing()
    await client.put("q")
    worker = Worker(client, "q", handler=handler)
    async with serving(worker) as running:
        await until(lambda: handler.contexts)
        worker.stop_now()
        await until(lambda: control_of(worker).active_runs[0].lease.end_reason)
        await asyncio.sleep(0)  # the function is interrupted in the next turn
        handler.go_on.set()
        await running
    assert (worker.stats.done, worker.stats.released) == ((0, 1) if is_interrupted else (1, 0))


@pytest.mark.asyncio
@pytest.mark.usefixtures("uninterruptible")
async def test_shutdown_waits_for_commit_of_late_function(client, clock, monkeypatch):
    handler, modify = Blocking(), client.modify
    is_committing, may_commit = asyncio.Event(), asyncio.Event()

    async def modify_later(**parts: Any) -> object:
        is_committing.set()
        await may_commit.wait()
        return await modify(**parts)

    await client.put("q")
    monkeypatch.setattr(client, "modify", modify_later)
    worker = Worker(client, "q", handler=handler, timeout=5.0)
    async with serving(worker) as running:
        await until(lambda: handler.contexts)
        await clock.advance(5_000 + round(STUCK_S * 1_000))
        handler.go_on.set()
        await until(is_committing.is_set)
        worker.stop()
        await clock.advance(0)
        assert not running.done()
        may_commit.set()
        await running
    assert worker.stats.done == 1


@pytest.mark.asyncio
async def test_lost_lease_interrupts_function(client, clock):
    handler = Blocking()
    task = await client.put("q")
    worker = Worker(client, "q", handler=handler, lease=6)
    async with serving(worker):
        await until(lambda: handler.contexts)
        await client.delete(handler.contexts[0].task)
        await clock.advance(3_000)
        handler.go_on.set()
        await until(lambda: handler.errors)
        await until(lambda: worker.stats.lost)
    assert task.id == handler.contexts[0].task.id


@pytest.mark.asyncio
@pytest.mark.usefixtures("uninterruptible")
async def test_timeout_without_ctypes_keeps_task_until_function_returns(client, clock):
    handler = Blocking(returns_early)
    await client.put("q")
    worker = Worker(client, "q", handler=handler, timeout=5.0)
    async with serving(worker):
        await let_time_pass(clock, handler)
        await until(lambda: worker.stats.retried)
    assert not handler.errors
