"""A worker's configuration for one queue: the arguments of ``WorkerControl.handle``, or else the worker's defaults."""

from dataclasses import dataclass, field
from typing import Final

from raftq.model.tasks import Task
from raftq.wire.names import HISTORY_HEADER
from raftq.worker.calls.handlers import HandlerFunction
from raftq.worker.logs.attempt_logs import Lines
from raftq.worker.outcomes.retry_policy import RetryPolicy

# How many failed calls one that works explains as poison. Bisecting a batch with one poison task needs one for each.
FAILURES_PER_SUCCESS: Final = 3
FIRST_PROBES: Final = 16  # at the start of what looks like an outage, each failed batch sends one
PROBE_INTERVAL_MS: Final = 1_000  # between further ones


class CallHistory:
    """Tells an outage from poison tasks, by the batch calls of one queue in one worker.

    Halving a failed batch finds a poison task, but in an outage it would leave a backlog of single tasks. So only calls
    that work earn the right to halve. Those of halves and probes add up, because many tasks may be poison.
    """

    def __init__(self) -> None:
        self._halvings = FAILURES_PER_SUCCESS
        self._probes = 0  # since the last call that has returned
        self._probed_ms = 0

    def add_success(self, was_restricted: bool) -> None:
        """Record a call that has returned. ``was_restricted``: one of its tasks had a ``max_batch``."""
        self._halvings = FAILURES_PER_SUCCESS + (self._halvings if was_restricted else 0)
        self._probes = 0

    def add_failure(self) -> bool:
        """Record a call that has failed, and return whether that looks like an outage."""
        is_outage = not self._halvings
        self._halvings = max(0, self._halvings - 1)
        return is_outage

    def add_probe(self, now_ms: int) -> bool:
        """Return whether to retry one task of a failed batch alone. If the failures are poison, it probably succeeds."""
        if self._probes >= FIRST_PROBES and 0 <= now_ms - self._probed_ms < PROBE_INTERVAL_MS:
            return False
        self._probes, self._probed_ms = self._probes + 1, now_ms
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
    """Whether a run continues after another client has changed its task, as that of a job does. Otherwise it is lost."""
    log_level: int | None = None
    """The lowest level of the log lines that are sent to the job history; None sends none."""

    def new_lines(self, *tasks: Task) -> Lines | None:
        """Return the buffer for the log lines of one call, or None if they must not be stored with all its tasks."""
        if self.log_level is None:
            return None
        for task in tasks:
            if task.group != tasks[0].group or task.headers.get(HISTORY_HEADER) == "off":
                return None
        return Lines(self.log_level)
