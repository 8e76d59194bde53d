"""Keep a given number of worker processes running: replace those that exit, and kill those that are frozen.

Each worker writes a heartbeat to a pipe once a second. The supervisor has N slots (:class:`Slot`).
Each slot holds one worker that claims tasks, and at most one predecessor that is draining, besides
those that are set aside. During a restart, the predecessor is first outdated: it keeps claiming
until its successor does. ``processes`` starts the processes, and ``posix_signals`` runs the main loop.
"""

import logging
import math
import signal
import socket
from collections.abc import Callable
from typing import Final, Protocol

from raftq.supervisor.policy import (
    CANCELLED_S,
    LOAD_TIMEOUT_S,
    ConditionTimer,
    RestartBackoff,
    SignalEscalation,
    StopMode,
    overrun_grace_s,
)
from raftq.supervisor.states import IDLE, WAITING, Health, Phase, phase_of
from raftq.worker.leases.table import GIL_ADVICE
from raftq.worker.shared_state import Death, Limit, SharedState

# Exit codes that a restart cannot fix: a wrong command line, and a refused token or certificate (docs/cli.md).
FATAL_EXIT_CODES: Final = frozenset({2, 6})
# The maximum number of workers in a slot. Otherwise tasks that never end would fill the memory with draining processes.
MAX_SLOT_WORKERS: Final = 2
# Workers that are set aside do not count toward that. Above this many in a slot, the oldest has to release its tasks.
MAX_SET_ASIDE: Final = 3
# Once the first worker has been up for this time, the command line is known to be right. A fatal exit code then no
# longer stops the supervisor.
STARTUP_WINDOW_S: Final = 10.0
# How long the other workers wait for the first one, so that a wrong command line is reported once and not N times.
HEAD_START_S: Final = 3.0

_log = logging.getLogger("raftq.supervisor")


class Process(Protocol):
    """What the supervisor needs from a worker process."""

    pid: int
    shared: SharedState

    def read_heartbeats(self) -> bytes:
        """Return the heartbeats that have arrived since the last call."""
        ...

    def renew_leases(self) -> None:
        """Renew the worker's overdue leases, without waiting."""
        ...

    def are_tasks_cancelled(self) -> bool:
        """Return whether ``renew_leases`` has found all tasks of the worker cancelled."""
        ...

    def is_stopped(self) -> bool:
        """Return whether a signal or a debugger has stopped the process."""
        ...

    def signal(self, number: int) -> None:
        """Send a signal."""
        ...

    def poll(self) -> int | None:
        """Return the exit code (negative if killed by a signal), or None while the process runs."""
        ...


