"""Separate calls of ``InMemoryApp.advance`` continue a long workflow, unless the test has replaced code in between."""

import asyncio
import sys

import pytest

import raftq
from raftq.testing import InMemoryApp
from raftq.workflows.execution import replay_cache


@pytest.fixture(autouse=True)
def _short_workflows_count_as_long(monkeypatch):
    monkeypatch.setattr(replay_cache, "REPLAYED_IN_TESTS", 4)


async def fetch() -> str:
    return "real"


async def fake_fetch() -> str:
    return "fake"


async def unavailable() -> str:
    raise raftq.Snooze("10s")


def looping(passes: list[str], duration: str = "1m"):
    """Return a workflow function that logs each step that it passes, whether the step has run or was replayed."""

    async def poll(flow) -> None:
        try:
            while True:
                passes.append(await flow.options(name="fetch").step(fetch))
                await flow.sleep(duration)
        finally:
            passes.append("closed")

    return poll


def advance(jobs, times: int, duration: str = "1m") -> None:
    jobs.advance()
    for _ in range(times):
        jobs.advance(duration)


def test_advance_replays_a_short_workflow_in_each_call(app, jobs, log):
    app.workflow(looping(log)).enqueue()
    advance(jobs, 1)
    assert log[:4] == ["real", "closed", "real", "real"]


def test_advance_replays_after_the_workflow_function_is_replaced(app, jobs, log):
    async def changed(flow) -> None:
        await flow.sleep("1m")

    handle = (poll := app.workflow(looping(log))).enqueue()
    advance(jobs, 3)
    poll.function = changed
    jobs.advance("1m")
    assert handle.read().waits.problem.code == "code_changed"


def test_advance_retries_a_step_without_the_mock_that_was_removed(app, jobs, log, monkeypatch):
    app.workflow(looping(log)).enqueue()
    advance(jobs, 3)
    with monkeypatch.context() as patch:
        patch.setattr(sys.modules[__name__], "fetch", unavailable)
        jobs.advance("1m")
    monkeypatch.setattr(sys.modules[__name__], "fetch", fake_fetch)
    jobs.advance("10s")
    assert "fake" in log


def test_in_memory_app_closes_waiting_workflows_at_its_end(app, log):
    with InMemoryApp(app) as jobs:
        app.workflow(looping(log)).enqueue()
        advance(jobs, 3)
    assert log[-1] == "closed"


def test_aadvance_continues_a_def_workflow_in_another_event_loop(app, jobs, log):
    @app.workflow
    def poll(flow) -> None:
        for _ in range(4):
            log.append(flow.step(fetch))
            flow.sleep("1m")

    handle = poll.enqueue()
    advance(jobs, 2)
    log.clear()
    for _ in range(2):
        asyncio.run(jobs.aadvance("1m"))
    assert (handle.result(), log) == (None, ["real"])


@pytest.mark.parametrize(("duration", "replayed"), [("1m", 1), ("1h", 1 + 2 + 3 + 4 + 8)])
def test_advance_does_not_replay_a_long_workflow_in_each_call(app, jobs, log, duration, replayed):
    app.workflow(looping(log, duration)).enqueue()
    advance(jobs, 12, duration)
    assert log.count("real") == 13 + replayed
