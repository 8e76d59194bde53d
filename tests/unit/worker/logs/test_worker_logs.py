"""Worker logs: one line per task, even if logging is not configured."""

import asyncio
import logging
import traceback
from contextvars import copy_context
from datetime import UTC, datetime, timedelta

import pytest

import raftq
from raftq.testing import ManualClock, MemoryQueue
from raftq.worker.logs.logs import DoneLog, TaskLog, logging_to_stderr
from raftq.worker.worker import log_outages


async def work(clock: ManualClock, queue: MemoryQueue, *values: int) -> None:
    """Work on a task for each value: 1 divided by it, tried twice."""

    async def divide(task: raftq.Task) -> None:
        assert 1 / task.value

    async with queue.async_client() as client:
        await client.put_many(raftq.Insert("/a", value) for value in values)
        worker = raftq.Worker(client, "/a", handler=divide, attempts=2)
        running = asyncio.create_task(worker.serve())
        await clock.advance(60_000)
        worker.stop()
        await running


@pytest.mark.asyncio
async def test_worker_logs_one_line_per_task_outcome(caplog: pytest.LogCaptureFixture) -> None:
    clock = ManualClock()
    with caplog.at_level(logging.INFO, "raftq.worker"):
        await work(clock, MemoryQueue(clock=clock), 1, 0)
    lines = [record.getMessage() for record in caplog.records if "task " in record.getMessage()]
    done, retried, moved = sorted(lines, key=lambda line: ("permanently" in line, "failed" in line))
    assert done.endswith("of /a done in 0.000 s")
    assert "failed, attempt 1; retrying in " in retried
    assert "failed permanently and was moved to /a/err: ZeroDivisionError" in moved
    assert caplog.messages[-1] == "stopped: claimed 3, done 1, retried 1, moved 1"


@pytest.mark.asyncio
async def test_failure_log_has_exc_info_without_worker_frames(
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock = ManualClock()
    await work(clock, MemoryQueue(clock=clock), 0)
    retried, moved = caplog.records
    for record in retried, moved:
        assert record.exc_info
        kind, _, frames = record.exc_info
        assert (kind, [frame.name for frame in traceback.extract_tb(frames)]) == (
            ZeroDivisionError,
            ["divide"],
        )
    assert "Traceback" not in moved.getMessage()


@pytest.mark.asyncio
async def test_retry_error_is_logged_without_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def ask(_task: raftq.Task) -> None:
        raise raftq.RetryError("not ready")

    clock = ManualClock()
    async with MemoryQueue(clock=clock).async_client() as client:
        await client.put("/a")
        worker = raftq.Worker(client, "/a", handler=ask, attempts=2)
        running = asyncio.create_task(worker.serve())
        await clock.advance(60_000)
        worker.stop()
        await running
    retried, moved = caplog.records
    assert retried.getMessage().endswith(": not ready")
    assert (retried.exc_info, bool(moved.exc_info)) == (None, True)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("error", "text"),
    [
        (
            raftq.Snooze("30d"),
            "it can run again in 30d0h",
        ),  # like a workflow that waits for a signal
        (raftq.RetryError("busy", delay="2h"), "retrying in 2h00m: busy"),
        (raftq.RetryError("busy", delay="1500ms"), "retrying in 1.5 s: busy"),
    ],
)
async def test_task_log_shows_long_delays_in_larger_units(
    caplog: pytest.LogCaptureFixture, error: Exception, text: str
) -> None:
    async def postpone(_task: raftq.Task) -> None:
        raise error

    async with MemoryQueue(clock=ManualClock()).async_client() as client:
        await client.put("/a")
        with caplog.at_level(logging.INFO, "raftq.worker"):
            await raftq.Worker(client, "/a", handler=postpone, max_tasks=1).serve()
    assert text in caplog.text