class WatchedWorker:
    """One worker process from its start to its end."""

    def __init__(
        self,
        process: Process,
        drain_s: float,
        heartbeat_timeout_s: float,
        load_timeout_s: float,
        now: float,
    ) -> None:
        self.process = process
        self.started_at = now
        self.phase = Phase.LOADING
        self.health = Health.RESPONSIVE  # it no longer changes after an abort
        self.is_idle = False
        self.load_timer = ConditionTimer(load_timeout_s, now)
        self._silence_timer = ConditionTimer(heartbeat_timeout_s, now)
        self._overrun_timer = ConditionTimer(overrun_grace_s(heartbeat_timeout_s), now)
        self._cancelled_timer = ConditionTimer(CANCELLED_S, now)
        self._overrun: Limit | None = None  # the culprit of ``Health.OVERRUN``
        self._was_told_to_stop = self._was_aborted = False
        self._abort_reason = "it has not stopped in time"
        self._escalation = SignalEscalation(drain_s)

    @property
    def has_started(self) -> bool:
        """Whether the worker has finished loading."""
        return self.phase > Phase.LOADING

    @property
    def is_draining(self) -> bool:
        """Whether the worker claims no more tasks, or was told so."""
        return self.phase >= Phase.DRAINING or self._was_told_to_stop

    @property
    def is_claiming(self) -> bool:
        """Whether the worker claims tasks now."""
        return self.has_started and not self.is_draining

    def check(self, now: float) -> int | None:
        """Read the heartbeats and send due signals. Return the exit code, or None while the worker runs."""
        beats = self.process.read_heartbeats()
        self.phase = max(self.phase, phase_of(beats))
        if not self.has_started and self.process.shared.claims():
            self.phase = Phase.CLAIMING  # its first task can silence it before it says so
        self.is_idle = beats.endswith(IDLE)
        code = self.process.poll()
        if code is not None:
            return code
        if self._escalation.mode < StopMode.ABORT:
            self.load_timer.record(now, holds=not self.has_started and WAITING not in beats)
            self._check_health(now, has_heartbeat=bool(beats))
            if state := self._state_to_abort():
                self._abort(state, now)
            elif self.health is Health.BUSY:
                self.process.shared.was_busy = True
                self.process.renew_leases()
        self._send_due_signals(now)
        return None

    def _check_health(self, now: float, *, has_heartbeat: bool) -> None:
        is_stopped = not has_heartbeat and self.process.is_stopped()
        is_busy = not (has_heartbeat or is_stopped) and self.process.shared.is_busy(now)
        overrun = None if is_stopped else self._find_overrun(now, has_heartbeat=has_heartbeat)
        self._silence_timer.record(now, holds=self.has_started and not (has_heartbeat or is_busy))
        self._cancelled_timer.record(now, holds=is_busy and self.process.are_tasks_cancelled())
        self._overrun_timer.record(now, holds=overrun is not None and overrun == self._overrun)
        self._overrun = overrun
        if self._silence_timer.is_over:
            self.health = Health.FROZEN
        elif overrun is not None:
            self.health = Health.OVERRUN
        elif is_busy:
            self.health = Health.BUSY
        else:
            self.health = Health.RESPONSIVE if has_heartbeat else Health.SILENT

    def _find_overrun(self, now: float, *, has_heartbeat: bool) -> Limit | None:
        """Return the limit of a function that certainly holds up the whole worker past its timeout."""
        on_loop = self.process.shared.overdue_on_loop(now)
        # A heartbeat shows that this function is not just waiting for the GIL. One is enough, because a check can fall
        # between two of them.
        if has_heartbeat or (on_loop is not None and on_loop == self._overrun):
            return on_loop
        return self.process.shared.overdue_alone(now)

    def _state_to_abort(self) -> str | None:
        """Describe the worker's state if it has lasted for too long."""
        if self.load_timer.is_over:
            return f"still loading after {self.load_timer.seconds:.0f} s"
        if self._overrun_timer.is_over:
            return "held up by a function that has overrun its timeout"
        if self._cancelled_timer.is_over:
            return "busy with a job that was cancelled"
        if self.health is Health.FROZEN:
            why = (
                "A signal or a debugger has stopped it" if self.process.is_stopped() else GIL_ADVICE
            )
            return f"frozen: no heartbeat for {self._silence_timer.seconds:.0f} s. {why}"
        return None

    def _abort(self, state: str, now: float) -> None:
        _log.error("process %d is %s", self.process.pid, state)
        self._abort_reason = f"it was {state}"
        self._escalation.begin(StopMode.ABORT, now)

    def death(self, code: int) -> Death:
        """Return what the worker has left when it ended with this exit code."""
        if self._was_aborted:
            how = f"was aborted because {self._abort_reason}"
        elif code >= 0:
            how = f"exited with code {code}"
        else:
            name = next(
                (known.name for known in signal.Signals if known == -code), f"signal {-code}"
            )
            how = f"was killed by {name}{' (out of memory?)' if name == 'SIGKILL' else ''}"
        cause = f"process {self.process.pid} on {socket.gethostname()} {how}"
        return self.process.shared.death(cause, self._overrun)

    def stop(self, mode: StopMode, now: float) -> None:
        """Start stopping the worker in the way that ``mode`` says."""
        self._was_told_to_stop = True
        self._escalation.begin(mode, now)
        self._send_due_signals(now)

    def has_failed(self, code: int) -> bool:
        """Return whether the worker has failed. If it was asked to stop, any exit code is fine."""
        was_asked_to_stop = self._escalation.mode in {StopMode.DRAIN, StopMode.RELEASE}
        return code != 0 and not was_asked_to_stop

    def _send_due_signals(self, now: float) -> None:
        for number in self._escalation.pop_due(now):
            if number == signal.SIGABRT:
                self._was_aborted = True
                _log.error("aborting process %d; thread stacks follow", self.process.pid)
            self.process.signal(number)


