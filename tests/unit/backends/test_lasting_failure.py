"""Work that keeps failing becomes a warning, and a loop survives it."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftq_cluster.backends import lasting_failure
from raftq_cluster.backends.api import BackendError
from raftq_cluster.backends.lasting_failure import FORGET_S, LASTING_S, LastingFailure
from raftq_cluster.backends.memory import MemoryBackend
from raftq_cluster.history import keeper
from raftq_cluster.service.queue_gc import Collector


def test_lasting_failure_warns_only_of_failures_in_a_row(caplog: pytest.LogCaptureFixture) -> None:
    now_s = 100.0
    failure = LastingFailure("it fails", lambda: now_s)
    failure.note("why")
    now_s += LASTING_S
    assert (failure.message, failure.warning) == ("it fails: why", "")
    failure.note("why")
    assert (failure.warning, caplog.messages) == ("it fails: why", ["it fails: why"])
    failure.clear()
    assert failure.warning == ""
    failure.note("why")
    assert failure.warning == ""


def test_lasting_failure_forgets_work_that_is_not_tried_again() -> None:
    now_s = 100.0
    failure = LastingFailure("it fails", lambda: now_s)
    for _ in range(2):
        now_s += LASTING_S
        failure.note("why")
    now_s += FORGET_S
    assert failure.warning == ""
    failure.note("why")
    assert failure.warning == ""


@pytest.mark.asyncio
async def test_collector_reports_a_bug_and_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.0)
    collector = Collector(MemoryBackend(), lambda _s: asyncio.sleep(0))
    monkeypatch.setattr(collector, "sweep", sweep := AsyncMock(side_effect=KeyError("/secret")))
    running = asyncio.create_task(collector.run())
    for _ in range(5):
        await asyncio.sleep(0)
    running.cancel()
    await asyncio.wait([running])
    assert sweep.await_count > 1
    assert collector.failure.warning.endswith("collected: internal error (KeyError)")


@pytest.mark.asyncio
async def test_history_warns_of_a_background_job_that_fails(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lasting_failure, "LASTING_S", 0.0)
    monkeypatch.setattr(keeper, "EXPIRY_INTERVAL_S", 0.0)
    backend = MemoryBackend()
    await backend.start()
    history = keeper.History(backend)
    monkeypatch.setattr(
        history, "expire", AsyncMock(side_effect=BackendError("unavailable", "why"))
    )
    await history.start()
    for _ in range(5):
        await asyncio.sleep(0)
    assert list(history.warnings()) == ["old records of the job history cannot be deleted: why"]
    await history.stop()
