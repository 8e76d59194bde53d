"""A worker's configuration for one queue: the arguments of ``WorkerControl.handle``, or else the worker's defaults."""

from dataclasses import dataclass, field
from typing import Final

from raftq.model.tasks import Task
from raftq.wire.names import HISTORY_HEADER
from raftq.worker.calls.handlers import HandlerFunction
from raftq.worker.logs.attempt_logs import Lines
from raftq.worker.outcomes.retry_policy import RetryPolicy

# How many failed batches may be halved for each successful call. Bisecting a batch with one poison task takes one
# failure per success.
FAILURES_PER_SUCCESS: Final = 3
# A probe is one task of a failed batch that is retried alone. At the start of an apparent outage, this many failed
# batches each send a probe.
FIRST_PROBES: Final = 16
PROBE_INTERVAL_MS: Final = 1_000  # the minimum time between later probes


class CallHistory:
    """Distinguishes an outage from poison tasks, by the outcomes of one worker's batch calls for one queue.

    Halving a failed batch finds a poison task, but during an outage it would split the backlog into single tasks. So
    halvings have a budget, which each successful call resets. Successful calls of halves and probes add to the budget
    instead, because many tasks may be poison.
    """

    def __init__(self) -> None:
        self._halvings = FAILURES_PER_SUCCESS
        self._probes = 0  # the number of probes since the last successful call
        self._probed_ms = 0

    def add_success(self, was_restricted: bool) -> None:
        """Record a successful call. ``was_restricted`` says whether one of its tasks had a ``max_batch``."""
        self._halvings = FAILURES_PER_SUCCESS + (self._halvings if was_restricted else 0)
        self._probes = 0

    def add_failure(self) -> bool:
        """Record a call that has failed, and return whether that looks like an outage."""
        is_outage = not self._halvings
        self._halvings = max(0, self._halvings - 1)
        return is_outage

    def add_probe(self, now_ms: int) -> bool:
        """Return whether to retry one task of a failed batch alone, and if so, count that probe.

        If poison tasks rather than an outage cause the failures, the probe probably succeeds.
        """
        if self._probes >= FIRST_PROBES and 0 <= now_ms - self._probed_ms < PROBE_INTERVAL_MS:
            return False
        self._probes = self._probes + 1
        self._probed_ms = now_ms
        return True


@dataclass(frozen=True, kw_only=True, slots=True)
class QueueConfig:
    """The handler, retry policy and timeout for the tasks of a queue. ``timeout_s`` None means no limit."""

    handler: HandlerFunction
    policy: RetryPolicy
    timeout_s: float | None
    takes_batches: bool = False  # see :mod:`raftq.worker.batches`
    calls: CallHistory = field(default_factory=CallHistory)
    follows_changes: bool = False
    """Whether a run continues after another client has changed its task. If False, the task counts as lost."""
    log_level: int | None = None
    """The lowest level of the log lines that are sent to the job history; None sends none."""

    def new_lines(self, *tasks: Task) -> Lines | None:
        """Return the buffer for the log lines of one call, or None if they must not be stored.

        Each task stores all lines, so the tasks must belong to one group, and have the history enabled.
        """
        if self.log_level is None:
            return None
        for task in tasks:
            if task.group != tasks[0].group or task.headers.get(HISTORY_HEADER) == "off":
                return None
        return Lines(self.log_level)
