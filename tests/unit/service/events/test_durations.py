"""How long tasks waited and ran: percentiles of the last hour, by queue."""

import pytest

from raftq.wire.events import OTHERS, Percentiles
from raftq_cluster.core import events as ev
from raftq_cluster.service.events import tally
from raftq_cluster.service.events.durations import LONGEST_MS, QUARTER_MS, bucket_of, middle_of
from raftq_cluster.service.events.rates import WorkRates
from raftq_cluster.service.events.tally import MAX_QUEUES

NOW_MS = 1_700_000_000_000
END = (1, 0)


def run(measured: WorkRates, id_: str, at_ms: int, ran_ms: int, *, queue: str = "/q") -> None:
    """Let a task wait for 10 ms, and run."""
    measured.add(at_ms, [ev.Event(ev.CLAIMED, queue, id_, 1, "w", 10)], END)
    measured.add(at_ms + ran_ms, [ev.Event(ev.DONE, queue, id_, 1, "w")], END)


def everything(measured: WorkRates, now_ms: int) -> dict[str, Percentiles | None]:
    return {
        row.name: row.ran_ms
        for row in measured.durations(END).report(now_ms, lambda _: True, 1_000)
    }


def test_bucket_of_has_bounded_relative_error() -> None:
    for ms in [*range(2_000), *(3**power for power in range(25)), LONGEST_MS]:
        assert abs(middle_of(bucket_of(ms)) - ms) <= ms / 15
    assert bucket_of(2 * LONGEST_MS) == bucket_of(LONGEST_MS)


def test_durations_percentiles_separate_typical_from_slow_tasks() -> None:
    measured = WorkRates()
    for number in range(100):
        run(measured, str(number), NOW_MS, 8 if number < 90 else 15 if number < 97 else 4_000)
    (row,) = measured.durations(END).report(NOW_MS, lambda _: True, 1)
    assert row.waited_ms == Percentiles(tasks=100, p50=10, p95=10, p99=10)
    assert row.ran_ms == Percentiles(tasks=100, p50=8, p95=15, p99=3_968)


def test_durations_span_renewals_and_expiries_and_end_at_releases() -> None:
    measured = WorkRates()
    measured.add(
        NOW_MS,
        [ev.Event(ev.CLAIMED, "/q", id_, 1, "w", 0) for id_ in ("long", "back", "gone")],
        END,
    )
    measured.add(
        NOW_MS + 5,
        [ev.Event(ev.RENEWED, "/q", "long", 2, "w"), ev.Event(ev.EXPIRED, "/q", "long", 2, "w")],
        END,
    )
    measured.add(
        NOW_MS + 6,
        [ev.Event(ev.RELEASED, "/q", "back", 2, "w", 0), ev.Event(ev.DELETED, "/q", "gone", 1, "")],
        END,
    )
    measured.add(
        NOW_MS + 9,
        [ev.Event(ev.RETRIED, "/q", id_, 3, "w", 0, "", "no") for id_ in ("long", "back")],
        END,
    )
    assert everything(measured, NOW_MS) == {"/q": Percentiles(tasks=2, p50=6, p95=9, p99=9)}


def test_durations_skip_run_with_unknown_claim() -> None:
    measured = WorkRates()
    measured.add(NOW_MS, [ev.Event(ev.CLAIMED, "/q", "t", 1, "w", 0)], END)
    measured.tally.claimed_at.clear()
    measured.add(NOW_MS + 9, [ev.Event(ev.DONE, "/q", "t", 1, "w")], END)
    assert everything(measured, NOW_MS) == {"/q": None}


def test_durations_cover_only_last_hour() -> None:
    measured = WorkRates()
    run(measured, "a", NOW_MS, 5)
    run(measured, "b", NOW_MS + QUARTER_MS, 5)
    run(measured, "c", NOW_MS + QUARTER_MS, 7, queue="/new")
    counted = everything(measured, NOW_MS + 4 * QUARTER_MS)["/q"]
    assert counted is not None
    assert counted.tasks == 1
    assert everything(measured, NOW_MS + 5 * QUARTER_MS) == {}


def test_durations_bound_tracked_queues_and_claims(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tally, "MAX_CLAIMED", 2)
    measured = WorkRates()
    for number in range(MAX_QUEUES + 5):
        run(measured, "t", NOW_MS, 1_000, queue=f"/{number}")
    measured.add(
        NOW_MS + 2_000, [ev.Event(ev.CLAIMED, "/many", str(n), 1, "w", 0) for n in range(5)], END
    )
    measured.add(
        NOW_MS + 3_000, [ev.Event(ev.DONE, "/many", str(n), 1, "w") for n in range(5)], END
    )
    found = everything(measured, NOW_MS)
    assert len(found) == MAX_QUEUES
    assert "/5" not in found
    many = found["/many"]
    assert many is not None
    assert many.tasks == 2


def test_duration_histograms_keep_counting_evicted_queues() -> None:
    measured = WorkRates()
    for number in range(MAX_QUEUES + 5):
        run(measured, "t", NOW_MS, 1_000, queue=f"/{number}")
    waits, runs = measured.durations(END).histograms()
    assert len(waits) == len(runs) == MAX_QUEUES + 1
    for queue, tasks in (("/5", 1), (OTHERS, 5)):
        assert (waits[queue][0], sum(waits[queue][1:])) == (10 * tasks, tasks)
        assert (runs[queue][0], sum(runs[queue][1:])) == (1_000 * tasks, tasks)
