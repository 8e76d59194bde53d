"""The supervisor, with fake processes: when it starts, stops and replaces workers."""

import signal
import socket
import time
from signal import Signals
from types import SimpleNamespace

import pytest

from raftq.supervisor.policy import ABORT_S, RELEASE_S, StopMode
from raftq.supervisor.posix_signals import SignalledSupervisor, actions
from raftq.supervisor.states import CLAIMING, DRAINING, IDLE, LOADING, SET_ASIDE, WAITING
from raftq.supervisor.supervisor import MAX_SET_ASIDE, STARTUP_WINDOW_S, Supervisor
from raftq.transport.credentials import Credentials
from raftq.worker.posix_signals import SAME_REQUEST_S
from raftq.worker.shared_state import Limit, Login, SharedState

DRAIN_S = 20.0
HEARTBEAT_TIMEOUT_S = 30.0
TASK = SimpleNamespace(id="t", created=1, claims=1, expired_leases=0)


class Scripted:
    """A process that does what the test says."""

    def __init__(self, pid: int, beat: bytes) -> None:
        self.pid = pid
        self.shared = SharedState()
        self.beat = beat
        self.code: int | None = None
        self.signals: list[Signals] = []
        self.renewals = 0
        self.stopped = self.cancelled = False

    def read_heartbeats(self) -> bytes:
        return self.beat

    def poll(self) -> int | None:
        return self.code

    def renew_leases(self) -> None:
        self.renewals += 1

    def are_tasks_cancelled(self) -> bool:
        return self.cancelled

    def is_stopped(self) -> bool:
        return self.stopped

    def signal(self, number: int) -> None:
        self.signals.append(Signals(number))


class Machine:
    """A supervisor, the processes that it has started, and the time."""

    def __init__(self, count: int = 2, beat: bytes = CLAIMING, concurrency: int = 2) -> None:
        self.beat = beat
        self.has_room = True
        self.now = 1_000.0
        self.started: list[Scripted] = []
        self.indexes: list[int] = []
        self.supervisor = Supervisor(
            self._start,
            count=count,
            concurrency=concurrency,
            drain_s=DRAIN_S,
            heartbeat_timeout_s=HEARTBEAT_TIMEOUT_S,
        )
        self.signalled = SignalledSupervisor(self.supervisor, actions(has_terminal=False))
        self.pass_s(2)

    def _start(self, index: int) -> Scripted:
        if not self.has_room:
            raise BlockingIOError
        self.indexes.append(index)
        self.started.append(Scripted(len(self.started), self.beat))
        return self.started[-1]

    def pass_s(self, seconds: float, *, between_checks_s: float = 1.0) -> None:
        until = self.now + seconds
        while self.now < until:
            self.now = min(until, self.now + between_checks_s)
            self.supervisor.check(self.now)

    def send(self, number: Signals) -> None:
        self.signalled.on_signal(number, self.now)


def test_supervisor_replaces_crashed_worker_with_backoff() -> None:
    machine = Machine()
    lives = []
    for _ in range(8):
        machine.started[-1].code = -signal.SIGKILL
        began, count = machine.now, len(machine.started)
        while len(machine.started) == count:
            machine.pass_s(0.1, between_checks_s=0.1)
        lives.append(machine.now - began)
    assert lives[0] < 1
    assert 5 <= lives[-1] < 11
    assert len(machine.supervisor.workers) == 2


def test_supervisor_replaces_cleanly_exited_worker_immediately() -> None:
    machine = Machine()
    for _ in range(20):
        machine.started[-1].code = 0
        machine.pass_s(1)
    assert len(machine.started) == 22


def test_supervisor_retries_failed_spawn() -> None:
    machine = Machine()
    machine.has_room = False
    machine.started[0].code = 0
    machine.pass_s(5)
    assert len(machine.supervisor.workers) == 1
    machine.has_room = True
    machine.pass_s(10)
    assert len(machine.supervisor.workers) == 2


