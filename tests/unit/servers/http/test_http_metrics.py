"""The size of a scrape is bounded, whatever clients do."""

from dataclasses import replace

import pytest
from prometheus_client import parser
from prometheus_client.metrics_core import Sample
from prometheus_client.openmetrics.parser import text_string_to_metric_families
from tests.support.in_process.http_node import samples_of

from raftq.wire.events import OTHERS
from raftq_cluster.backends.status import Load, MemberStatus, Status
from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.observability.metrics import (
    MAX_QUEUES_SHOWN,
    OTHER_QUEUES,
    Metrics,
    Reading,
    Sweeps,
)
from raftq_cluster.observability.time_histogram import TimeHistogram

STATUS = Status("c", "n1", "memory", "memory", 1, "n1", 7, members=())


def queue(name: str, tasks: int) -> QueueStats:
    return QueueStats(name, tasks, tasks, 0, 0, 0, None, "random", False)


def lines_of(reading: Reading, metrics: Metrics | None = None) -> list[str]:
    return samples_of((metrics or Metrics("1")).render(reading, "")[0])


def exposition(*queues: QueueStats) -> list[str]:
    return lines_of(Reading(Load(0, 0, 0, 0), STATUS, queues, waiting=0, connections=0, now_ms=0))


def test_metrics_all_have_cluster_label() -> None:
    reading = Reading(
        Load(0, 0, 0, 0), STATUS, [queue("/a", 1)], waiting=0, connections=0, now_ms=0
    )
    text = Metrics("1").render(reading, "")[0].decode()
    samples = [
        each for family in parser.text_string_to_metric_families(text) for each in family.samples
    ]
    assert {sample.labels["cluster"] for sample in samples} == {"c"}


def test_metrics_show_largest_queues_and_aggregate_rest() -> None:
    small = [queue(f"/small/{number}", 2) for number in range(50)]
    large = [queue(f"/large/{number}", 9) for number in range(MAX_QUEUES_SHOWN)]
    lines = exposition(*small, *large)
    ready = [line for line in lines if line.startswith("raftq_queue_tasks{") and "ready" in line]
    assert len(ready) == MAX_QUEUES_SHOWN + 1
    assert f'raftq_queue_tasks{{queue="{OTHER_QUEUES}",state="ready"}} 100.0' in ready
    assert not [line for line in ready if "/small/" in line]


def test_metrics_keep_failed_tasks_and_oldest_age_among_many_queues() -> None:
    many = [queue(f"/q/{number}", 9) for number in range(MAX_QUEUES_SHOWN)]
    lines = exposition(
        *many,
        queue("/refund/err", 1),
        queue("/old", 1)._replace(oldest_ready_at=-60_000, claimable_since=-5_000),
    )
    assert f'raftq_queue_tasks{{queue="{OTHER_QUEUES}/err",state="ready"}} 1.0' in lines
    assert f'raftq_queue_oldest_ready_age_seconds{{queue="{OTHER_QUEUES}"}} 60.0' in lines
    assert f'raftq_queue_claimable_age_seconds{{queue="{OTHER_QUEUES}"}} 5.0' in lines


def test_metrics_omit_aggregate_series_without_other_queues() -> None:
    assert not [line for line in exposition(queue("/a", 1)) if OTHER_QUEUES in line]


def test_metrics_escape_queue_name() -> None:
    lines = exposition(queue('a"b\\c', 1))
    assert 'raftq_queue_tasks{queue="a\\"b\\\\c",state="ready"} 1.0' in lines


def test_metrics_count_state_comparisons() -> None:
    member = MemberStatus("n1", "leader", "", "", "", 7, 0, 0, "1", verified=5)
    status = replace(STATUS, members=(member,), comparisons=3)
    reading = Reading(Load(0, 0, 0, 0), status, [], waiting=0, connections=0, now_ms=0)
    lines = lines_of(reading)
    assert "raftq_verified_index 5.0" in lines
    assert "raftq_state_comparisons_total 3.0" in lines


@pytest.mark.parametrize(
    ("leader", "expected"), [("n1", ['raftq_learner_lag_entries{node="far"} 4.0']), ("n2", [])]
)
def test_metrics_of_leader_have_lag_of_each_learner(leader: str, expected: list[str]) -> None:
    voter = MemberStatus("n2", "follower", "", "", "", 5, 2, 0, "1", is_voter=True)
    learner = MemberStatus("far", "lost", "", "", "", 3, 4, 0, "1", is_voter=False)
    status = replace(STATUS, leader=leader, members=(voter, learner))
    lines = lines_of(Reading(Load(0, 0, 0, 0), status, [], waiting=0, connections=0, now_ms=0))
    assert [line for line in lines if line.startswith("raftq_learner")] == expected


@pytest.mark.parametrize("is_full", [False, True])
def test_metrics_report_full_store(is_full: bool) -> None:
    reading = Reading(
        Load(0, 0, 0, 0), STATUS, [], waiting=0, connections=0, now_ms=0, is_full=is_full
    )
    lines = lines_of(reading)
    assert f"raftq_store_full {float(is_full)}" in lines


