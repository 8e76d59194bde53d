"""The metrics of a node for Prometheus: counters of requests, and the state at the moment of a scrape.

The number of series is limited: only the ``MAX_QUEUES_SHOWN`` largest queues get their own label, and the others are
added up under ``OTHER_QUEUES``. ``raftq_problems`` is limited by the service, which reports only a few problems of each
kind. Source: OpenMetrics 1.0 (base units, ``_total``, ``_seconds``).
"""

import re
import sys
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from heapq import nlargest
from itertools import accumulate, zip_longest
from types import MappingProxyType
from typing import Final, NamedTuple, TypeAlias, get_args

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
)
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4, generate_latest
from prometheus_client.openmetrics import exposition as openmetrics
from prometheus_client.registry import Collector

from raftq.wire.diagnosis import Problem, ProblemKind
from raftq.wire.events import OTHERS, Counts
from raftq.wire.names import dead_letter_queue, role_of
from raftq_cluster.backends.status import Load, MemberStatus, Status
from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.observability.time_histogram import exposition

MAX_QUEUES_SHOWN: Final = 100  # queues with their own series; bounds the size of a scrape
OTHER_QUEUES: Final = "other queues"  # no queue can have this name, because of the space
# Buckets for request durations. A claim answered from memory takes 0.1 ms, a commit 1 ms, a long poll up to minutes.
_REQUEST_BUCKETS_S: Final = (
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
)  # fmt: skip

# Buckets for event loop delays in seconds. Below 1 ms a delay is harmless; above 100 ms the loop was stalled.
_DELAY_BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2)

_Family: TypeAlias = CounterMetricFamily | GaugeMetricFamily | InfoMetricFamily
_EOF_LINE: Final = b"# EOF\n"  # the last line of the OpenMetrics format
# Matches the start of a sample line: the metric's name, and the opening brace if it has labels.
_SAMPLE: Final = re.compile(rb"^(\w+)(\{)?", re.MULTILINE)


class Sweeps(NamedTuple):
    """Statistics of the node's queue garbage collector (``service.queue_gc``) since the node started.

    ``malformed`` counts the names with an invalid ``gc=`` part, in the last sweep only.
    """

    tasks: int = 0
    docs: int = 0
    malformed: int = 0
    sweeps: int = 0
    seconds: float = 0.0


class Reading(NamedTuple):
    """The state at the moment of a scrape. ``now_ms`` is the log's time."""

    load: Load
    status: Status
    queues: Sequence[QueueStats]
    waiting: int  # claims that wait for a task
    connections: int
    now_ms: int
    unauthenticated: int = 0  # requests with an unknown token or without a token
    sweeps: Sweeps = Sweeps()
    # Queue name -> the values of its ``Counts``.
    work: Mapping[str, Sequence[int]] = MappingProxyType({})
    durations: bytes = b""  # the result of ``Metrics.render_durations``
    is_full: bool = False
    max_memory_bytes: int = 0  # ``max_stored_bytes``
    problems: Sequence[Problem] = ()  # what needs attention, as the dashboard shows it