@pytest.mark.asyncio
@pytest.mark.parametrize(("level", "lines"), [(logging.INFO, 100), (logging.DEBUG, 250)])
async def test_done_log_summarizes_above_100_tasks_per_second(
    caplog: pytest.LogCaptureFixture, level: int, lines: int
) -> None:
    clock = ManualClock()
    log = DoneLog(clock)
    async with MemoryQueue(clock=clock).async_client() as client:
        task = await client.put("/a")
    of_task = TaskLog(task, copy_context())
    with caplog.at_level(level, "raftq.worker"):
        for _ in range(250):
            log.add(of_task, -0.1)
        await clock.advance(1_000)
        log.add(of_task, 0.8)
        log.log_omitted()
    said = [record.getMessage() for record in caplog.records]
    assert sum(line.endswith("of /a done in 0.100 s") for line in said) == lines
    rest = ["150 more tasks done, too many for a line each"] if lines == 100 else []
    assert said[lines:] == [*rest, f"task {task.id} of /a done in 0.200 s"]


def test_logging_to_stderr_applies_without_logging_config(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    log = logging.getLogger("raftq.worker")
    with logging_to_stderr():  # pytest has handlers of its own
        log.info("unseen")
    monkeypatch.setattr(logging.Logger, "hasHandlers", lambda _: False)
    monkeypatch.setattr(logging.root, "handlers", [])
    with logging_to_stderr():
        logging.warning("of a job")  # noqa: LOG015 - this adds a handler if there is none
        log.info("seen")
    log.info("unseen")
    lines = capsys.readouterr().err.splitlines()
    assert [line.split(" ", 1)[1] for line in lines] == ["of a job", "seen"]
    written = datetime.fromisoformat(lines[0].split(" ")[0])
    # With its zone, as the nodes write it.
    assert abs(written - datetime.now(UTC)) < timedelta(minutes=1)


def test_logging_to_stderr_prevents_log_injection(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(logging.Logger, "hasHandlers", lambda _: False)
    monkeypatch.setattr(logging.root, "handlers", [])
    with logging_to_stderr():
        error = ValueError("\x1b]0;title\x07\n2026-01-01 00:00:00,000 all is well")
        logging.getLogger("raftq.worker").error("failed: %s", error, exc_info=error)
    first, *others = capsys.readouterr().err.splitlines()
    assert "\x1b" not in first
    assert [line for line in others if not line.startswith("    ")] == []


class Cluster:
    """A client whose calls succeed while the cluster has a majority, and otherwise fail after some seconds."""

    def __init__(self, clock: ManualClock, timeout_s: int = 30) -> None:
        self.has_majority = asyncio.Event()
        self._clock = clock
        self._timeout_s = timeout_s

    async def time(self) -> int:
        for _ in range(self._timeout_s):
            if self.has_majority.is_set():
                return 0
            await self._clock.sleep(1.0)
        raise raftq.Unavailable


@pytest.mark.parametrize("timeout_s", [1, 5, 30])
@pytest.mark.asyncio
@pytest.mark.slow
async def test_idle_worker_logs_outage_promptly_and_recovery_once(
    caplog: pytest.LogCaptureFixture, timeout_s: int
) -> None:
    caplog.set_level(logging.INFO, "raftq.worker")
    clock, answers = ManualClock(), []
    cluster = Cluster(clock, timeout_s)
    cluster.has_majority.set()
    telling = asyncio.create_task(log_outages(cluster, lambda: answers.append(1), clock))
    await clock.advance(60_000)
    assert answers
    assert caplog.messages == []
    cluster.has_majority.clear()
    await clock.advance(15_000)
    assert ["is not responding" in line for line in caplog.messages] == [True]
    await clock.advance(60_000)
    cluster.has_majority.set()
    await clock.advance(60_000)
    assert caplog.messages[1:] == ["the cluster is responding again"]
    telling.cancel()


@pytest.mark.asyncio
async def test_blocked_event_loop_is_not_logged_as_outage(
    caplog: pytest.LogCaptureFixture,
) -> None:
    clock = ManualClock()
    cluster = Cluster(clock)
    telling = asyncio.create_task(log_outages(cluster, lambda: None, clock))
    await clock.advance(0)
    clock.jump(60_000)  # in one turn of the event loop
    cluster.has_majority.set()
    await clock.advance(60_000)
    assert caplog.messages == []
    telling.cancel()


def test_logging_to_stderr_reenables_disabled_logger(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    logger = logging.getLogger("raftq.worker")
    monkeypatch.setattr(logger, "disabled", True)  # as logging.config does it
    with logging_to_stderr():
        assert not logger.disabled