def test_supervisor_aborts_then_kills_frozen_worker() -> None:
    machine = Machine()
    frozen, other = machine.started
    frozen.beat = b""
    machine.pass_s(HEARTBEAT_TIMEOUT_S)
    assert frozen.signals == []
    machine.pass_s(1)
    assert frozen.signals == [Signals.SIGABRT]
    machine.pass_s(ABORT_S)
    assert frozen.signals == [Signals.SIGABRT, Signals.SIGKILL]
    assert other.signals == []


def test_supervisor_aborts_worker_that_its_first_task_freezes_while_it_seems_to_load() -> None:
    machine = Machine(beat=LOADING)
    (frozen,) = machine.started
    frozen.beat = b""
    frozen.shared.add_claim(TASK)
    machine.pass_s(HEARTBEAT_TIMEOUT_S + 1)
    assert frozen.signals == [Signals.SIGABRT]


def test_supervisor_does_not_count_own_suspension_toward_heartbeat_timeout() -> None:
    machine = Machine()
    machine.started[0].beat = b""
    # a suspended or overloaded machine
    machine.pass_s(10 * HEARTBEAT_TIMEOUT_S, between_checks_s=HEARTBEAT_TIMEOUT_S)
    assert machine.started[0].signals == []


@pytest.mark.parametrize("beat", [b"", LOADING])
def test_supervisor_replaces_worker_that_loads_too_long_and_doubles_limit(
    monkeypatch, beat
) -> None:
    monkeypatch.setattr("raftq.supervisor.supervisor.LOAD_TIMEOUT_S", 40)
    machine = Machine(beat=beat)
    machine.started[0].beat = CLAIMING
    for limit_s in (40, 80):
        machine.pass_s(limit_s)
        loading = machine.started[-1]
        assert loading.signals == []
        machine.pass_s(3)
        assert loading.signals[0] == Signals.SIGABRT
        loading.code = -signal.SIGABRT
    assert machine.started[0].signals == []


def test_supervisor_does_not_count_waiting_as_loading(monkeypatch) -> None:
    monkeypatch.setattr("raftq.supervisor.supervisor.LOAD_TIMEOUT_S", 5)
    machine = Machine(count=1, beat=WAITING)
    machine.pass_s(10)
    assert machine.started[0].signals == []


def test_supervisor_starts_first_worker_alone_and_exits_if_it_fails() -> None:
    machine = Machine(count=3, beat=LOADING)
    assert len(machine.started) == 1
    machine.started[0].code = 2
    machine.pass_s(1)
    assert machine.supervisor.is_stopped
    assert machine.supervisor.exit_code == 2


@pytest.mark.parametrize("code", [None, 1])
def test_supervisor_starts_others_while_first_worker_loads_or_fails_to(code: int | None) -> None:
    machine = Machine(count=3, beat=LOADING)
    machine.started[0].code = code
    machine.pass_s(5)
    assert len(machine.supervisor.workers) == 3


def test_supervisor_starts_others_if_first_worker_exits_between_checks() -> None:
    machine = Machine(count=3, beat=LOADING)
    machine.started[0].beat, machine.started[0].code = DRAINING, 0
    machine.pass_s(1)
    assert len(machine.supervisor.workers) == 3


def test_supervisor_retries_later_startup_failure() -> None:
    machine = Machine()
    machine.pass_s(STARTUP_WINDOW_S)
    machine.started[0].code = 6
    machine.pass_s(2)
    assert len(machine.started) == 3


@pytest.mark.parametrize(
    ("sent", "received", "should_reexec"),
    [
        ("TERM", "USR1", False), ("INT", "USR1", False), ("QUIT", "QUIT", False),
        ("WINCH", "USR1", True), ("PWR", "QUIT", True),
    ],
)  # fmt: skip
def test_supervisor_exits_on_stop_signals(sent: str, received: str, should_reexec: bool) -> None:
    machine = Machine()
    machine.send(Signals[f"SIG{sent}"])
    for process in machine.started:
        assert process.signals == [Signals[f"SIG{received}"]]
        process.code = 0
    assert not machine.supervisor.is_stopped
    machine.pass_s(1)
    assert machine.supervisor.is_stopped
    assert machine.signalled.should_reexec == should_reexec