class Metrics:
    """Counts requests, and writes all metrics as text."""

    def __init__(self, version: str) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        requests = _RequestCollector()
        self._registry.register(requests)
        # Counts one completed request; see ``_RequestCollector.add``.
        self.request: Final = requests.add
        # Records one event loop delay, given in seconds.
        self.loop_delay: Final = Histogram(
            "raftq_event_loop_delay_seconds",
            "Event loop delay, sampled 20 times per second.",
            buckets=_DELAY_BUCKETS_S,
            registry=self._registry,
        ).observe
        self.heap_collection: Final = Counter(
            "raftq_heap_collections",
            "Pauses in which this node has searched all its memory for leaks.",
            registry=self._registry,
        ).inc
        self._last_export = Gauge(
            "raftq_last_export_timestamp_seconds",
            "When this node last finished sending a complete export, if it has since it started.",
            ["source_cluster"],
            registry=self._registry,
        )
        self._state = _StateCollector(version)
        self._registry.register(self._state)
        self._wait_times = _QueueCounters()
        self._run_times = _QueueCounters()

    def watch_certificates(self, seconds_left: Callable[[], Mapping[str, float]]) -> None:
        """Set the function that each scrape calls to get, for each certificate file, the seconds until it expires."""
        self._state.certificates = seconds_left

    def record_export(self, cluster_id: str, now_ms: int) -> None:
        """Record that a complete export was sent. With shards, ``cluster_id`` is that of the default shard."""
        self._last_export.labels(cluster_id).set(now_ms / 1_000)

    def render_durations(
        self, waits: Mapping[str, Sequence[int]], runs: Mapping[str, Sequence[int]]
    ) -> bytes:
        """Render the histograms of wait time and run time by queue.

        With many queues, this takes as long as rendering all other metrics. So it is a step of its own, after
        which the caller can let other requests run.
        """
        wait_lines = exposition(
            "raftq_queue_wait_seconds",
            "How long tasks had been ready when they were claimed.",
            self._wait_times.rows_to_export(waits),
        )
        run_lines = exposition(
            "raftq_queue_run_seconds",
            "How long attempts took, from the claim until the task was done, retried or failed.",
            self._run_times.rows_to_export(runs),
        )
        return "".join([*wait_lines, *run_lines]).encode()

    def render(self, reading: Reading, accept: str) -> tuple[bytes, str]:
        """Return all metrics and their content type: OpenMetrics if ``accept`` names it, else Prometheus text."""
        is_openmetrics = "application/openmetrics-text" in accept
        self._state.reading = reading
        try:
            write = openmetrics.generate_latest if is_openmetrics else generate_latest
            text: bytes = write(self._registry)
        finally:
            self._state.reading = None
        label = f'cluster="{reading.status.cluster_id}"'.encode()
        text = text.removesuffix(_EOF_LINE) + reading.durations
        # Add the label of the cluster to every sample.
        text = _SAMPLE.sub(
            lambda match: match[1] + b"{" + label + (b"," if match[2] else b"}"), text
        )
        if is_openmetrics:
            return text + _EOF_LINE, openmetrics.CONTENT_TYPE_LATEST
        return text, CONTENT_TYPE_PLAIN_0_0_4


class _RequestCollector(Collector):
    """Counts requests in plain dicts, because the classes of ``prometheus_client`` take 3 µs for each request."""

    def __init__(self) -> None:
        self._completed: defaultdict[tuple[str, int], int] = defaultdict(int)
        self._buckets: defaultdict[str, list[int]] = defaultdict(
            lambda: [0] * (len(_REQUEST_BUCKETS_S) + 1)
        )
        self._sums_s: defaultdict[str, float] = defaultdict(float)

    def add(self, route: str, status: int, seconds: float) -> None:
        """Count one completed request. ``route`` must come from a fixed set, to bound the number of series."""
        self._completed[route, status] += 1
        self._buckets[route][bisect_left(_REQUEST_BUCKETS_S, seconds)] += 1
        self._sums_s[route] += seconds

    def collect(self) -> Iterator[CounterMetricFamily | HistogramMetricFamily]:
        """Yield the request counts and the histograms of request durations."""
        labels = ("route", "status")
        completed = CounterMetricFamily(
            "raftq_http_requests", "Completed HTTP requests.", labels=labels
        )
        for (route, status), count in self._completed.items():
            completed.add_metric([route, str(status)], count)
        yield completed
        help_text = "Time from the request headers to the response, including long polls."
        times = HistogramMetricFamily(
            "raftq_http_request_duration_seconds", help_text, labels=labels[:1]
        )
        bounds = [*map(str, _REQUEST_BUCKETS_S), "+Inf"]
        for route, counts in self._buckets.items():
            buckets = list(zip(bounds, accumulate(counts), strict=True))
            times.add_metric([route], buckets, self._sums_s[route])
        yield times


