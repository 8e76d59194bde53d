"""The guarantees of a soak test, and their checks. Each is a function of the recorded events.

A check yields its findings as ``KIND: DETAILS``, and counts its evidence; see ``tests.chaos.guarantees``.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from math import inf
from typing import Final, TypeVar

from tests.chaos.guarantees import Guarantee
from tests.soak.application import (
    AFTER_REVIEW,
    CHUNKS,
    ESTIMATE,
    MAX_RUNNING,
    RATE,
    REPORT_S,
    SHARED_RATE,
    SUBSCRIBERS,
    TENANT_RATE,
    TICK_S,
    TOKEN_RATE,
    UNDO_OF,
)
from tests.soak.clients import ATTEMPTS, BACKOFF_S
from tests.soak.events import (
    Acknowledged,
    Attempted,
    Cancelled,
    Counted,
    Deduplicated,
    Deleted,
    Delivered,
    DiskFilled,
    Drained,
    Events,
    Fault,
    Finding,
    Forked,
    LoadEnded,
    LogMeasured,
    Output,
    Ran,
    Reported,
    Request,
    Restored,
    Returned,
    RolledBack,
    Scheduled,
    Searched,
    Stepped,
    Streamed,
    Submitted,
    Ticked,
    Updated,
    Usage,
)
from tests.soak.resources import COLLECTIONS, trends
from tests.soak.sqs import FIFO, GROUPS
from tests.soak.workers import APP_OF

T = TypeVar("T")

GUARANTEES: Final = (
    Guarantee("No acknowledged job, workflow, message, copy or task is lost", "acknowledged items", ("lost",)),
    Guarantee("A large backlog keeps its size", "waiting tasks", ("wrong backlog",)),
    Guarantee("No result, message or copy is stored twice", "delivered items", ("stored twice",)),
    Guarantee("Every delivered value was sent, and is intact", "deliveries", ("unexpected", "corrupt value")),
    Guarantee("A deleted task is never delivered again", "acknowledged deletes", ("resurrected",)),
    Guarantee("A key deduplicates jobs", "repeated keys", ("not deduplicated",)),
    Guarantee("A cancelled job or workflow stores no result", "cancellations", ("not cancelled",)),
    Guarantee("A concurrency limit holds", "runs at the limit", ("limit exceeded",)),
    Guarantee("A rate limit holds", "rate-limited runs", ("rate exceeded",)),
    Guarantee("A limit holds for all functions that share it", "runs at the shared limit", ("shared limit exceeded",)),
    Guarantee("A tenant's rate limit holds for its children", "runs of tenants", ("tenant's rate exceeded",)),
    Guarantee("A budget holds", "runs with a budget", ("budget exceeded",)),
    Guarantee("Failed tasks follow their queue's retry policy", "dead letters", ("wrong retry",)),
    Guarantee("Every job gets its turn, while others poll or time out", "competing jobs", ("starved",)),
    Guarantee("A batch fails only the job with the bad item", "batches of several jobs", ("wrong batch",)),
    Guarantee("Large arguments and results arrive intact", "large documents", ("wrong document",)),
    Guarantee("A schedule fires once per tick", "ticks", ("tick repeated", "tick missed")),
    Guarantee("Each tenant's schedule enqueues each run once", "runs of tenants' schedules", ("wrong schedule",)),
    Guarantee("A FIFO queue delivers each group in order", "FIFO messages", ("out of order",)),
    Guarantee("A workflow's step has one result", "step results", ("step has two results",)),
    Guarantee("Only failed workflows are undone, newest step first", "undone steps", ("wrong undo",)),
    Guarantee("Workflows end as signalled, across deploys", "workflows across a deploy", ("workflow failed",)),
    Guarantee("An update is applied once, and a retry gets its reply", "updates", ("wrong update",)),
    Guarantee("A stream has no gaps or duplicates, on any node", "streams resumed after a kill", ("broken stream",)),
    Guarantee("A reader keeps only the output of the run that counts", "retries in streams", ("wrong output",)),
    Guarantee("A fork starts once, and reuses exactly the earlier steps", "forks", ("wrong fork",)),
    Guarantee("Older code reports a newer workflow, and leaves it alone", "rollbacks", ("wrong rollback",)),
    Guarantee("A full disk stops only its node, until it is freed", "full disks", ("full disk",)),
    Guarantee("The history has each record, or reports a gap", "records found", ("wrong history",)),
    Guarantee("A restored backup has exactly the stored backlog", "restored tasks", ("backup failed",)),
    Guarantee("The stored snapshot keeps up (only PostgreSQL)", "samples of the log", ("long log",)),
    Guarantee("A stalled node blocks no other (only PostgreSQL)", "stalled nodes", ("blocked by a node",)),
    Guarantee("No resource keeps growing (needs an hour)", "trends", ("keeps growing",)),
    Guarantee("No node has to collect its whole heap", "samples of the collections", ("heap collected",)),
    Guarantee("All replicas have the same state", "state comparisons", ("replicas differ",)),
    Guarantee("The cluster recovers from each fault", "recoveries", ("no progress",)),
    # This one also takes the findings of any kind that is not listed.
    Guarantee("No node or worker crashes or returns an internal error", "process starts",
              ("node crashed", "worker crashed", "unexpected response")),
)  # fmt: skip
_TICK_MS: Final = TICK_S * 1_000
_LAST_TICK_MS: Final = 60_000  # before the end of the load; later ones may not have been collected


def check(events: Events) -> tuple[list[str], Counter[str]]:
    """Return the findings and the evidence of all checks."""
    evidence = Counter[str]()
    for counted in events[Counted]:
        evidence[counted.evidence] += counted.count
    findings = [finding.text for finding in events[Finding]]
    for each in (_deliveries, _deletes, _keys, _concurrency, _rate, _tenant_rate, _schedules, _reports, _order, _steps,
                 _shared_limit, _budget, _retries, _updates, _undos, _streams, _outputs, _forks, _rollbacks,
                 _disks, _history, _backups, _log, _growth, _collections):  # fmt: skip
        findings += each(events, evidence)
    return findings, evidence


def _grouped(values: Iterable[T], key: Callable[[T], str]) -> dict[str, list[T]]:
    groups = defaultdict(list)
    for value in values:
        groups[key(value)].append(value)
    return groups


def _deliveries(events: Events, evidence: Counter[str]) -> Iterator[str]:
    deliveries = _grouped(events[Delivered], lambda it: it.item)
    submitted = {it.item for it in events[Submitted]}
    evidence["deliveries"], evidence["delivered items"] = len(events[Delivered]), len(deliveries)
    for item, found in deliveries.items():
        if len(tasks := {it.task for it in found}) > 1:
            yield f"stored twice: {item} was delivered as the tasks {sorted(tasks)}"
        if item not in submitted:
            yield f"unexpected: {item} was delivered, but never sent"
        if not all(it.is_intact for it in found):
            yield f"corrupt value: {item}"
    evidence["cancellations"] = len(events[Cancelled])
    yield from (f"not cancelled: {it.item}" for it in events[Cancelled] if it.item in deliveries)
    if events[Drained]:
        evidence["acknowledged items"] = len(events[Acknowledged])
        yield from (f"lost: {it.item}" for it in events[Acknowledged] if it.item not in deliveries)


def _deletes(events: Events, evidence: Counter[str]) -> Iterator[str]:
    deleted_s = {it.task: it.at_s for it in reversed(events[Deleted])}
    evidence["acknowledged deletes"] = len(deleted_s)
    for delivery in events[Delivered]:
        if delivery.began_s > deleted_s.get(delivery.task, delivery.began_s):
            yield f"resurrected: {delivery.item} was delivered after its deletion"


def _keys(events: Events, evidence: Counter[str]) -> Iterator[str]:
    evidence["repeated keys"] = len(events[Deduplicated])
    for repeated in events[Deduplicated]:
        if len(set(repeated.ids)) > 1:
            yield f"not deduplicated: {repeated.item} has the jobs {repeated.ids}"


def _runs(events: Events, function: str) -> dict[str, list[Ran]]:
    return _grouped((it for it in events[Ran] if it.queue.endswith(function)), lambda it: it.queue)


def _concurrency(events: Events, evidence: Counter[str]) -> Iterator[str]:
    for queue, runs in _runs(events, "/sync").items():
        for running in _running_at_starts(runs):
            evidence["runs at the limit"] += running == MAX_RUNNING
            if running > MAX_RUNNING:
                yield f"limit exceeded: {running} jobs of {queue} ran at once"


def _running_at_starts(runs: list[Ran]) -> Iterator[int]:
    """A run that has outlived its lease no longer counts toward a limit."""
    edges = [(it.began_s, 1) for it in runs if it.is_leased]
    edges += [(it.at_s, -1) for it in runs if it.is_leased]
    running = 0
    for _, change in sorted(edges):
        running += change
        if change > 0:
            yield running


def _claims_above(rate: int, runs: list[Ran]) -> Iterator[int]:
    """Yield the times of the claims that exceed a rate. With ``burst=1``, no second may have more than the rate."""
    times_ms = sorted(it.claimed_ms for it in runs)
    for first_ms, last_ms in zip(times_ms, times_ms[rate:], strict=False):
        if last_ms - first_ms < 1_000:
            yield last_ms


def _shared_limit(events: Events, evidence: Counter[str]) -> Iterator[str]:
    members = (it for it in events[Ran] if it.queue.endswith(SUBSCRIBERS))
    for app, runs in _grouped(members, lambda it: it.queue.rpartition("/")[0]).items():
        for running in _running_at_starts(runs):
            evidence["runs at the shared limit"] += running == MAX_RUNNING
            if running > MAX_RUNNING:
                yield f"shared limit exceeded: {running} jobs of {app} ran at once"
        for claimed_ms in _claims_above(SHARED_RATE, runs):
            yield f"shared limit exceeded: the rate of {app} at {claimed_ms}"


def _rate(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """Replay the claims against a token bucket that holds one second's worth, and one token for rounding."""
    for queue, runs in _runs(events, "/notify").items():
        evidence["rate-limited runs"] += len(runs)
        tokens, last_ms = 0.0, 0
        for claimed_ms in sorted(it.claimed_ms for it in runs):
            tokens = min(RATE + 1, tokens + RATE * (claimed_ms - last_ms) / 1_000) - 1
            last_ms = claimed_ms
            if tokens < 0:
                yield f"rate exceeded: {queue} at {claimed_ms}"
                tokens = 0