class Slot:
    """One of the N slots. It holds the worker that claims tasks, and possibly its predecessor."""

    def __init__(self) -> None:
        self.workers: list[WatchedWorker] = []
        self.outdated: WatchedWorker | None = None
        """During a restart, the old worker, which keeps claiming tasks until its successor does."""
        self.restarts = RestartBackoff()
        self.load_timeout_s = LOAD_TIMEOUT_S
        self._has_failed_to_start = False  # its last worker has exited before it claimed

    def is_idle(self) -> bool:
        """Return whether its workers are idle. One that still loads is not, unless the last one has failed to."""
        started = [worker for worker in self.workers if worker.has_started]
        return all(worker.is_idle for worker in started) if started else self._has_failed_to_start

    def needs_worker(self, now: float, *, may_overlap: bool) -> bool:
        """Return whether a new worker should be started in this slot now. A restart always overlaps."""
        is_free = all(
            (may_overlap and worker.is_draining) or worker is self.outdated
            for worker in self.workers
        )
        count = sum(worker.phase is not Phase.SET_ASIDE for worker in self.workers)
        return is_free and count < MAX_SLOT_WORKERS and now >= self.restarts.next_at

    def limit_set_aside(self, now: float) -> None:
        """Stop the oldest workers that are set aside if there are too many, and tell the others if there is no room."""
        set_aside = [worker for worker in self.workers if worker.phase is Phase.SET_ASIDE]
        for worker in set_aside[:-MAX_SET_ASIDE]:
            worker.stop(StopMode.RELEASE, now)
        for worker in self.workers:
            worker.process.shared.is_crowded = len(set_aside) >= MAX_SET_ASIDE

    def stop_outdated(self, now: float) -> None:
        """Stop the outdated worker if its successor has begun to claim tasks."""
        has_successor = any(
            worker.is_claiming and worker is not self.outdated for worker in self.workers
        )
        if self.outdated is not None and has_successor:
            self.outdated.stop(StopMode.DRAIN, now)
            self.outdated = None

    def plan_successor(self, worker: WatchedWorker, code: int, now: float) -> None:
        """Schedule the replacement of a worker that has exited, and log the exit if it was a failure."""
        has_failed = worker.has_failed(code)
        self._has_failed_to_start = has_failed and not worker.has_started
        if worker.load_timer.is_over:
            self.load_timeout_s *= 2
        lived_s = now - worker.started_at
        pause_s = self.restarts.record_exit(lived_s, now, has_failed=has_failed)
        if has_failed:
            cause = f"exit code {code}" if code > 0 else signal.strsignal(-code)
            if self.outdated is not None:
                consequence = ", and the process with the old code keeps running"
            elif self.workers:
                consequence = ""
            else:
                consequence = f", and another process starts in {pause_s:.1f} s"
            failed_to_start = code > 0 and not worker.has_started
            event = f"did not start ({cause})" if failed_to_start else f"has died ({cause})"
            _log.error("process %d %s%s", worker.process.pid, event, consequence)