def test_metrics_count_gc_work() -> None:
    sweeps = Sweeps(tasks=5, docs=2, malformed=1, sweeps=3, seconds=0.5)
    reading = Reading(
        Load(0, 0, 0, 0), STATUS, [], waiting=0, connections=0, now_ms=0, sweeps=sweeps
    )
    lines = lines_of(reading)
    assert 'raftq_gc_deleted_total{kind="task"} 5.0' in lines
    assert 'raftq_gc_deleted_total{kind="doc"} 2.0' in lines
    assert "raftq_gc_malformed_names 1.0" in lines
    assert "raftq_gc_sweeps_total 3.0" in lines
    assert "raftq_gc_sweep_seconds_total 0.5" in lines


def test_metrics_never_report_negative_age() -> None:
    early = QueueStats("/a", 1, 1, 0, 0, 0, 5_000, "random", False)
    assert 'raftq_queue_oldest_ready_age_seconds{queue="/a"} 0.0' in exposition(early)


def test_metrics_render_drops_previous_reading() -> None:
    metrics = Metrics("1")
    full = Reading(Load(5, 0, 0, 0), STATUS, [queue("/a", 5)], waiting=0, connections=0, now_ms=0)
    empty = Reading(Load(0, 0, 0, 0), STATUS, [], waiting=0, connections=0, now_ms=0)
    assert b"/a" in metrics.render(full, "")[0]
    assert b"/a" not in metrics.render(empty, "")[0]


def test_metrics_do_not_add_past_work_of_new_queue_to_aggregate() -> None:
    metrics = Metrics("1")

    def others(**queues: int) -> str:
        work = {name: (count, 0, 0, 0, 0) for name, count in queues.items()}
        reading = Reading(
            Load(0, 0, 0, 0), STATUS, [], waiting=0, connections=0, now_ms=0, work=work
        )
        lines = lines_of(reading, metrics)
        (line,) = [each for each in lines if OTHER_QUEUES in each and "inserted" in each]
        return line.rpartition(" ")[2]

    many = {f"q{number}": 1_000 for number in range(MAX_QUEUES_SHOWN - 1)}
    assert others(**many, old=900, new=800) == "800.0"
    assert others(**many, old=900, new=5_000) == "800.0"
    assert others(**many, old=907, new=5_000) == "807.0"


def test_metrics_count_work_per_queue_and_aggregate_rest() -> None:
    work = {
        f"/q{number:03}": (1_000 - number, 0, 0, 0, 0) for number in range(MAX_QUEUES_SHOWN + 2)
    }
    reading = Reading(Load(0, 0, 0, 0), STATUS, [], waiting=0, connections=0, now_ms=0, work=work)
    lines = lines_of(reading)
    assert 'raftq_queue_events_total{event="inserted",queue="/q000"} 1000.0' in lines or (
        'raftq_queue_events_total{queue="/q000",event="inserted"} 1000.0' in lines
    )
    inserted = [line for line in lines if "raftq_queue_events_total" in line and "inserted" in line]
    assert len(inserted) == MAX_QUEUES_SHOWN + 1


def spent(ms: int) -> tuple[TimeHistogram, TimeHistogram]:
    """Return what one task counts for that waited and ran for so long."""
    waited, ran = TimeHistogram(), TimeHistogram()
    waited.add(ms, 1)
    ran.add(2 * ms, 1)
    return waited, ran


def measured(durations: dict[str, tuple[TimeHistogram, TimeHistogram]]) -> dict[str, list[Sample]]:
    """Return the samples of each histogram, as Prometheus reads them."""
    metrics = Metrics("1")
    waits, runs = [{name: both[kind] for name, both in durations.items()} for kind in (0, 1)]
    reading = Reading(
        Load(0, 0, 0, 0),
        STATUS,
        [],
        waiting=0,
        connections=0,
        now_ms=0,
        durations=metrics.render_durations(waits, runs),
    )
    plain = metrics.render(reading, "")[0].decode()
    text = metrics.render(reading, "application/openmetrics-text")[0].decode()
    found = {family.name: family.samples for family in text_string_to_metric_families(text)}
    families = {
        family.name: family.samples for family in parser.text_string_to_metric_families(plain)
    }
    assert families["raftq_queue_wait_seconds"] == found["raftq_queue_wait_seconds"]
    return found


def test_metrics_report_wait_and_run_histograms_in_seconds() -> None:
    name = 'a "queue"\\n'
    found = measured({name: spent(500)})
    waited, ran = (
        {sample.labels["le"]: sample.value for sample in samples if "le" in sample.labels}
        for samples in (found["raftq_queue_wait_seconds"], found["raftq_queue_run_seconds"])
    )
    assert (waited["0.1"], waited["0.5"], waited["+Inf"]) == (0, 1, 1)
    assert (ran["0.5"], ran["2.5"], ran["+Inf"]) == (0, 1, 1)
    count, total = found["raftq_queue_run_seconds"][-2:]
    assert (count.labels["queue"], count.value, total.value) == (name, 1, 1)


@pytest.mark.slow
def test_metrics_aggregate_histograms_of_many_queues() -> None:
    many = {f"/q{number:03}": spent(1_000) for number in range(MAX_QUEUES_SHOWN + 2)}
    samples = measured(many | {OTHERS: spent(1_000)})["raftq_queue_wait_seconds"]
    sums = {
        sample.labels["queue"]: sample.value for sample in samples if sample.name.endswith("_sum")
    }
    assert len(sums) == MAX_QUEUES_SHOWN + 1
    assert sums[OTHER_QUEUES] == 3
