"""How a worker handles one queue. ``WorkerControl.handle`` sets this per queue, overriding the worker's defaults."""

from dataclasses import dataclass, field
from typing import Final

from raftq.model.tasks import Task
from raftq.wire.names import HISTORY_HEADER
from raftq.worker.calls.handlers import HandlerFunction
from raftq.worker.logs.attempt_logs import Lines
from raftq.worker.outcomes.retry_policy import RetryPolicy

# A failed batch is split in half to find the task that makes it fail. Each successful handler call allows this many
# splits. Once they are used up, the worker assumes an outage, in which any batch would fail. A few splits are enough:
# with a single bad task, one half of each split succeeds, which allows more splits.
FAILURES_PER_SUCCESS: Final = 3
# A probe is one task of a failed batch that is retried alone, to test whether there really is an outage. This many
# probes are allowed without a pause between them.
FIRST_PROBES: Final = 16
# The minimum time between probes, once ``FIRST_PROBES`` are used up.
PROBE_INTERVAL_MS: Final = 1_000


class CallHistory:
    """Distinguishes an outage from poison tasks, by the outcomes of one worker's batch calls for one queue.

    A poison task makes each batch that contains it fail. Halving failed batches finds that task, but during an outage
    it would split the whole backlog into single tasks. So the number of halvings has a budget. A successful call of a
    normal batch resets the budget. A successful call of a batch that was already split adds to the budget, because more
    poison tasks may remain.
    """

    def __init__(self) -> None:
        self._halvings = FAILURES_PER_SUCCESS
        # The number of probes (see ``FIRST_PROBES``) since the last successful call.
        self._probes = 0
        self._probed_ms = 0

    def add_success(self, was_restricted: bool) -> None:
        """Record a successful call.

        ``was_restricted`` says whether an earlier failure had limited the size of its batch (``Task.max_batch``).
        """
        self._halvings = FAILURES_PER_SUCCESS + (self._halvings if was_restricted else 0)
        self._probes = 0

    def add_failure(self) -> bool:
        """Record a call that has failed, and return whether that looks like an outage."""
        is_outage = not self._halvings
        self._halvings = max(0, self._halvings - 1)
        return is_outage

    def add_probe(self, now_ms: int) -> bool:
        """Return whether to retry one task of a failed batch alone, and if so, count that probe.

        A probe fails during an outage. But if only a few bad tasks cause the failures, the probe probably succeeds.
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
    takes_batches: bool = False  # whether the handler is called once per batch of tasks
    calls: CallHistory = field(default_factory=CallHistory)
    follows_changes: bool = False
    """Whether a run continues after another client has changed its task. If False, the task counts as lost."""
    log_level: int | None = None
    """The lowest level of the log lines that are sent to the job history; None sends none."""

    def new_lines(self, *tasks: Task) -> Lines | None:
        """Return the buffer for the log lines of one call, or None if they must not be stored.

        All lines of a batch call are stored with each task of the batch. One group's lines must not appear in another
        group's history, so the result is None if the batch mixes groups. It is also None if any task has the job
        history turned off.
        """
        if self.log_level is None:
            return None
        for task in tasks:
            if task.group != tasks[0].group or task.headers.get(HISTORY_HEADER) == "off":
                return None
        return Lines(self.log_level)
