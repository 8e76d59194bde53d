"""Withhold the tasks of a claim whose lease has ended before this node can respond.

A node can hear of a claim long after it was logged: the node was paused, the reply of the leader or the database was
slow, or the values had to be read from a busy disk. Another worker may have the tasks by then. So the claim gets
``outcome_unknown``, as if it had timed out. A retry with its idempotency key returns the tasks that it still holds.
"""

from collections.abc import Callable, Sequence
from typing import Final

from raftq_cluster.backends.api import UNKNOWN, Sink
from raftq_cluster.core.outcomes import Claimed, NotDone, Outcome

# A response within this time is never late. Otherwise a claim with a very short lease, such as the visibility timeout 0
# of SQS, would never return a task.
MIN_LATE_MS: Final = 1_000
TOO_LATE: Final = NotDone(UNKNOWN, "the lease may have ended before the response")


def without_late_claims(sink: Sink, now_ms: Callable[[], int]) -> Sink:
    """Return a sink that passes outcomes on, with ``TOO_LATE`` for each late claim. ``now_ms`` returns the log time."""

    def on_outcomes(index: int, outcomes: Sequence[Outcome]) -> None:
        checked = list(outcomes)
        for position, outcome in enumerate(outcomes):
            if isinstance(outcome, Claimed) and _is_late(outcome, now_ms()):
                checked[position] = TOO_LATE
        sink(index, checked)

    return on_outcomes


def _is_late(claimed: Claimed, now_ms: int) -> bool:
    for row in claimed.tasks:
        if row.at <= now_ms and row.modified + MIN_LATE_MS <= now_ms:
            return True
    return False
