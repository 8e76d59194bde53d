"""Find the queues that are failing or growing, from the counts that ``rates`` keeps for each step of 15 seconds.

An attempt at a task ends with one of three events: ``DONE``, ``RETRIED`` (it failed, and the task is retried) or
``FAILED`` (it failed, and the task is dead-lettered). A queue is *failing* by either of two rules:

* It fails *always*: several attempts in a row were ``RETRIED``, and none has been ``DONE`` since, however long ago that
  was. This rule works even for a queue with few tasks. But if the queue had a mix of successes and failures just
  before, a few retries in a row can be chance. Such a queue must also go five minutes without a success.
* It fails *often*: many attempts of the last five minutes were ``RETRIED`` or ``FAILED``. This rule finds a bug that
  hits only some tasks. The module ``failure_runs`` tracks when such failures began.

A queue is *growing* if more tasks are inserted than claimed, step after step.
"""

from typing import Final, NamedTuple

from raftq.wire.events import SeriesReply
from raftq_cluster.core.events import CLAIMED, DONE, FAILED, INSERTED, RETRIED
from raftq_cluster.service.events.failure_runs import MIN_FAILURE_RATIO, WINDOW_MS
from raftq_cluster.service.events.rates import STEP_MS, QueueHistory, Series, WorkRates

# A queue counts as always failing after this many retries in a row. One or two may be chance.
MIN_FAILED_IN_A_ROW: Final = 3
# A queue counts as failing often if at least MIN_FAILED attempts have failed in the last RECENT_STEPS (five minutes).
# The failures must also make up at least MIN_FAILURE_RATIO of all attempts. Fewer failures are normal.
RECENT_STEPS: Final = WINDOW_MS // STEP_MS
MIN_FAILED: Final = 5
# A queue is reported as growing only after this many 15-second steps of growth, so that one bulk insert does not count.
GROWING_STEPS: Final = 3
_PARTS: Final = 5


class FailingQueue(NamedTuple):
    """A queue in which all recent attempts, or a large share of them, have failed."""

    name: str
    since: int  # when the failures began, rounded down to a whole second
    done: int  # how many tasks have succeeded since the failures began
    # How many tasks were dead-lettered since the failures began. Left at 0 for a queue reported as always failing.
    dead_lettered: int


class Throughput(NamedTuple):
    """How many tasks are inserted into a queue, and claimed from it, in a minute."""

    inserted: int
    claimed: int


def failing_queues(rates: WorkRates, now_ms: int) -> list[FailingQueue]:
    """Return the queues that fail always or often; those that began to fail most recently come first."""
    queues = [
        _failing_always(name, history, now_ms) or _failing_often(name, history, now_ms)
        for name, history in rates.histories.items()
    ]
    return sorted(filter(None, queues), key=lambda queue: (queue.since, queue.name), reverse=True)


def _failing_always(name: str, history: QueueHistory, now_ms: int) -> FailingQueue | None:
    since = history.failing_since
    may_be_chance = history.run.done > 0 and now_ms - since < WINDOW_MS
    if history.retried_in_a_row < MIN_FAILED_IN_A_ROW or may_be_chance:
        return None
    return FailingQueue(name, since, done=0, dead_lettered=0)


def _failing_often(name: str, history: QueueHistory, now_ms: int) -> FailingQueue | None:
    run = history.run
    step = now_ms // STEP_MS
    steps = range(run.since // STEP_MS, step + 1)[-RECENT_STEPS:]
    # Do not report failures that have stopped. Nor report failures that began within the current step of 15 seconds,
    # because they may stop soon.
    if run.is_over(now_ms) or len(steps) == 1:
        return None
    history.series.advance_to(step)
    if not _have_many_failed(history.series, steps):
        return None
    return FailingQueue(name, run.since, run.done, run.dead_lettered)


def _have_many_failed(series: Series, steps: range) -> bool:
    failed = _count_in(series, RETRIED, steps) + _count_in(series, FAILED, steps)
    attempts = failed + _count_in(series, DONE, steps)
    return failed >= MIN_FAILED and failed >= MIN_FAILURE_RATIO * attempts


def _count_in(series: Series, kind: int, steps: range) -> int:
    return sum(series.count_at(kind, step) for step in steps)


def growing_queues(rates: WorkRates, now_ms: int) -> dict[str, Throughput]:
    """Return the throughput of each growing queue.

    A queue is growing if it had more inserts than claims in each of the last ``GROWING_STEPS`` steps of 15 seconds, and
    is not shrinking in the current step.
    """
    step = now_ms // STEP_MS
    throughputs = {name: _growth(history.series, step) for name, history in rates.histories.items()}
    return {name: throughput for name, throughput in throughputs.items() if throughput}


def keeps_growing(series: SeriesReply, for_ms: int) -> bool:
    """Return whether a queue has grown steadily during the last ``for_ms`` (at most an hour).

    More tasks must have arrived than ended in each fifth of that period, and the queue must not have shrunk in the last
    minute.
    """
    counts = zip(series.inserted, series.done, series.failed, strict=True)
    growth = [inserted - done - failed for inserted, done, failed in counts][::-1]
    size = min(for_ms // STEP_MS, len(growth)) // _PARTS
    parts = [sum(growth[part * size : (part + 1) * size]) for part in range(_PARTS)]
    return min(parts) > 0 and sum(growth[: GROWING_STEPS + 1]) >= 0


def _growth(series: Series, step: int) -> Throughput | None:
    series.advance_to(step)
    steps = range(step - GROWING_STEPS, step)
    inserted = [series.count_at(INSERTED, past_step) for past_step in steps]
    claimed = [series.count_at(CLAIMED, past_step) for past_step in steps]
    has_grown = all(came > went for came, went in zip(inserted, claimed, strict=True))
    is_shrinking = series.count_at(CLAIMED, step) > series.count_at(INSERTED, step)
    if is_shrinking or not has_grown:
        return None
    to_per_minute = 60_000 / (GROWING_STEPS * STEP_MS)
    return Throughput(round(sum(inserted) * to_per_minute), round(sum(claimed) * to_per_minute))
