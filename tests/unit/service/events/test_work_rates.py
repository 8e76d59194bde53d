"""The work of the last hour, by queue: counted at little cost, however many queues there are."""

import pytest

from raftq.wire.events import OTHERS
from raftq_cluster.core.events import (
    CLAIMED,
    CONFIGURED,
    DONE,
    INSERTED,
    RETRIED,
    Event,
    HeaderChange,
)
from raftq_cluster.service.events import rates
from raftq_cluster.service.events.failure_runs import MIN_RECOVERED
from raftq_cluster.service.events.rates import STEP_MS, WorkRates
from raftq_cluster.service.events.tally import MAX_NEW_QUEUES, MAX_QUEUES, NEW_PROGRESS, Tally
from raftq_cluster.service.events.trends import (
    GROWING_STEPS,
    RECENT_STEPS,
    Throughput,
    failing_queues,
    growing_queues,
)

NOW_MS = 1_700_000_000_000


def test_work_rates_does_not_scan_history_for_short_lived_queues(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    steps = 0

    def counted(*bounds: int) -> range:
        nonlocal steps
        steps += len(range(*bounds))
        return range(*bounds)

    monkeypatch.setattr(rates, "range", counted, raising=False)
    work = WorkRates()
    work.add(NOW_MS, [Event(INSERTED, f"/reply/{n}", "a", 0, "") for n in range(10_000)], (1, 0))
    work.end_second(NOW_MS + 1_000, (2, 0))
    assert steps <= rates.STEPS  # of the total alone
    assert len(work.histories) == MAX_QUEUES
    assert sum(work.series(NOW_MS, "", None)[0]) == 10_000


def test_work_rates_admits_few_queues_per_second_and_keeps_busiest() -> None:
    work = WorkRates()
    for second in range(3):
        names = [f"/customer/{second}/{number}" for number in range(2 * MAX_QUEUES)]
        raw = [Event(CLAIMED, name, "a", 1, "w", 5) for name in ["/busy", *names, "/busy"]]
        work.add(NOW_MS + second * 1_000, raw, (second, 0))
        work.end_second(NOW_MS + (second + 1) * 1_000, (second, 0))
    totals = work.totals((3, 0))
    assert totals["/busy"] == [0, 6, 0, 0, 0]
    assert sum(name.startswith("/customer/2/") for name in totals) == MAX_NEW_QUEUES
    waits, _ = work.durations((3, 0)).histograms()
    claims = 3 * (2 * MAX_QUEUES + 2)
    assert sum(counts[1] for counts in totals.values()) == claims
    assert sum(sum(histogram[1:]) for histogram in waits.values()) == claims


def test_work_rates_series_is_zero_for_idle_steps() -> None:
    work = WorkRates()
    for step in (0, 3, 3 + rates.STEPS):
        work.add(NOW_MS + step * STEP_MS, [Event(INSERTED, "/q", "a", 0, "")], (step, 0))
    work.add_up()
    inserted = work.series(NOW_MS + 4 * STEP_MS, "/q", None)[0]
    assert inserted[-5:] == [1, 0, 0, 1, 0]
    assert sum(inserted) == 2


def count(work: WorkRates, step: int, **events: int) -> None:
    """Let a queue have some events in a step."""
    numbers = {"inserted": INSERTED, "claimed": CLAIMED, "done": DONE, "retried": RETRIED}
    raw = [
        Event(numbers[kind], "/q", "a", 0, "", 0)
        for kind, many in events.items()
        for _ in range(many)
    ]
    work.add(NOW_MS + step * STEP_MS, raw, (step, 0))
    work.end_second(NOW_MS + step * STEP_MS + 1_000, (step, 0))


def test_growing_queues_reports_sustained_excess_of_inserts() -> None:
    work = WorkRates()
    for step in range(GROWING_STEPS):
        assert growing_queues(work, NOW_MS + step * STEP_MS) == {}
        count(work, step, inserted=30, claimed=10)
    assert growing_queues(work, NOW_MS + GROWING_STEPS * STEP_MS) == {"/q": Throughput(120, 40)}
    count(work, GROWING_STEPS, inserted=10, claimed=10)
    assert growing_queues(work, NOW_MS + (GROWING_STEPS + 1) * STEP_MS) == {}


def test_growing_queues_ignores_single_burst() -> None:
    work = WorkRates()
    count(work, 0, inserted=10_000, claimed=10)
    for step in range(1, GROWING_STEPS):
        count(work, step, claimed=10)
    assert growing_queues(work, NOW_MS + GROWING_STEPS * STEP_MS) == {}


def test_failing_queues_clears_after_rollback() -> None:
    work = WorkRates()
    count(work, 0, done=100, retried=100)
    count(work, 1, done=MIN_RECOVERED - 1)
    assert len(failing_queues(work, NOW_MS + STEP_MS)) == 1
    count(work, 2, done=1)
    assert failing_queues(work, NOW_MS + 2 * STEP_MS) == []


def test_failing_queues_reports_one_third_failures_within_30_seconds() -> None:
    work = WorkRates()
    for step in range(RECENT_STEPS):
        count(work, step, done=100)
    began = RECENT_STEPS
    count(work, began, done=60, retried=30)
    assert failing_queues(work, NOW_MS + began * STEP_MS) == []  # it may be over in a moment
    count(work, began + 1, done=20, retried=10)
    (queue,) = failing_queues(work, NOW_MS + (began + 1) * STEP_MS)
    assert queue.done == 80


def test_work_rates_totals_count_since_node_start() -> None:
    work = WorkRates()
    raw = [
        Event(INSERTED, "/q", "a", 0, ""),
        Event(CLAIMED, "/q", "a", 1, "w", 0),
        Event(CONFIGURED, "/q", "", 0, ""),
    ]
    for index in (1, 2):
        work.add(NOW_MS, raw, (index - 1, 0))
        assert work.totals((index, 3)) == {"/q": [index, index, 0, 0, 0]}


def test_work_rates_totals_keep_busiest_queues_separate(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(rates, "MAX_TOTALS", 1)
    work = WorkRates()
    for second in range(3):
        names = ["/mail", "/mail", f"/reply/{second}", f"/reply/{second}/b"]
        raw = [Event(INSERTED, name, "a", 0, "") for name in names]
        work.add(NOW_MS + second * 1_000, raw, (second, 0))
    assert work.totals((3, 0)) == {OTHERS: [6, 0, 0, 0, 0], "/mail": [6, 0, 0, 0, 0]}


@pytest.mark.parametrize(
    ("header", "is_new"),
    [
        (b'{"runs":1,"progress":1}', True),
        (b'{"runs":2,"progress":11}', False),
        (b'{"progress":11,"runs":2}', False),
        (b'{"meta":{"progress":1}}', False),
        (b'{"runs":2}', False),
    ],
)
def test_note_headers_records_only_changed_progress(header: bytes, is_new: bool) -> None:
    tally = Tally({})
    tally.note_headers(NOW_MS, [HeaderChange("a", b'{"runs":1,"progress":11}', header)])
    assert tally.progressed_at == ({NEW_PROGRESS + "a": NOW_MS} if is_new else {})