class _QueueCounters:
    """Selects the counters of the largest queues, and keeps one combined row of counters for all other queues.

    The combined row accumulates the increase since the previous scrape. A plain sum over the other queues would drop
    when one of them became large enough for its own series. Prometheus would take the drop for a counter reset, and
    show days of work as one spike.
    """

    def __init__(self) -> None:
        self._before: dict[str, Sequence[int]] = {}  # each queue's row at the previous scrape
        self._others: Sequence[int] = ()  # the combined row

    def rows_to_export(self, queues: Mapping[str, Sequence[int]]) -> dict[str, Sequence[int]]:
        """Return the rows of counters to export, by label.

        A row is either a queue's ``Counts``, which begin with the inserted tasks, or a ``TimeHistogram``, which begins
        with the sum of the durations. The queues with the largest first counter get their own label.
        """
        # The row ``OTHERS`` of the input is already a sum of queues, so it always goes into ``OTHER_QUEUES``.
        names = nlargest(MAX_QUEUES_SHOWN, queues.keys() - {OTHERS}, lambda name: queues[name][0])
        largest = {name: queues[name] for name in names}
        sums_now = _column_sums(queues, excluded=largest)
        sums_before = _column_sums(self._before, excluded=largest)
        columns = zip_longest(self._others, sums_now, sums_before, fillvalue=0)
        self._others = [others + new - old for others, new, old in columns]
        self._before = {name: tuple(row) for name, row in queues.items()}
        return {**largest, OTHER_QUEUES: self._others} if self._others else largest


def _column_sums(rows: Mapping[str, Sequence[int]], excluded: Container[str]) -> list[int]:
    included = [row for name, row in rows.items() if name not in excluded]
    return [sum(column) for column in zip(*included, strict=True)]


class _StateCollector(Collector):
    """Turns a ``Reading`` into metric families."""

    def __init__(self, version: str) -> None:
        self._version = version
        self.reading: Reading | None = None
        self.certificates: Callable[[], Mapping[str, float]] = dict  # none at first
        self._work = _QueueCounters()

    def collect(self) -> Iterator[_Family]:
        """Yield the metric families of the current scrape, or nothing outside a scrape."""
        if self.reading is None:
            return
        yield from _node_metrics(self.reading, self._version)
        yield _learner_lag_metric(self.reading.status)
        yield from _storage_metrics(self.reading)
        yield _unauthenticated_metric(self.reading)
        yield from _sweep_metrics(self.reading.sweeps)
        yield _problems_metric(self.reading)
        yield from _queue_metrics(self.reading)
        yield _events_metric(self._work.rows_to_export(self.reading.work))
        yield _certificate_metric(self.certificates())


def _node_metrics(reading: Reading, version: str) -> Iterator[_Family]:
    status = reading.status
    build = {
        "version": version,
        "node": status.node,
        "backend": status.backend,
        "durability": status.durability,
    }
    yield InfoMetricFamily(
        "raftq_build", "The version, id, backend and durability of the node.", build
    )
    member = next((member for member in status.members if member.id == status.node), None)
    gauges = (
        ("raftq_raft_applied_index", "Log index applied by this node.", status.index),
        ("raftq_raft_term", "Current Raft term.", status.term),
        (
            "raftq_raft_is_leader",
            "1 if this node is the leader.",
            int(status.leader == status.node),
        ),
        ("raftq_ready", "1 if this node is ready to serve.", int(status.ready)),
        (
            "raftq_store_full",
            "1 while this node refuses new tasks because it is full.",
            int(reading.is_full),
        ),
        ("raftq_waiting_claims", "Claims that wait for a task at this node.", reading.waiting),
        ("raftq_http_connections", "Open HTTP connections.", reading.connections),
    )
    for name, documentation, value in gauges:
        yield GaugeMetricFamily(name, documentation, value)
    yield CounterMetricFamily(
        "raftq_state_comparisons",
        "Comparisons of this node's state with another member's.",
        status.comparisons,
    )
    if member is not None:
        yield GaugeMetricFamily(
            "raftq_verified_index",
            "Log index up to which this node's state is known to match another member's.",
            member.verified,
        )
        yield from _clock_metrics(member)