class Supervisor:
    """Keeps workers running. The caller must call ``check`` once a second, and pass on signals.

    Args:
        start: starts a worker process for the slot with an index; can raise OSError.
        count: the number of workers.
        concurrency: that of each worker. With 1, a successor waits until its predecessor has exited.
        drain_s: how long a worker can continue with its tasks when it must stop.
        heartbeat_timeout_s: a worker that sends no heartbeat for longer counts as frozen.
    """

    def __init__(
        self,
        start: Callable[[int], Process],
        *,
        count: int,
        concurrency: int,
        drain_s: float,
        heartbeat_timeout_s: float,
    ) -> None:
        self.exit_code = 0
        self._start = start
        self._may_overlap = concurrency > 1
        self._drain_s = drain_s
        self._heartbeat_timeout_s = heartbeat_timeout_s
        self._slots = [Slot() for _ in range(count)]
        self._is_stopping = False
        self._deaths: list[Death] = []  # until another worker gets them
        self._working_since: float | None = None
        self._head_start_until = math.inf

    @property
    def workers(self) -> list[WatchedWorker]:
        """The workers that have not ended."""
        return [worker for slot in self._slots for worker in slot.workers]

    @property
    def is_stopped(self) -> bool:
        """Whether the supervisor was stopped and all workers have exited."""
        return self._is_stopping and not self.workers

    def check(self, now: float) -> None:
        """Check each worker, and start the missing ones."""
        for slot in self._slots:
            for worker in list(slot.workers):
                code = worker.check(now)
                if self._working_since is None and worker.has_started:
                    self._working_since = now
                if code is not None:
                    self._on_exit(slot, worker, code, now)
            slot.stop_outdated(now)
        is_idle = any(worker.is_idle for worker in self.workers) and all(
            map(Slot.is_idle, self._slots)
        )
        if is_idle and not self._is_stopping:
            _log.info("all processes are idle: stopping")
            self.stop(StopMode.DRAIN, now)
        self._head_start_until = min(self._head_start_until, now + HEAD_START_S)
        is_first_alone = self._working_since is None and now < self._head_start_until
        slots = self._slots[:1] if is_first_alone else self._slots
        for slot in slots:
            if not self._is_stopping and slot.needs_worker(now, may_overlap=self._may_overlap):
                self._start_worker(slot, now)
            slot.limit_set_aside(now)
        # A worker that has started reports a death sooner than one that still imports its code.
        for worker in sorted(self.workers, key=lambda worker: not worker.has_started):
            if not worker.is_draining and worker.health in {Health.RESPONSIVE, Health.SILENT}:
                worker.process.shared.give_death(self._deaths)

    def stop(self, mode: StopMode, now: float) -> None:
        """Stop all workers without replacing them."""
        self._is_stopping = True
        for worker in self.workers:
            worker.stop(mode, now)

    def restart(self, mode: StopMode, now: float) -> None:
        """Replace all workers. With ``StopMode.DRAIN``, each one keeps working until its successor claims tasks."""
        for slot in self._slots:
            slot.restarts.next_at = now
            claiming = [worker for worker in slot.workers if worker.is_claiming]
            slot.outdated = claiming[0] if claiming and mode is StopMode.DRAIN else None
            for worker in slot.workers:
                if worker is not slot.outdated:
                    worker.stop(mode, now)

    def reopen_logs(self) -> None:
        """Make the workers reopen their log files. Workers that are still starting are skipped."""
        for worker in self.workers:
            if worker.has_started:
                worker.process.signal(signal.SIGUSR2)

    def _start_worker(self, slot: Slot, now: float) -> None:
        try:
            process = self._start(self._slots.index(slot))
        except OSError as error:
            pause_s = slot.restarts.record_exit(0.0, now, has_failed=True)
            _log.error("cannot start a process, retrying in %.1f s: %s", pause_s, error)
        else:
            slot.workers.append(
                WatchedWorker(
                    process, self._drain_s, self._heartbeat_timeout_s, slot.load_timeout_s, now
                )
            )

    def _on_exit(self, slot: Slot, worker: WatchedWorker, code: int, now: float) -> None:
        """Remove an exited worker. Stop everything if the command line seems wrong, otherwise plan a replacement."""
        slot.workers.remove(worker)
        deaths = worker.process.shared.take_death(), worker.death(code)
        self._deaths += [death for death in deaths if death and death.claims]
        if worker is slot.outdated:
            slot.outdated = None
        is_past_startup = (
            self._working_since is not None and now - self._working_since > STARTUP_WINDOW_S
        )
        # During a restart, new code that cannot be loaded must not stop the workers with the old code.
        is_restarting = any(other.outdated is not None for other in self._slots)
        if code in FATAL_EXIT_CODES and not is_past_startup and not is_restarting:
            self.exit_code = code
            self.stop(StopMode.RELEASE, now)
        elif not self._is_stopping:
            slot.plan_successor(worker, code, now)