def test_sighup_replaces_workers_after_they_release_tasks_and_exit() -> None:
    machine = Machine()
    machine.send(Signals.SIGHUP)
    for process in machine.started:
        assert process.signals == [Signals.SIGQUIT]
        process.code = 0
    machine.pass_s(1)
    assert len(machine.started) == 4


@pytest.mark.parametrize("concurrency", [1, 2])
def test_sigusr1_starts_new_workers_while_old_ones_drain(concurrency: int) -> None:
    machine = Machine(concurrency=concurrency)
    machine.pass_s(1)
    machine.send(Signals.SIGUSR1)
    machine.pass_s(2)
    assert len(machine.supervisor.workers) == 4
    assert [process.signals for process in machine.started] == [[Signals.SIGUSR1]] * 2 + [[]] * 2


def test_restart_keeps_old_worker_until_new_code_loads() -> None:
    machine = Machine(count=1)
    machine.beat = LOADING
    for _ in range(2):  # also if somebody is impatient
        machine.send(Signals.SIGUSR1)
        machine.pass_s(1)
        machine.started[-1].code = 2
        machine.pass_s(5)
    assert (machine.started[0].signals, machine.supervisor.is_stopped) == ([], False)
    machine.beat = machine.started[-1].beat = CLAIMING
    machine.pass_s(20)
    assert machine.started[0].signals[0] == Signals.SIGUSR1
    assert machine.started[-1].signals == []


@pytest.mark.parametrize("code", [1, 2])
def test_failed_restart_log_mentions_no_rerun_tasks(
    caplog: pytest.LogCaptureFixture, code: int
) -> None:
    machine = Machine(count=1)
    machine.beat = LOADING
    machine.send(Signals.SIGUSR1)
    machine.pass_s(1)
    machine.started[-1].code = code
    machine.pass_s(1)
    said = f"did not start (exit code {code}), and the process with the old code keeps running"
    assert caplog.messages == [f"process 1 {said}"]


def test_supervisor_replaces_worker_while_it_drains() -> None:
    machine = Machine()
    machine.started[0].beat = DRAINING
    machine.pass_s(1)
    assert len(machine.started) == 3


@pytest.mark.parametrize("cause", [DRAINING, SET_ASIDE, Signals.SIGHUP])
def test_supervisor_replaces_worker_with_concurrency_1_after_its_exit(
    cause: bytes | Signals,
) -> None:
    machine = Machine(count=1, concurrency=1)
    if isinstance(cause, bytes):
        machine.started[0].beat = cause
    else:
        machine.send(cause)
    machine.pass_s(5)
    assert len(machine.started) == 1
    machine.started[0].code = 0
    machine.pass_s(1)
    assert len(machine.started) == 2


def test_supervisor_gives_replacement_the_index_of_its_predecessor() -> None:
    machine = Machine(count=3)
    machine.started[1].code = -signal.SIGKILL
    machine.pass_s(2)
    machine.started[2].beat = SET_ASIDE
    machine.pass_s(1)
    assert machine.indexes == [0, 1, 2, 1, 2]


def test_supervisor_runs_at_most_two_workers_per_slot() -> None:
    machine = Machine(count=1)
    for _ in range(3):
        machine.started[-1].beat = DRAINING
        machine.pass_s(5)
    assert len(machine.started) == 2
    machine.started[0].code = 0
    machine.pass_s(1)
    assert len(machine.started) == 3


@pytest.mark.parametrize("beat", [CLAIMING, IDLE + CLAIMING, DRAINING, b""])
def test_supervisor_drains_and_exits_only_when_all_workers_are_idle(beat: bytes) -> None:
    machine = Machine(concurrency=1)
    idle, other = machine.started
    idle.beat, other.beat = IDLE, beat
    machine.pass_s(5)
    assert idle.signals == []
    other.beat = IDLE
    machine.pass_s(1)
    assert idle.signals == other.signals == [Signals.SIGUSR1]
    idle.code = other.code = 0
    machine.pass_s(1)
    assert (machine.supervisor.is_stopped, machine.supervisor.exit_code) == (True, 0)


