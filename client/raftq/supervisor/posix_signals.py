"""How ``raftq work`` reacts to signals, with and without a supervisor.

Each signal maps to an action and a :class:`StopMode`. The action ``stop`` exits, ``restart`` restarts the workers, and
``replace`` also restarts the ``raftq work`` process itself. The mode says whether running tasks are finished or
released. SIGUSR2 has no action, and only reopens the log files. ``docs/reference/workers.md`` has the table for users.

With ``--processes``, :func:`supervise` is the main loop, and passes signals to a :class:`SignalledSupervisor`. Without
it, a :class:`SignalledWorker` runs the only worker, and both ``restart`` and ``replace`` execute the command again.
"""

import os
import signal
import time
from asyncio import AbstractEventLoop
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from signal import Signals
from typing import Final, Literal, NoReturn

from raftq.supervisor.command_line import (
    change_directory,
    execute_again,
    process_command,
    working_directory,
)
from raftq.supervisor.log_files import reopen_log_files_soon
from raftq.supervisor.policy import CHECK_INTERVAL_S, MIN_HEARTBEAT_TIMEOUT_S, StopMode
from raftq.supervisor.processes import WorkerProcess, reap_orphans
from raftq.supervisor.supervisor import Supervisor
from raftq.worker import Worker
from raftq.worker.posix_signals import SAME_REQUEST_S, install_signal_handlers
from raftq.worker.worker import control_of

Action = Literal["stop", "restart", "replace"]
Actions = dict[Signals, tuple[Action, StopMode]]

# Set in the processes that a signal has made load new code.
RELOADED_VARIABLE: Final = "RAFTQ_RELOADED"
_STOP_SIGNALS: Final = frozenset({Signals.SIGTERM, Signals.SIGINT})
_ACTIONS: Final[Actions] = {
    Signals.SIGTERM: ("stop", StopMode.DRAIN),
    Signals.SIGINT: ("stop", StopMode.DRAIN),
    Signals.SIGQUIT: ("stop", StopMode.RELEASE),
    Signals.SIGUSR1: ("restart", StopMode.DRAIN),
    Signals.SIGHUP: ("restart", StopMode.RELEASE),
    Signals.SIGWINCH: ("replace", StopMode.DRAIN),
}
if "SIGPWR" in Signals.__members__:  # macOS has none
    _ACTIONS[Signals["SIGPWR"]] = ("replace", StopMode.RELEASE)


def actions(*, has_terminal: bool) -> Actions:
    """Return the action and mode for each signal.

    A terminal sends SIGWINCH when it is resized and SIGHUP when it is closed. So with a terminal, SIGWINCH is ignored
    and SIGHUP stops the workers.
    """
    if not has_terminal:
        return _ACTIONS
    changed = {**_ACTIONS, Signals.SIGHUP: ("stop", StopMode.RELEASE)}
    del changed[Signals.SIGWINCH]
    return changed


def process_actions() -> Actions:
    """Return :func:`actions` for this process. Under nohup, SIGHUP stays ignored."""
    by_signal = dict(actions(has_terminal=_has_terminal()))
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # nohup
        del by_signal[Signals.SIGHUP]
    return by_signal


class SignalledSupervisor:
    """A supervisor that reacts to signals."""

    def __init__(self, supervisor: Supervisor, actions: Actions) -> None:
        self.should_reexec = False  # execute the command again when all workers have ended
        self.actions = actions
        self._supervisor = supervisor
        self._is_stop_requested = False
        self._ignore_stop_until = 0.0

    def on_signal(self, number: int, now: float) -> None:
        """Act on a signal."""
        if number == Signals.SIGUSR2:
            self._supervisor.reopen_logs()
            return
        action, mode = self.actions[Signals(number)]
        if action == "restart":
            self._supervisor.restart(mode, now)
            return
        if number in _STOP_SIGNALS:
            if now < self._ignore_stop_until:  # the same request has arrived twice
                return
            self._ignore_stop_until = now + SAME_REQUEST_S
            if self._is_stop_requested:  # a second request to stop releases the running tasks
                mode = StopMode.RELEASE
        self._is_stop_requested = self._is_stop_requested or action == "stop"
        # The action is "stop" or "replace". If both were requested, in either order, "stop" wins.
        self.should_reexec = not self._is_stop_requested
        self._supervisor.stop(mode, now)