def _learner_lag_metric(status: Status) -> GaugeMetricFamily:
    """Return the lag of each learner. Only the leader exports it, because another node may itself be behind."""
    help_text = "Committed log entries that a learner lacks, as the leader sees it."
    family = GaugeMetricFamily("raftq_learner_lag_entries", help_text, labels=["node"])
    if status.leader == status.node:
        for member in status.members:
            if not member.is_voter:
                family.add_metric([member.id], member.lag)
    return family


def _storage_metrics(reading: Reading) -> Iterator[_Family]:
    load, status = reading.load, reading.status
    # A backend without a local disk reports no limit.
    available_bytes = float("inf") if load.disk_free_bytes == sys.maxsize else load.disk_free_bytes
    gauges = [
        ("raftq_task_memory_limit_bytes", "Task memory at which new tasks are refused.", reading.max_memory_bytes),
        ("raftq_value_file_bytes", "Size of the files with values, including unused space.", load.value_file_bytes),
        ("raftq_disk_available_bytes", "Free disk space, less the reserve for the next snapshot.", available_bytes),
        ("raftq_damaged_values", "Values that are damaged on this node and not repaired.", len(status.damaged_tasks)),
    ]  # fmt: skip
    state_gauges = [
        ("raftq_tasks", "Stored tasks.", load.tasks),
        ("raftq_value_bytes", "Bytes of values and errors, also on disk.", load.value_bytes),
        ("raftq_idempotency_keys", "Stored idempotency records.", load.keys),
        ("raftq_idempotency_key_bytes", "Bytes of stored idempotency records.", load.key_bytes),
        ("raftq_task_memory_bytes", "Memory that tasks and docs take.", load.memory_bytes),
        ("raftq_value_disk_bytes", "Bytes of values that are on disk and not in memory.", load.stored_bytes),
    ]  # fmt: skip
    for name, documentation, value in gauges + state_gauges if status.is_restored else gauges:
        yield GaugeMetricFamily(name, documentation, value)
    yield CounterMetricFamily(
        "raftq_repaired_values",
        "Damaged values that were replaced from a peer.",
        status.repaired_values,
    )


def _clock_metrics(member: MemberStatus) -> Iterator[GaugeMetricFamily]:
    is_off = int(member.clock == "off")
    yield GaugeMetricFamily(
        "raftq_clock_skew_exceeded",
        "1 while this node is ineligible for leadership because of clock skew.",
        is_off,
    )
    if member.clock_offset_ms is not None:
        yield GaugeMetricFamily(
            "raftq_clock_offset_seconds",
            "This node's clock minus the median of the voters'.",
            member.clock_offset_ms / 1_000,
        )


def _certificate_metric(seconds_left: Mapping[str, float]) -> GaugeMetricFamily:
    help_text = "Time until a certificate of this node expires."
    family = GaugeMetricFamily("raftq_certificate_expiry_seconds", help_text, labels=("file",))
    for file, seconds in seconds_left.items():
        family.add_metric([file], seconds)
    return family


def _unauthenticated_metric(reading: Reading) -> CounterMetricFamily:
    """Return the counter of requests that failed authentication."""
    help_text = "Requests with a missing or unknown token."
    return CounterMetricFamily("raftq_authentication_failures", help_text, reading.unauthenticated)