def test_idle_supervisor_waits_for_loading_worker_unless_it_fails_to_load() -> None:
    machine = Machine(beat=LOADING)
    machine.started[0].beat = IDLE
    machine.pass_s(5)
    assert machine.started[0].signals == []
    machine.started[1].code = 1
    machine.pass_s(1)
    assert machine.started[0].signals == [Signals.SIGUSR1]


def test_supervisor_is_not_idle_if_no_worker_can_load() -> None:
    machine = Machine(count=1, beat=LOADING)
    machine.started[0].code = 1
    machine.pass_s(2)
    assert len(machine.started) == 2


def test_stop_also_waits_for_draining_workers() -> None:
    machine = Machine(count=1)
    machine.started[0].beat = DRAINING
    machine.pass_s(1)
    machine.send(Signals.SIGTERM)
    assert [process.signals for process in machine.started] == [[Signals.SIGUSR1]] * 2
    machine.started[1].code = 0
    machine.pass_s(1)
    assert not machine.supervisor.is_stopped


def test_second_stop_releases_tasks_and_stop_overrides_reexec() -> None:
    machine = Machine(count=1)
    machine.send(Signals.SIGWINCH)
    machine.send(Signals.SIGTERM)
    machine.send(Signals.SIGINT)  # from a launcher that passes on what a terminal has sent to all
    assert machine.started[0].signals == [Signals.SIGUSR1]
    machine.pass_s(SAME_REQUEST_S)
    machine.send(Signals.SIGTERM)
    assert machine.started[0].signals == [Signals.SIGUSR1, Signals.SIGQUIT]
    machine.send(Signals.SIGWINCH)
    assert not machine.signalled.should_reexec


def test_stop_kills_worker_after_drain_timeout() -> None:
    machine = Machine(count=1)
    machine.send(Signals.SIGTERM)
    machine.pass_s(DRAIN_S + RELEASE_S - 1)
    assert machine.started[0].signals == [Signals.SIGUSR1]
    machine.pass_s(1 + ABORT_S)
    assert machine.started[0].signals == [Signals.SIGUSR1, Signals.SIGABRT, Signals.SIGKILL]


def test_stop_never_downgrades_harder_shutdown() -> None:
    machine = Machine(count=1)
    machine.supervisor.stop(StopMode.RELEASE, machine.now)
    machine.supervisor.stop(StopMode.DRAIN, machine.now)
    machine.pass_s(RELEASE_S)
    assert machine.started[0].signals == [Signals.SIGQUIT, Signals.SIGABRT]


def test_actions_on_terminal_ignore_sigwinch_and_stop_on_sighup() -> None:
    found = actions(has_terminal=True)
    assert Signals.SIGWINCH not in found
    assert found[Signals.SIGHUP] == ("stop", StopMode.RELEASE)


def test_restart_failure_in_empty_slot_keeps_other_slots_running() -> None:
    machine = Machine()
    assert [worker.has_started for worker in machine.supervisor.workers] == [True, False]
    machine.beat = LOADING
    machine.send(Signals.SIGUSR1)
    machine.pass_s(1)
    machine.started[-1].code = 2
    machine.pass_s(1)
    assert machine.started[0].signals == []


def test_supervisor_keeps_one_worker_claiming_however_many_are_set_aside() -> None:
    machine = Machine(count=1)
    for count in range(1, MAX_SET_ASIDE + 2):
        assert not any(process.signals for process in machine.started)
        machine.started[-1].beat = SET_ASIDE
        machine.pass_s(2)
        assert len(machine.started) == count + 1
        assert machine.started[-1].shared.is_crowded == (count >= MAX_SET_ASIDE)
    assert [it.signals for it in machine.started] == [[signal.SIGQUIT]] + [[]] * (MAX_SET_ASIDE + 1)