class SignalledWorker:
    """Runs a worker without a supervisor, and handles the same signals as a supervisor does."""

    has_supervisor: Final = False  # ``SupervisedWorker`` has True here

    def __init__(self) -> None:
        self._directory = working_directory()  # saved now, because a job may change directory
        self._requested: set[Action] = set()

    @property
    def should_restart(self) -> bool:
        """Whether a signal has asked for a restart, and none has asked to stop."""
        return bool(self._requested) and "stop" not in self._requested

    def run(
        self, worker: Worker, loop_factory: Callable[[], AbstractEventLoop] | None = None
    ) -> None:
        """Run a worker until it stops. Its exceptions propagate."""
        handlers: dict[int, Callable[[], object]] = {
            number: partial(self._on_signal, worker, action, mode)
            for number, (action, mode) in process_actions().items()
            if number not in _STOP_SIGNALS  # the worker handles these itself
        }
        install_signal_handlers(handlers | {Signals.SIGUSR2: reopen_log_files_soon})
        worker.run(loop_factory)
        if control_of(worker).is_interrupted:
            self._requested.add("stop")

    def restart(self) -> NoReturn:
        """Execute this process's command line again, in its original working directory."""
        # Reap ended children, such as the process that ``orphan_guard`` started before the last exec.
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        reexec(self._directory)

    def _on_signal(self, worker: Worker, action: Action, mode: StopMode) -> None:
        self._requested.add(action)
        if mode is StopMode.DRAIN:
            worker.stop()
        else:
            worker.stop_now()


def supervise(count: int, *, concurrency: int, drain_s: float, lease_s: float) -> int:
    """Run this command line in ``count`` worker processes until they are stopped. Return the exit code."""
    command, directory = process_command(), working_directory()

    def start(index: int) -> WorkerProcess:
        change_directory(directory)
        return WorkerProcess(command, {**os.environ, "RAFTQ_PROCESS_INDEX": str(index)})

    # A worker that was frozen for a whole lease has already lost its tasks, so killing it loses nothing.
    supervisor = Supervisor(
        start,
        count=count,
        concurrency=concurrency,
        drain_s=drain_s,
        heartbeat_timeout_s=max(MIN_HEARTBEAT_TIMEOUT_S, lease_s),
    )
    signalled = SignalledSupervisor(supervisor, process_actions())
    # Block the signals and fetch them with sigwait, so that no handler can interrupt the supervisor.
    handled = {Signals.SIGUSR2, *signalled.actions}
    awaited = {*handled, Signals.SIGCHLD, Signals.SIGALRM}
    signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    for number in awaited:  # macOS discards an ignored signal even if it is blocked
        signal.signal(number, lambda _number, _frame: None)
    while True:
        supervisor.check(time.monotonic())
        reap_orphans({worker.process.pid for worker in supervisor.workers})
        if supervisor.is_stopped:
            break
        signal.setitimer(signal.ITIMER_REAL, CHECK_INTERVAL_S)  # macOS has no sigtimedwait
        if (received := signal.sigwait(awaited)) in handled:
            if received != Signals.SIGUSR2 and signalled.actions[Signals(received)][0] == "restart":
                os.environ[RELOADED_VARIABLE] = "1"
            signalled.on_signal(received, time.monotonic())
    if signalled.should_reexec:
        reexec(directory)
    return supervisor.exit_code


def reexec(directory: str) -> NoReturn:
    """Replace this program by a new run of its command line (``execv``).

    The signals of ``raftq work`` are blocked first, so that they stay pending until the new program handles them.
    SIGTERM and SIGINT are left as they are, which under :func:`supervise` is blocked too.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, {Signals.SIGUSR2, *_ACTIONS} - _STOP_SIGNALS)
    execute_again(process_command(), directory, {**os.environ, RELOADED_VARIABLE: "1"})


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True
