"""Measuring the event loop's delay."""

import asyncio
import itertools
import re
import time

import pytest

from raftq_cluster.observability.loop_delay import MIN_LOGGED_DELAY_S, LoopDelay

pytestmark = pytest.mark.asyncio


async def measured(held_s: float) -> list[float]:
    """Delays up to the first one after the loop was held for so many seconds."""
    enough = asyncio.Event()
    delays: list[float] = []

    def observe(delay_s: float) -> None:
        delays.append(delay_s)
        enough.set()

    delay = LoopDelay(observe)
    delay.start()
    end_s = time.monotonic() + held_s
    while time.monotonic() < end_s:
        pass
    await enough.wait()
    delay.stop()
    return delays


@pytest.mark.slow
@pytest.mark.real_time
async def test_loop_delay_measures_blocked_loop_and_logs_after_startup(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.observability.loop_delay.STARTUP_S", 3600.0)
    assert max(await measured(MIN_LOGGED_DELAY_S * 2)) >= MIN_LOGGED_DELAY_S
    assert caplog.text == ""
    monkeypatch.setattr("raftq_cluster.observability.loop_delay.STARTUP_S", 0.0)
    assert max(await measured(MIN_LOGGED_DELAY_S * 2)) >= MIN_LOGGED_DELAY_S
    assert re.search(r"the event loop was \d+ ms late: it worked for \d+ ms", caplog.text)


async def test_loop_delay_is_non_negative_and_silent_when_idle(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq_cluster.observability.loop_delay.MIN_LOGGED_DELAY_S", 3600.0)
    delays = await measured(0.0)
    assert min(delays) >= 0.0
    assert caplog.text == ""


async def test_loop_delay_never_logs_negative_cpu_time(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The two clocks are not read at the same instant."""
    monkeypatch.setattr("raftq_cluster.observability.loop_delay.STARTUP_S", 0.0)
    monkeypatch.setattr("raftq_cluster.observability.loop_delay.MIN_LOGGED_DELAY_S", 0.0)
    monkeypatch.setattr(time, "thread_time", itertools.count(0, 0.0101).__next__)
    monkeypatch.setattr(time, "process_time", itertools.count(0, 0.01).__next__)
    await measured(0.0)
    assert "it worked for 10 ms, other threads for 0 ms" in caplog.text
