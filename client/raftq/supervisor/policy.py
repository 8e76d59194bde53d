"""The heartbeat timeout, signal escalation and restart backoff of worker processes. Pure."""

import math
from collections.abc import Iterator
from enum import IntEnum
from signal import Signals
from typing import Final

from raftq.transport.backoff import Backoff

CHECK_INTERVAL_S: Final = 1.0  # the interval of heartbeats, and of the supervisor's checks
# How long a worker may load. It doubles in a slot whenever a worker exceeds it, so that a slow load
# succeeds in the end.
LOAD_TIMEOUT_S: Final = 600.0
MIN_HEARTBEAT_TIMEOUT_S: Final = 5.0  # the timeout is the lease, but at least this
CANCELLED_S: Final = 5.0  # how long a worker may stay busy with tasks that are cancelled
RELEASE_S: Final = 7.0  # how long a worker may take to release its tasks; its own limit is 5 s
ABORT_S: Final = 2.0  # between SIGABRT and SIGKILL, to let the worker dump its stacks
HEALTHY_S: Final = 10.0  # a worker that ran for longer than this resets the restart backoff
RESTART: Final = Backoff(0.5, 10.0)


def overrun_grace_s(heartbeat_timeout_s: float) -> float:
    """Return how long a function may block its worker after its timeout.

    A silent worker's leases may be half over, and another process must record the failure within the rest.
    """
    return min(heartbeat_timeout_s / 6, 10.0)


class StopMode(IntEnum):
    """How a worker is stopped. Higher values are more forceful."""

    NONE = 0
    DRAIN = 1  # finish the running tasks, within the drain time
    RELEASE = 2  # release the running tasks at once
    ABORT = 3


class SignalEscalation:
    """The signals that stop one worker: SIGUSR1 for ``DRAIN`` or SIGQUIT for ``RELEASE``, then SIGABRT and SIGKILL."""

    def __init__(self, drain_s: float) -> None:
        self.mode = StopMode.NONE
        self._drain_s = drain_s
        self._steps: list[tuple[float, Signals]] = []

    def begin(self, mode: StopMode, now: float) -> None:
        """Replace the planned signals by those of ``mode``, unless the same or a more forceful mode has begun."""
        if mode <= self.mode:
            return
        self.mode = mode
        grace_s = 0.0
        self._steps = []
        if mode is StopMode.DRAIN:
            self._steps = [(now, Signals.SIGUSR1)]
            grace_s = self._drain_s + RELEASE_S
        elif mode is StopMode.RELEASE:
            self._steps = [(now, Signals.SIGQUIT)]
            grace_s = RELEASE_S
        abort_at = now + grace_s
        self._steps += [(abort_at, Signals.SIGABRT), (abort_at + ABORT_S, Signals.SIGKILL)]

    def pop_due(self, now: float) -> Iterator[Signals]:
        """Yield the signals that are due, each only once."""
        while self._steps:
            due_at, number = self._steps[0]
            if due_at > now:
                return
            del self._steps[0]
            yield number


class ConditionTimer:
    """Measures how long a condition of a worker has lasted, such as its silence.

    At most two seconds count between two checks by the supervisor. So workers do not time out because the whole machine
    is overloaded or was suspended.
    """

    def __init__(self, limit_s: float, now: float) -> None:
        self.seconds = 0.0
        self._limit_s = limit_s
        self._checked_at = now

    @property
    def is_over(self) -> bool:
        """Whether the condition has lasted for longer than the limit."""
        return self.seconds > self._limit_s

    def record(self, now: float, *, holds: bool) -> None:
        """Record whether the condition holds at one check."""
        if holds:
            self.seconds += min(now - self._checked_at, 2 * CHECK_INTERVAL_S)
        else:
            self.seconds = 0.0
        self._checked_at = now


class RestartBackoff:
    """The delays between a worker and its successors. ``next_at`` is the earliest time for the next start."""

    def __init__(self) -> None:
        self.next_at = -math.inf
        self._failures = 0

    def record_exit(self, lived_s: float, now: float, *, has_failed: bool) -> float:
        """Record a worker's exit, and return the delay before its successor starts: 0 unless the worker failed."""
        if not has_failed or lived_s > HEALTHY_S:
            self._failures = 0
        pause_s = RESTART.delay_s(self._failures) if has_failed else 0.0
        if has_failed:
            self._failures += 1
        self.next_at = now + pause_s
        return pause_s
