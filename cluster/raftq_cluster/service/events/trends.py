"""Find the queues that are failing or growing, from the counts in ``rates``.

An attempt has failed if its event is ``RETRIED`` (the task is tried again) or ``FAILED`` (it is not). A *step* is the
15 seconds for which ``rates`` keeps one count.
"""

from typing import Final, NamedTuple

from raftq_cluster.core.events import CLAIMED, DONE, FAILED, INSERTED, RETRIED
from raftq_cluster.service.events.rates import STEP_MS, STEPS, QueueHistory, Series, WorkRates

# A queue is failing if this many attempts in a row have failed. One or two failures may be chance.
FAILED_IN_A_ROW_MIN: Final = 3
# A queue is also failing if, in the last RECENT_STEPS (five minutes), at least FAILED_MIN attempts and at least
# FAILED_SHARE_MIN of all attempts have failed. Fewer retries are normal.
RECENT_STEPS: Final = 20
FAILED_MIN: Final = 5
FAILED_SHARE_MIN: Final = 0.1
# A queue has recovered if this many tasks were done since its last failure, for example after a rollback.
RECOVERED_MIN: Final = 50
# A queue must grow for this many steps to be reported, so that a single bulk insert does not count.
GROWING_STEPS: Final = 3


class FailingQueue(NamedTuple):
    """A queue in which many attempts fail.

    The failures began at ``since``. Of ``ended`` attempts, ``failed`` have failed. If ``FAILED_IN_A_ROW_MIN``
    is reached, both count from ``since``, which is rounded down to a second. Otherwise they cover at most the last five
    minutes, and ``since`` is rounded down to a step.
    """

    since: int
    name: str
    failed: int
    ended: int


class Pace(NamedTuple):
    """How many tasks are inserted into a queue, and claimed from it, in a minute."""

    inserted: int
    claimed: int


def failing_queues(rates: WorkRates, now_ms: int) -> list[FailingQueue]:
    """Return the queues in which too many attempts fail; those that began to fail most recently come first."""
    step = now_ms // STEP_MS
    queues = [
        _failing_always(name, history) or _failing_often(name, history.series, step)
        for name, history in rates.histories.items()
    ]
    return sorted(filter(None, queues), key=lambda queue: (queue.since, queue.name), reverse=True)


def _failing_always(name: str, history: QueueHistory) -> FailingQueue | None:
    count = history.failed_in_a_row
    if count < FAILED_IN_A_ROW_MIN:
        return None
    return FailingQueue(history.failing_since, name, failed=count, ended=count)


def _failing_often(name: str, series: Series, step: int) -> FailingQueue | None:
    series.advance_to(step)
    first_step = _first_failing_step(series, step)
    # There is no failure, or only in the current step, which may be transient.
    if first_step == step:
        return None
    steps = range(max(first_step, step - RECENT_STEPS + 1), step + 1)
    failed = sum(_failures_at(series, past_step) for past_step in steps)
    ended = failed + sum(series.count_at(DONE, past_step) for past_step in steps)
    if failed < FAILED_MIN or failed < FAILED_SHARE_MIN * ended or _has_recovered(series, step):
        return None
    return FailingQueue(first_step * STEP_MS, name, failed, ended)


def _first_failing_step(series: Series, step: int) -> int:
    """Return the step in which the current run of failures began. Five minutes without a failure end a run."""
    first = step
    for past_step in range(step, step - STEPS, -1):
        if _failures_at(series, past_step):
            first = past_step
        elif first - past_step >= RECENT_STEPS:
            break
    return first


def _has_recovered(series: Series, step: int) -> bool:
    done = 0
    for past_step in range(step, step - RECENT_STEPS, -1):
        if _failures_at(series, past_step):
            break
        done += series.count_at(DONE, past_step)
    return done >= RECOVERED_MIN


def _failures_at(series: Series, step: int) -> int:
    return series.count_at(RETRIED, step) + series.count_at(FAILED, step)


def growing_queues(rates: WorkRates, now_ms: int) -> dict[str, Pace]:
    """Return the pace of each queue that has grown in each of the last complete steps, and does not shrink now."""
    step = now_ms // STEP_MS
    paces = {name: _growth(history.series, step) for name, history in rates.histories.items()}
    return {name: pace for name, pace in paces.items() if pace}


def _growth(series: Series, step: int) -> Pace | None:
    series.advance_to(step)
    steps = range(step - GROWING_STEPS, step)
    inserted = [series.count_at(INSERTED, past_step) for past_step in steps]
    claimed = [series.count_at(CLAIMED, past_step) for past_step in steps]
    has_grown = all(came > went for came, went in zip(inserted, claimed, strict=True))
    is_shrinking = series.count_at(CLAIMED, step) > series.count_at(INSERTED, step)
    if is_shrinking or not has_grown:
        return None
    to_per_minute = 60_000 / (GROWING_STEPS * STEP_MS)
    return Pace(round(sum(inserted) * to_per_minute), round(sum(claimed) * to_per_minute))