def _tenant_rate(events: Events, evidence: Counter[str]) -> Iterator[str]:
    for queue, runs in _runs(events, "/classify").items():
        evidence["runs of tenants"] += len(runs)
        for tenant, own in _grouped(runs, lambda it: it.group).items():
            for claimed_ms in _claims_above(TENANT_RATE, own):
                yield f"tenant's rate exceeded: {tenant} in {queue} at {claimed_ms}"


def _budget(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """A second can use its own allowance, and half as much that was saved.

    One more job overdraws the budget, and another can use the refund of a claim that never ran.
    """
    starts = TOKEN_RATE * 3 // 2 // ESTIMATE + 2
    for queue, runs in _runs(events, "/summarize").items():
        evidence["runs with a budget"] += len(runs)
        for claimed_ms in _claims_above(starts, runs):
            yield f"budget exceeded: {queue} at {claimed_ms}"


def _retries(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """The backoff doubles, and jitter takes off up to half. All leases are equally long."""
    for item, claims in _grouped(events[Attempted], lambda claim: claim.item).items():
        evidence["dead letters"] += claims[-1].is_dead
        for claim in claims:
            if claim.failures > ATTEMPTS or claim.is_dead != (claim.failures == ATTEMPTS):
                yield f"wrong retry: {claim}, but it has {ATTEMPTS} attempts"
        for earlier, later in pairwise(claims):
            waited_ms = later.until_ms - earlier.until_ms
            is_retry = later.failures > earlier.failures and not later.is_dead
            if is_retry and waited_ms < BACKOFF_S * 1_000 * 2**earlier.failures / 2:
                yield f"wrong retry: {item} ran {waited_ms} ms after attempt {later.failures}"


def _schedules(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """Ticks that pass before the job of an earlier one is claimed are coalesced into that job."""
    receipts = _grouped({it.task: it for it in events[Ticked]}.values(), lambda it: it.queue)
    evidence["ticks"] = sum(map(len, receipts.values()))
    # Until the queues are drained, a tick's job may still be waiting.
    settled_ms = events[LoadEnded][0].now_ms - _LAST_TICK_MS if events[Drained] else 0
    for queue in sorted({f"{path}/tick" for path in APP_OF.values()}):
        ticks = sorted(receipts.get(queue, ()), key=lambda it: it.due_ms)
        for earlier, later in pairwise(ticks):
            if later.due_ms - earlier.due_ms < _TICK_MS:
                yield f"tick repeated: {queue} at {later.due_ms}"
            elif max(earlier.claimed_ms, earlier.due_ms) < later.due_ms - _TICK_MS < settled_ms:
                yield f"tick missed: {queue} at {later.due_ms - _TICK_MS}"
        if settled_ms and (not ticks or ticks[-1].claimed_ms < settled_ms):
            yield f"tick missed: {queue} did not fire until the end"


def _reports(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """No fault lasts as long as the interval, so no run may be skipped."""
    runs = _grouped(events[Reported], lambda it: it.tenant)
    settled_ms = events[LoadEnded][0].now_ms - _LAST_TICK_MS if events[Drained] else 0
    for schedule in events[Scheduled]:
        jobs = Counter({it.job: it.due_ms for it in runs.get(schedule.tenant, ())}.values())
        evidence["runs of tenants' schedules"] += jobs.total()
        for due_ms in sorted({*jobs, *range(schedule.due_ms, settled_ms, REPORT_S * 1_000)}):
            if jobs[due_ms] != 1 or (due_ms - schedule.due_ms) % (REPORT_S * 1_000):
                yield f"wrong schedule: {schedule.tenant} has {jobs[due_ms]} jobs for {due_ms}"


def _order(events: Events, evidence: Counter[str]) -> Iterator[str]:
    latest: dict[int, int] = {}
    # By group: when its last receive began, and the first number in it. A batch can come again from there on.
    batches: dict[int, tuple[float, int]] = {}
    seen: set[int] = set()
    for delivery in events[Delivered]:
        kind, _, digits = delivery.item.partition("/")
        if kind == FIFO:
            number = int(digits)
            evidence["FIFO messages"] += 1
            group = number % GROUPS
            began_s, first = batches.get(group, (None, 0))
            is_new_batch = delivery.began_s != began_s
            is_repeated = is_new_batch and number in seen and number >= first
            if number < (before := latest.get(group, 0)) and not is_repeated:
                yield f"out of order: {delivery.item} was delivered after {FIFO}/{before}"
            if is_new_batch:
                batches[group] = (delivery.began_s, number)
            latest[group] = number
            seen.add(number)


def _steps(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """A step may run twice, but all later steps must get the result of the same run."""
    used = {result for it in events[Stepped] for result in it.inputs}
    by_step = _grouped(sorted(used), lambda result: result.rpartition(" ")[0])
    evidence["step results"] = len(by_step)
    yield from (f"step has two results: {it}" for it in by_step.values() if len(it) > 1)
    for result in sorted(used - {it.result for it in events[Stepped]}):
        yield f"corrupt value: no step has returned {result!r}"
    for runs in _grouped(events[Stepped], lambda it: it.item).values():
        evidence["workflows across a deploy"] += len({it.release for it in runs}) > 1


def _undos(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """A step has certainly succeeded if its result was used."""
    failed = {it.item for it in events[Cancelled]}
    approved = {it.item for it in events[Acknowledged]}
    for item, runs in _grouped(events[Stepped], lambda it: it.item).items():
        # In the order of their first runs: a frozen worker can repeat one much later.
        undos = list(dict.fromkeys(it.step for it in runs if it.step in UNDO_OF.values()))
        evidence["undone steps"] += len(undos)
        succeeded = {result.split()[1] for it in runs for result in it.inputs}
        expected = [undo for step, undo in reversed(UNDO_OF.items()) if step in succeeded]
        if item in approved and undos:
            yield f"wrong undo: {item} was approved, but ran {undos}"
        elif item in failed and events[Drained] and undos != expected:
            yield f"wrong undo: {item} ran {undos} instead of {expected}"


def _updates(events: Events, evidence: Counter[str]) -> Iterator[str]:
    for it in events[Updated]:
        evidence["updates"] += len(it.replies)
        # Each begins with the digit of its request.
        if not it.replies == it.retried == sorted(it.applied):
            yield f"wrong update: {it.item} has replied {it.replies}, then {it.retried}, and applied {it.applied}"


def _streams(events: Events, evidence: Counter[str]) -> Iterator[str]:
    kills = [it for it in events[Fault] if it.name in {"kill", "kill_minority", "kill_node"}]
    for it in events[Streamed]:
        evidence["streams resumed after a kill"] += any(
            kill.began_s <= at_s <= kill.at_s for kill in kills for at_s in it.broken_s
        )
        cursors = [event.cursor for event in it.in_python[:-1]]
        if cursors != list(range(1, len(cursors) + 1)):
            yield f"broken stream: {it.item} has the cursors {cursors}"
        if it.in_python != it.over_http:
            yield f"broken stream: the readers of {it.item} got different events"


def _outputs(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """Between two retries of a step, all chunks are of one run. The run whose result was used is last, and complete.

    If a workflow is cancelled during a step, only the undo gets the result, and the output is discarded.
    """
    uses = [
        (it.step, result) for it in events[Stepped] for result in it.inputs if " pay " in result
    ]
    used = {result for _, result in uses}
    only_undone = used - {result for step, result in uses if step != UNDO_OF["pay"]}
    used_by_item = _grouped(used | {it.result for it in events[Returned]}, lambda it: it.split()[0])
    for it in events[Streamed]:
        evidence["retries in streams"] += sum(event.type == "retry" for event in it.in_python)
        kept = []
        for of_step in _grouped(it.in_python, lambda event: event.step).values():
            attempts = _attempts(of_step)
            kept += attempts[-1]
            for chunks in filter(None, attempts):
                if chunks != _chunks_of(chunks[0].rpartition(" ")[0])[: len(chunks)]:
                    yield f"wrong output: an attempt of {it.item} has the chunks {chunks}"
        for result in used_by_item.get(it.item, ()):
            if kept != _chunks_of(result) and (kept or result not in only_undone):
                yield f"wrong output: the result is {result!r}, but a reader keeps {kept}"


def _attempts(events: list[Output]) -> list[list[str]]:
    attempts: list[list[str]] = [[]]
    for event in events:
        if event.type in {"retry", "discard"}:
            attempts.append([])
        elif event.type == "chunk":
            attempts[-1].append(event.value)
    return attempts


def _chunks_of(result: str) -> list[str]:
    return [f"{result} {number}" for number in range(CHUNKS)]


def _forks(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """No two runs of a step have the same result."""
    evidence["forks"] = len(events[Forked])
    for it in events[Forked]:
        if len(set(it.ids)) > 1:
            yield f"wrong fork: {it.item} has the forks {it.ids}"
        reused = [number for number, result in enumerate(it.after, 1) if result in it.before]
        if reused != list(range(1, it.step)):
            yield f"wrong fork: {it.item} was forked at step {it.step}, and reused {reused}"


def _rollbacks(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """A workflow that has run ``review-N`` has taken a patch that the releases before N lack."""
    evidence["rollbacks"] = len(events[RolledBack])
    for held in events[RolledBack]:
        if not held.is_reported:
            yield f"wrong rollback: {held.item} was not reported as incompatible"
    for item, runs in _grouped(events[Stepped], lambda it: it.item).items():
        policies = [int(it.step.partition("-")[2]) for it in runs if it.step.startswith("review")]
        for it in runs:
            if it.step.startswith(AFTER_REVIEW) and it.release < max(policies, default=0):
                yield f"wrong rollback: release {it.release} ran {it.step} of {item} after policy {max(policies)}"


def _disks(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """The other nodes get half of the time to take over."""
    evidence["full disks"] = len(events[DiskFilled])
    enqueued_s = [it.at_s for it in events[Request] if (it.verb, it.outcome) == ("put", "done")]
    ended_s = events[LoadEnded][0].at_s if events[LoadEnded] else inf
    for it in events[DiskFilled]:
        since_s = (it.began_s + it.freed_s) / 2
        if it.freed_s < ended_s and not any(since_s < at_s < it.freed_s for at_s in enqueued_s):
            yield "full disk: the other nodes accepted no new task"
        if not it.is_noticed:
            yield "full disk: no node reported it"
        if not it.has_recovered:
            yield "full disk: the node did not recover when space was freed"


def _history(events: Events, evidence: Counter[str]) -> Iterator[str]:
    for search in events[Searched]:
        if search.results == [search.expected]:
            evidence["records found"] += 1
        elif search.results or not search.is_in_gap:
            yield f"wrong history: {search.item} returned {search.expected}, but has the records {search.results}"


def _backups(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """Tasks that were inserted or delivered during the export may be in the backup or not."""
    item_of = {it.task: it.item for it in events[Delivered]}
    for backup in events[Restored]:
        stored = {it.item for it in events[Acknowledged] if it.at_s < backup.began_s}
        stored -= {it.item for it in events[Delivered] if it.at_s < backup.ended_s}
        possible = {it.item for it in events[Submitted] if it.at_s < backup.ended_s}
        possible -= {item_of.get(it.task) for it in events[Deleted] if it.at_s < backup.began_s}
        evidence["restored tasks"] += len(backup.intact)
        problems = {
            "lacks": {it for it in stored if it.startswith("large/")}.difference(backup.intact),
            "has deleted or unknown tasks": set(backup.intact) - possible,
            "has corrupt values": set(backup.corrupt),
        }
        for problem, items in problems.items():
            if items:
                yield f"backup failed: the restored node {problem}: {sorted(items)[:5]}"


def _log(events: Events, evidence: Counter[str]) -> Iterator[str]:
    evidence["samples of the log"] = len(events[LogMeasured])
    longest = max(events[LogMeasured], key=lambda it: it.size_bytes, default=None)
    if longest and longest.size_bytes > longest.max_bytes:
        yield f"long log: {longest.size_bytes} bytes followed the stored snapshot; the bound is {longest.max_bytes}"


def _growth(events: Events, evidence: Counter[str]) -> Iterator[str]:
    for trend in trends(events):
        evidence["trends"] += 1
        if trend.keeps_growing:
            yield f"keeps growing: {trend}"


def _collections(events: Events, evidence: Counter[str]) -> Iterator[str]:
    """A collection shows a leak of reference cycles, which it would hide from the trends, or a false alarm."""
    samples = [it for it in events[Usage] if COLLECTIONS in it.used]
    evidence["samples of the collections"] = len(samples)
    for node in sorted({it.process for it in samples if it.used[COLLECTIONS]}):
        yield f"heap collected: the log of {node} says how much that has freed"
