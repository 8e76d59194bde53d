"""The worker's side of supervision: send a heartbeat once a second, and exit when the worker reaches a limit."""

import asyncio
import atexit
import faulthandler
import logging
import os
import sys
import threading
from asyncio import AbstractEventLoop
from collections.abc import Callable
from signal import SIGQUIT, SIGUSR1, SIGUSR2
from typing import Final

from raftq.client.async_client import AsyncClient
from raftq.errors import InvalidRequest
from raftq.platforms import resident_bytes
from raftq.supervisor.deaths import report_death
from raftq.supervisor.log_files import reopen_log_files_soon
from raftq.supervisor.policy import CHECK_INTERVAL_S
from raftq.supervisor.source_changes import SourceWatcher
from raftq.supervisor.states import CLAIMING, DRAINING, IDLE, LOADING, SET_ASIDE, WAITING
from raftq.worker import Worker
from raftq.worker.execution import TaskRun
from raftq.worker.posix_signals import install_signal_handlers
from raftq.worker.shared_state import SharedState
from raftq.worker.worker import control_of

# The heartbeat interval during startup. It is short, because the other workers wait for the first one.
START_CHECK_INTERVAL_S: Final = 0.1

_log = logging.getLogger("raftq.worker")


class SupervisedWorker:
    """Sends heartbeats to the supervisor from a separate thread, which runs unless some code holds Python's GIL.

    Args:
        pipe: file descriptor of the pipe to the supervisor.
        shared: the memory that is shared with it.
        max_memory_bytes: above this resident size, the worker finishes its tasks and exits; 0 means no limit.
        reload: exit when a source file changes.
    """

    has_supervisor: Final = True  # if so, ``raftq work`` shows the process in each log line

    def __init__(
        self,
        pipe: int,
        shared: SharedState | None = None,
        *,
        max_memory_bytes: int = 0,
        reload: bool = False,
    ) -> None:
        self._pipe = pipe
        self._shared = shared or SharedState()
        self._max_memory_bytes = max_memory_bytes
        self._sources = SourceWatcher() if reload else None
        self._worker: Worker | None = None
        self._stopped = threading.Event()
        self._suspect: TaskRun | None = None  # the one that ran alone at the last check
        self._has_isolated = False  # for so long that another process takes over
        self._is_retiring = False
        self._is_loading = False  # from ``watch`` until the worker is ready to claim
        self._awaits_change = False  # see ``wait_for_change``

    def start(self) -> None:
        """Start the heartbeat thread."""
        os.set_inheritable(self._pipe, False)
        faulthandler.enable()  # dumps all stacks when the supervisor sends SIGABRT
        threading.Thread(target=self._heartbeat_loop, name="raftq-heartbeat", daemon=True).start()

    def run(
        self, worker: Worker, loop_factory: Callable[[], AbstractEventLoop] | None = None
    ) -> None:
        """Run a worker until it stops. Its exceptions propagate."""
        # The supervisor uses SIGUSR1 and SIGQUIT instead of SIGTERM. A service manager may already send SIGTERM to all
        # processes, and a second SIGTERM would make the worker release its tasks at once.
        install_signal_handlers(
            {SIGUSR1: worker.stop, SIGQUIT: worker.stop_now, SIGUSR2: reopen_log_files_soon}
        )
        self.watch(worker)
        try:
            worker.run(loop_factory)
        finally:
            self._stopped.set()  # stops the heartbeats, so a process that fails to exit is killed

    def watch(self, worker: Worker) -> None:
        """Send the heartbeats for this worker from now on, and retire it if one of its functions is stuck."""
        control = control_of(worker)
        on_start = control.on_start

        async def before_claims(client: AsyncClient) -> None:
            if death := self._shared.take_death():
                await report_death(worker, death)
            if on_start is not None:
                await on_start(client)
            if self._is_loading and 0 < self._max_memory_bytes < (size := resident_bytes()):
                raise InvalidRequest(
                    f"this process uses {size / 2**20:.0f} MiB before its first task, but"
                    f" --max-memory is {self._max_memory_bytes / 2**20:.0f} MiB"
                )
            self._is_loading = False

        self._is_loading = True
        control.on_start, control.shared = before_claims, self._shared
        control.on_stuck = lambda: self._retire(worker, "a function is stuck")
        self._worker = worker

    def exit_if_stuck(self, code: int) -> None:
        """End the process without waiting for its threads, if a function was stuck.

        Python would wait for a thread pool of that function, which would keep working beside the task's next attempt.
        """
        if self._worker is not None and control_of(self._worker).is_stuck:
            atexit._run_exitfuncs()  # os._exit would skip the exit hooks
            sys.stdout.flush()
            os._exit(code)

    def wait_for_change(self, error: BaseException) -> None:
        """After a startup error with ``reload``, wait until a loaded source file or one in the traceback changes."""
        assert self._sources is not None
        self._awaits_change = True
        self._sources.add_traceback_files(error)
        while not self._sources.have_changed():
            self._stopped.wait(CHECK_INTERVAL_S)

    def _heartbeat_loop(self) -> None:
        while not self._stopped.is_set():
            worker = self._worker
            try:
                if worker is None:
                    os.write(self._pipe, WAITING if self._awaits_change else LOADING)
                else:
                    self.check(worker)
            except BrokenPipeError:  # the supervisor was killed
                if worker is None:
                    os._exit(1)
                worker.stop_now()
            is_starting = worker is None or self._is_loading
            self._stopped.wait(START_CHECK_INTERVAL_S if is_starting else CHECK_INTERVAL_S)

    def check(self, worker: Worker) -> None:
        """Send a heartbeat, and stop the worker if a source file has changed or a limit is reached.

        No heartbeat is sent while a function without a timeout blocks the event loop past the timeout of another, so
        the worker then counts as frozen.
        """
        self._check_isolation(worker)
        control = control_of(worker)
        if self._shared.is_executing() or not any(
            run.is_past_deadline() for run in control.active_runs
        ):
            os.write(self._pipe, self._heartbeat(worker))
        if worker.state == "running" and (death := self._shared.take_death()):
            reporting = report_death(worker, death)
            asyncio.run_coroutine_threadsafe(reporting, control.services.threads.loop)
        if self._sources is not None and self._sources.have_changed():
            _log.info("a source file has changed: restarting")
            self._sources = None  # report the change only once
            worker.stop()
        if not self._is_loading and 0 < self._max_memory_bytes < resident_bytes():
            self._retire(worker, "this process has reached its --max-memory")

    def _heartbeat(self, worker: Worker) -> bytes:
        control = control_of(worker)
        if control.is_stuck or self._has_isolated:
            return SET_ASIDE
        if self._is_loading:
            return WAITING if worker.state == "retrying" else LOADING
        if worker.state == "draining":
            return DRAINING
        return IDLE if control.idle_s > control.max_idle_s else CLAIMING

    def _check_isolation(self, worker: Worker) -> None:
        """Give way to another process if one suspect pauses the claims at two checks, and exit after that suspect."""
        if self._suspect is not None and self._suspect.is_active():
            self._has_isolated = True
        elif self._has_isolated:
            self._retire(worker, "this process has run a task alone")
        elif (isolation := control_of(worker).isolation) is not None:
            self._suspect = isolation.suspect

    def _retire(self, worker: Worker, reason: str) -> None:
        """Let the worker finish its tasks and exit. Its next heartbeat makes the supervisor start a successor."""
        if not self._is_retiring:
            self._is_retiring = True
            _log.warning("%s; another one takes over, and this one finishes its tasks", reason)
            worker.stop_when_done()
            control = control_of(worker)
            for run in control.active_runs if control.is_stuck else ():
                # A workflow leaves after its running steps.
                run.lease.context.is_worker_stopping = True