def _sweep_metrics(sweeps: Sweeps) -> Iterator[_Family]:
    deleted = CounterMetricFamily(
        "raftq_gc_deleted",
        "Tasks and docs that this node's collector has deleted.",
        labels=("kind",),
    )
    deleted.add_metric(["task"], sweeps.tasks)
    deleted.add_metric(["doc"], sweeps.docs)
    yield deleted
    help_text = "Names with a gc= that is not a valid time, at the last sweep of this node."
    yield GaugeMetricFamily("raftq_gc_malformed_names", help_text, sweeps.malformed)
    yield CounterMetricFamily(
        "raftq_gc_sweeps", "Garbage collection sweeps on this node.", sweeps.sweeps
    )
    help_text = "Total duration of garbage collection sweeps."
    yield CounterMetricFamily("raftq_gc_sweep_seconds", help_text, sweeps.seconds)


def _problems_metric(reading: Reading) -> GaugeMetricFamily:
    """Return a gauge with a series for each problem, and a zero series for each kind so that alerts can resolve."""
    help_text = "Problems that need attention: the number of affected tasks, or 1."
    labels = ("kind", "severity", "queue", "node")
    family = GaugeMetricFamily("raftq_problems", help_text, labels=labels)
    counts: dict[tuple[str, ...], int] = {(kind, "", "", ""): 0 for kind in get_args(ProblemKind)}
    for problem in reading.problems:
        key = (problem.kind, problem.severity, problem.queue, problem.node)
        counts[key] = max(counts.get(key, 0), problem.tasks, 1)
    for values, count in counts.items():
        family.add_metric(values, count)
    return family


def _queue_metrics(reading: Reading) -> Iterator[GaugeMetricFamily]:
    tasks = GaugeMetricFamily("raftq_queue_tasks", "Tasks in a queue.", labels=("queue", "state"))
    ages = GaugeMetricFamily(
        "raftq_queue_oldest_ready_age_seconds",
        "How long the oldest ready task has waited, also for a limit or a pause.",
        labels=("queue",),
    )
    help_text = "Ready tasks that free workers could claim now: no limit or pause holds them back."
    claimable = GaugeMetricFamily("raftq_queue_claimable_tasks", help_text, labels=("queue",))
    help_text = "How long claimable tasks have waited for a worker."
    waits = GaugeMetricFamily("raftq_queue_claimable_age_seconds", help_text, labels=("queue",))
    rows_by_label = defaultdict[str, list[QueueStats]](list)
    # The largest queues get their own label. The others share two labels: one for dead-letter queues, one for the rest.
    for rank, queue in enumerate(sorted(reading.queues, key=lambda stats: -stats.tasks)):
        others = (
            dead_letter_queue(OTHER_QUEUES)
            if role_of(queue.name) == "dead_letter"
            else OTHER_QUEUES
        )
        rows_by_label[queue.name if rank < MAX_QUEUES_SHOWN else others].append(queue)
    for name, rows in rows_by_label.items():
        for state in ("ready", "claimed", "delayed"):
            tasks.add_metric([name, state], sum(getattr(row, state) for row in rows))
        ready_times = [row.oldest_ready_at for row in rows if row.oldest_ready_at is not None]
        if ready_times:
            ages.add_metric([name], max(0, reading.now_ms - min(ready_times)) / 1_000)
        claimable.add_metric([name], sum(row.claimable for row in rows))
        since = min(row.claimable_since or reading.now_ms for row in rows)
        waits.add_metric([name], max(0, reading.now_ms - since) / 1_000)
    yield from (tasks, ages, claimable, waits)


def _events_metric(queues: Mapping[str, Sequence[int]]) -> CounterMetricFamily:
    help_text = "Task events that this node has applied since it started."
    work = CounterMetricFamily("raftq_queue_events", help_text, labels=("queue", "event"))
    for name, counts in queues.items():
        for event, count in zip(Counts.__struct_fields__, counts, strict=True):
            work.add_metric([name, event], count)
    return work
