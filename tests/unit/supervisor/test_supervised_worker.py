"""The worker's side of supervision: heartbeats, and the limits at which it exits."""

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.client.workers import WAIT_TIMEOUT_S, Held, serving, until
from tests.support.processes.process_end import pidfd_open

from raftq import Worker
from raftq.supervisor import orphan_guard
from raftq.supervisor.child import MAX_STUCK_CHECKS, SupervisedWorker
from raftq.supervisor.log_files import reopen_log_files
from raftq.supervisor.processes import WorkerProcess
from raftq.supervisor.source_changes import SourceWatcher
from raftq.supervisor.supervisor import DRAINING
from raftq.worker.execution import STUCK_S


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    read_end, write_end = os.pipe()
    os.set_blocking(read_end, False)
    yield read_end, write_end
    os.close(read_end)
    os.close(write_end)


@pytest.mark.asyncio
async def test_heartbeat_stops_when_handler_blocks_loop_past_timeout(client, clock, pipe):
    read_end, write_end = pipe
    supervised = SupervisedWorker(write_end)
    beats = []

    async def block(_) -> None:
        supervised.check(worker)  # as its thread does
        beats.append(os.read(read_end, 10))
        clock.jump(61_000)
        supervised.check(worker)
        with pytest.raises(BlockingIOError):
            os.read(read_end, 10)

    await client.put("q")
    worker = Worker(client, "q", handler=block, timeout=60.0)
    async with serving(worker):
        await until(lambda: worker.stats.done or worker.stats.retried)
        supervised.check(worker)
        beats.append(os.read(read_end, 10))
    assert beats == [b"w", b"w"]


@pytest.mark.asyncio
async def test_heartbeat_reports_draining_worker(client, pipe):
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler)
    async with serving(worker):
        await until(lambda: handler.started)
        worker.stop_when_done()
        await until(lambda: worker.state == "draining")
        SupervisedWorker(pipe[1]).check(worker)
        assert os.read(pipe[0], 10) == DRAINING


@pytest.mark.asyncio
async def test_worker_drains_and_exits_over_memory_limit(client, pipe):
    handler = Held()
    await client.put("q")
    worker = Worker(client, "q", handler=handler)
    async with serving(worker) as running:
        await until(lambda: handler.started)
        SupervisedWorker(pipe[1], max_memory_bytes=10**15).check(worker)
        SupervisedWorker(pipe[1], max_memory_bytes=1).check(worker)
        await until(lambda: worker.state == "draining")
        handler.go_on.set()
        await running
    assert worker.stats.done == 1


@pytest.mark.asyncio
async def test_worker_exits_when_thread_outlives_timeout(client, clock, pipe, monkeypatch):
    monkeypatch.setattr("raftq.testing.clock.THREADS_S", 0.0)  # it waits for this test
    monkeypatch.setattr("raftq.worker.execution.CANCEL_S", 0.0)
    go_on, started = threading.Event(), threading.Event()

    def hang(_) -> None:
        started.set()
        go_on.wait(WAIT_TIMEOUT_S)

    await client.put("q")
    worker = Worker(client, "q", handler=hang, timeout=5.0)
    supervised = SupervisedWorker(pipe[1])
    async with serving(worker) as running:
        await until(started.is_set)
        await clock.advance(5_000 + round(STUCK_S * 1_000))
        for _ in range(MAX_STUCK_CHECKS):
            assert worker.state == "running"
            supervised.check(worker)
        await running
    assert worker.stats.retried == 1
    go_on.set()


def test_sources_detect_change_even_in_unimportable_file(tmp_path, monkeypatch):
    broken = tmp_path / "broken_source.py"
    broken.write_text("1 +")
    monkeypatch.syspath_prepend(tmp_path)
    sources = SourceWatcher()
    with pytest.raises(SyntaxError) as raised:
        __import__("broken_source")
    sources.add_traceback_files(raised.value)
    sources.have_changed()
    assert not sources.have_changed()
    os.utime(broken, (1, 1))
    assert sources.have_changed()


def test_worker_reopens_log_files(tmp_path: Path):
    path = tmp_path / "log"
    handler = logging.FileHandler(path)
    logger = logging.getLogger("test_log_files")
    logger.addHandler(handler)
    try:
        logger.error("before")
        path.rename(tmp_path / "log.1")
        reopen_log_files()
        logger.error("after")
        assert path.read_text() == "after\n"
    finally:
        logger.removeHandler(handler)
        handler.close()


@pytest.mark.asyncio
@pytest.mark.slow
async def test_poll_kills_leftover_processes_of_dead_worker(tmp_path, monkeypatch):
    monkeypatch.setattr(orphan_guard, "END_S", 0.1)
    fifo = tmp_path / "pid"
    os.mkfifo(fifo)
    # In a group of its own, as a shell with job control puts it, and its parent dies first.
    script = f"trap '' TERM; set -m; (sleep 600 & echo $! > {fifo}); kill -9 $$"
    process = WorkerProcess(["/bin/bash", "-c", script])
    orphan = pidfd_open(int(fifo.read_text()))
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while process.poll() is None:
            await asyncio.sleep(0)
        ended = asyncio.Event()
        asyncio.get_running_loop().add_reader(orphan, ended.set)  # readable once it has ended
        await ended.wait()
    asyncio.get_running_loop().remove_reader(orphan)
    os.close(orphan)
    assert process.poll() == -9


def test_worker_process_gets_session_and_signals_without_posix_spawn(
    monkeypatch,
):
    monkeypatch.delattr(os, "posix_spawn")
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
    try:
        process = WorkerProcess(["/bin/sleep", "600"])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    session = os.getsid(process.pid)
    process.signal(signal.SIGUSR1)
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    assert (session, process.poll()) == (process.pid, -signal.SIGUSR1)


@pytest.mark.parametrize("name", ["src/shop.py", "lib-shop/shop.py"])
def test_sources_watch_files_in_or_beside_python_folders(tmp_path, monkeypatch, name):
    paths = {"data": str(tmp_path), "purelib": str(tmp_path / "lib")}
    monkeypatch.setattr("sysconfig.get_paths", lambda: paths)
    source = tmp_path / name
    source.parent.mkdir()
    source.touch()
    os.utime(source, (1, 1))
    sources = SourceWatcher()
    sources.add_traceback_files(SyntaxError("", (str(source), 1, 1, "")))
    assert not sources.have_changed()
    os.utime(source, (2, 2))
    assert sources.have_changed()


def test_add_traceback_files_handles_self_referential_cause(monkeypatch):
    tracebacks = [[]]
    monkeypatch.setattr(
        "raftq.supervisor.source_changes.traceback",
        SimpleNamespace(extract_tb=lambda _: tracebacks.pop()),
    )
    error = ValueError()
    error.__cause__ = error
    SourceWatcher().add_traceback_files(error)
    assert not tracebacks
