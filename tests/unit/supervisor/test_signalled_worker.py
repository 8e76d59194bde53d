"""A worker without a supervisor handles the same signals as a supervised one."""

import asyncio
import logging
import os
import signal
from collections.abc import Iterator
from enum import IntEnum
from pathlib import Path
from runpy import run_path
from signal import Signals

import pytest
from tests.support.waiting import until

from raftq import Task, Worker
from raftq.supervisor import command_line, posix_signals
from raftq.supervisor.posix_signals import SignalledWorker
from raftq.testing import MemoryQueue


@pytest.fixture(autouse=True)
def _own_signals(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(posix_signals, "_has_terminal", lambda: False)
    numbers = [*posix_signals.actions(has_terminal=False), Signals.SIGUSR2]
    before = {number: signal.getsignal(number) for number in numbers}
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


def work_under(*sent: Signals) -> tuple[Worker, SignalledWorker]:
    """Let a worker stop at signals that come while it has a task, which then ends or is released."""
    signalled = SignalledWorker()
    with MemoryQueue().client() as client:
        client.put("q")
        worker = Worker(client, "q", drain=1_000.0)

        @worker.handler
        async def work(_: Task) -> None:
            for number in sent:
                os.kill(os.getpid(), number)
            await until(lambda: worker.state == "draining")
            for _ in range(100):  # loop iterations, in which it can be cancelled
                await asyncio.sleep(0)

        signalled.run(worker)
    return worker, signalled


@pytest.mark.parametrize(
    ("sent", "done", "should_restart"),
    [("USR1", 1, True), ("WINCH", 1, True), ("HUP", 0, True), ("PWR", 0, True), ("QUIT", 0, False)],
)
def test_signals_restart_or_stop_worker(sent: str, done: int, should_restart: bool) -> None:
    worker, signalled = work_under(Signals[f"SIG{sent}"])
    assert (worker.stats.done, worker.stats.released) == (done, 1 - done)
    assert signalled.should_restart == should_restart


def test_stop_signal_overrides_restart() -> None:
    _, signalled = work_under(Signals.SIGUSR1, Signals.SIGTERM)
    assert not signalled.should_restart


def test_worker_exit_without_signal_does_not_restart() -> None:
    with MemoryQueue().client() as client:
        worker, signalled = Worker(client, "q", handler=print), SignalledWorker()
        worker.stop()
        signalled.run(worker)
    assert not signalled.should_restart


def test_actions_omits_signals_missing_on_platform(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    on_macos = {name: number for name, number in Signals.__members__.items() if name != "SIGPWR"}
    monkeypatch.setattr(signal, "Signals", IntEnum("Signals", on_macos))
    actions = run_path(posix_signals.__file__)["actions"](has_terminal=False)
    assert {*posix_signals.actions(has_terminal=False)} - {*actions} == {Signals.SIGPWR}


def test_restart_works_without_waitid(monkeypatch: pytest.MonkeyPatch) -> None:
    ended, restarts = [(7, 0), (0, 0)], []  # one orphan, and no other one
    monkeypatch.delattr(os, "waitid")  # as on macOS before Python 3.13
    monkeypatch.setattr(os, "waitpid", lambda _pid, _options: ended.pop(0))
    monkeypatch.setattr(posix_signals, "reexec", restarts.append)
    SignalledWorker().restart()
    assert (ended, restarts) == ([], [command_line.working_directory()])


def test_ignored_sighup_stays_ignored() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    worker, _ = work_under(Signals.SIGHUP, Signals.SIGUSR1)
    assert worker.stats.done == 1


def test_log_reopen_signal_keeps_worker_running(tmp_path: Path) -> None:
    path = tmp_path / "log"
    handler = logging.FileHandler(path)
    logging.root.addHandler(handler)
    try:
        with MemoryQueue().client() as client:
            client.put("q")
            worker = Worker(client, "q", max_tasks=1)

            @worker.handler
            async def work(_: Task) -> None:
                path.rename(tmp_path / "log.1")
                os.kill(os.getpid(), signal.SIGUSR2)
                await until(lambda: handler.stream is None)
                logging.getLogger("test").error("after")

            SignalledWorker().run(worker)
        assert "after" in path.read_text()
        assert worker.stats.done == 1
    finally:
        logging.root.removeHandler(handler)
        handler.close()


def test_restart_follows_symlink_to_new_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for release in ("old", "new"):
        (tmp_path / release).mkdir()
    current = tmp_path / "current"
    current.symlink_to("old")
    monkeypatch.chdir(current)
    monkeypatch.setenv("PWD", str(current))
    folder = command_line.working_directory()
    current.unlink()
    current.symlink_to("new")
    command_line.change_directory(folder)
    assert Path.cwd() == tmp_path / "new"


def test_working_directory_ignores_stale_pwd(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PWD", "/")
    assert command_line.working_directory() == str(tmp_path)