@pytest.mark.parametrize(
    ("where", "timeout_s", "facts", "renewals", "aborted_after_s", "is_blamed"),
    [
        # Responsive, or with a blocked loop.
        ("in_thread", 2, "beats", 0, None, False),
        ("on_loop", 99, "beats neighbour", 0, None, False),
        # Busy.
        ("in_thread", 40, "", 40, 47, True),
        ("in_thread", 40, "cancelled", 5, 6, False),
        # An overrun.
        ("on_loop", 2, "", 0, 9, True),
        ("on_loop", 2, "beats neighbour", 0, 9, True),
        ("on_loop", 2, "beats unevenly neighbour", 0, 9, True),
        ("in_thread", 2, "plain", 0, 9, True),
        # Frozen.
        ("on_loop", 40, "", 0, 31, False),
        ("on_loop", 2, "neighbour", 0, 31, False),
        ("on_loop", 2, "step", 0, 31, False),
        ("in_thread", 40, "plain", 0, 31, False),
        ("in_thread", 40, "neighbour", 0, 31, False),
        ("in_thread", 2, "neighbour", 0, 31, False),
        ("in_thread", 40, "stopped", 0, 31, False),
        ("in_thread", 2, "stopped", 0, 31, False),
    ],
)
def test_supervisor_renews_for_and_blames_only_certain_culprit(
    monkeypatch, where, timeout_s, facts, renewals, aborted_after_s, is_blamed
) -> None:
    machine, limit = Machine(), Limit(TASK.id, 1, timeout_s)
    monkeypatch.setattr(time, "monotonic", lambda: machine.now)
    process, other = machine.started
    process.stopped, process.cancelled = "stopped" in facts, "cancelled" in facts
    process.shared.login = Login("me", 30, () if "plain" in facts else ("raftq://node",))
    process.shared.add_claim(TASK)
    process.shared.set_used_slots(2 if "neighbour" in facts else 1)
    process.shared.add_steps(1 if "step" in facts else 0)

    def run_until_aborted() -> int | None:
        for second in range(1, 50):
            is_missed = "unevenly" in facts and second % 2 == 0
            process.beat = CLAIMING if "beats" in facts and not is_missed else b""
            machine.pass_s(1)
            if process.signals:
                return second
        return None

    assert getattr(process.shared, f"call_{where}")(limit, run_until_aborted) == aborted_after_s
    assert (process.renewals, process.shared.was_busy) == (renewals, bool(renewals))
    assert other.shared.take_death() is None  # or two runs would overlap
    process.code = -signal.SIGKILL
    machine.pass_s(1)
    death = other.shared.take_death()
    assert (death.overrun, other.signals) == (limit if is_blamed else None, [])
    assert ("--concurrency 1" in death.cause) == (aborted_after_s == 31 and not process.stopped)


@pytest.mark.parametrize(
    ("code", "how"),
    [(-9, "was killed by SIGKILL (out of memory?)"), (-11, "was killed by SIGSEGV"), (-40, "was killed by signal 40"),
     (0, "exited with code 0"), (None, "was aborted because it was frozen")],
)  # fmt: skip
def test_supervisor_passes_claims_of_dead_worker_on_until_one_takes_them(code, how) -> None:
    machine = Machine(count=1)
    (first,) = machine.started
    first.shared.add_claim(TASK)
    if code is None:
        first.beat = b""
        machine.pass_s(HEARTBEAT_TIMEOUT_S + 1)
    first.code = -signal.SIGABRT if code is None else code
    machine.pass_s(3)
    machine.started[1].code = 1
    machine.pass_s(3)
    death = machine.started[2].shared.take_death()
    assert death.cause.startswith(f"process 0 on {socket.gethostname()} {how}")
    assert [claim.task_id for claim in death.claims] == [TASK.id]
    machine.pass_s(1)
    assert machine.started[2].shared.take_death() is None


def test_login_accepts_credentials_with_a_path(tmp_path):
    shared = SharedState()
    shared.login = Login("me", 30, ("raftqs://node",), Credentials(token="t", ca=tmp_path))
    assert shared.login.credentials == Credentials(token="t", ca=str(tmp_path))
