"""Report the errors with which tasks fail, as ``Need`` items for the list that ``needs_attention`` makes for operators.

A task has failed *for good* when it has no attempt left. Errors often begin with a deployment, so each report names a
*suspect* if there is one: a worker with new code that started shortly before the first failure. A *release* is the
version of a worker's code, which is part of the worker's name.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from raftq.wire.command_line import command_line, quoted
from raftq.wire.events import Need
from raftq_cluster.backends.api import Status, WorkerStatus
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.queries import Failures
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.client_names import place_of, release_of
from raftq_cluster.service.events.rates import STEP_MS, FailingQueue
from raftq_cluster.service.events.releases import JUST_BEFORE_MS

NEW_MS: Final = 3_600_000  # an error is new for this long after its first occurrence
RECONNECT_MS: Final = 30_000  # time that workers need to reconnect to a restarted node
FAILURES_MAX: Final = 10_000  # distinct errors examined; more than a node keeps
NEEDS_PER_KIND_MAX: Final = 20  # problems of one kind that are reported


async def error_needs(service: ServiceApi, status: Status, now_ms: int) -> list[Need]:
    """Report errors of tasks that have failed for good, then those of tasks that will be retried; each error once."""
    final_failures = (await service.read(Failures((), FAILURES_MAX), stale=True)).value
    retried = (await service.read(Failures((), FAILURES_MAX, retried=True), stale=True)).value
    failing_queues = service.events().failing()
    suspects = _workers_with_new_code(service.workers(), status, now_ms)
    # The events still know a release whose workers are no longer listed. Its first worker stands in for it.
    suspects += [
        WorkerStatus(
            name=period.worker,
            since=period.since,
            asked_at=period.until,
            queues=(queue,),
            ended_at=period.until + STEP_MS,
        )
        for queue, period in service.events().new_releases()
    ]
    needs = list(_failure_needs(final_failures, failing_queues, suspects, now_ms))
    reported = {(need.queue, need.error) for need in needs}
    retry_needs = _retry_needs(failing_queues, retried, final_failures, suspects)
    return needs + [need for need in retry_needs if (need.queue, need.error) not in reported]


def _workers_with_new_code(
    workers: Sequence[tuple[str, WorkerStatus]], status: Status, now_ms: int
) -> list[WorkerStatus]:
    """Return the workers that may run new code, because their release was not already serving the same queues."""
    # Skip workers that connected just after their node started, because they may only have reconnected.
    started = {member.id: now_ms - (member.up_ms or now_ms) for member in status.members}
    ran_until: dict[tuple[str, frozenset[str]], int] = {}  # by release and queues
    new_workers = []
    for node, worker in sorted(workers, key=lambda item: item[1].since):
        release = release_of(worker.name)
        code = release, frozenset(worker.queues)
        is_new = not release or ran_until.get(code, 0) < worker.since - JUST_BEFORE_MS
        if is_new and worker.since > started.get(node, 0) + RECONNECT_MS:
            new_workers.append(worker)
        ran_until[code] = max(ran_until.get(code, 0), worker.ended_at or now_ms)
    return new_workers


def _suspect_worker(
    queue: str, began_at: int, workers: Sequence[WorkerStatus]
) -> WorkerStatus | None:
    """Return the newest worker of a queue that started shortly before its tasks began to fail, as in a deployment."""
    new = [
        worker
        for worker in workers
        if 0 <= began_at - worker.since < JUST_BEFORE_MS
        and (worker.ended_at or began_at) >= began_at
        and queue in worker.queues
    ]
    return max(new, key=lambda worker: (worker.since, worker.name), default=None)


def _suspect_text(suspect: WorkerStatus | None, began_at: int) -> str:
    if suspect is None:
        return ""
    later_ms = began_at - suspect.since
    later = "right after" if later_ms < STEP_MS else f"{later_ms // 1_000} s after"
    if release := release_of(suspect.name):
        return f"Since release {release}: it began {later} the first worker of this release had started."
    return f"It began {later} a worker had connected: {place_of(suspect.name)}."


def _remedy(suspect: WorkerStatus | None, queue: str, error: str) -> str:
    release = release_of(suspect.name) if suspect else ""
    rollback = f", or go back to the release before {release}" if release else ""
    options = f"--error {quoted(error)}" if error else "--all"
    return f"correct the cause{rollback}; then: {command_line('raftq requeue', queue, options=options)}"


def _failure_needs(
    failures: list[Failure],
    failing: Sequence[FailingQueue],
    workers: list[WorkerStatus],
    now_ms: int,
) -> Iterator[Need]:
    """Report new errors, and old errors that still occur while many attempts in their queue fail."""
    failing_since = {queue.name: queue.since for queue in failing}
    current = [
        failure
        for failure in failures
        if failure.queue
        and (
            failure.first > now_ms - NEW_MS
            or failure.last >= failing_since.get(failure.origin, now_ms)
        )
    ]
    for failure in current[:NEEDS_PER_KIND_MAX]:
        suspect = _suspect_worker(failure.origin, failure.first, workers)
        yield Need(
            kind="failed",
            what=f"Tasks of {failure.origin} have failed for good",
            why=failure.error or "They have different errors.",
            before=_suspect_text(suspect, failure.first),
            do=_remedy(suspect, failure.queue, failure.error),
            since=failure.first,
            tasks=failure.tasks,
            queue=failure.origin,
            error=failure.error,
        )


def _retry_needs(
    failing: Sequence[FailingQueue],
    retried: Sequence[Failure],
    failed_for_good: Sequence[Failure],
    workers: Sequence[WorkerStatus],
) -> Iterator[Need]:
    """Report the queues in which many attempts fail, long before their tasks move to the error queue."""
    errors: dict[str, Failure] = {}
    tasks_to_retry = Counter[str]()
    for failure in retried:  # the most frequent error first
        errors.setdefault(failure.queue, failure)
        tasks_to_retry[failure.queue] += failure.tasks
    for since, name, failed_attempts, all_attempts in failing[:NEEDS_PER_KIND_MAX]:
        if name not in errors:
            continue  # no task of this queue waits for a retry any more
        error = errors[name].error
        done = all_attempts - failed_attempts  # each successful attempt ends one task
        failed_tasks = tasks_to_retry[name] + sum(
            failure.tasks
            for failure in failed_for_good
            if failure.origin == name and failure.first >= since
        )
        if done:
            percent = max(1, 100 * failed_tasks // (failed_tasks + done))
            subject, others = f"{percent} % of the tasks", f"{done} other tasks were done"
            precision_ms = STEP_MS
        else:
            subject, others = "All tasks", "no task was done"
            precision_ms = 1_000
        began_at = since + precision_ms - 1  # at the latest, because ``since`` is rounded down
        suspect = _suspect_worker(name, began_at, workers)
        yield Need(
            kind="retried",
            what=f"{subject} of {name} fail",
            why=f"{error or 'They have different errors'}. They will be tried again; {others} since then.",
            before=_suspect_text(suspect, began_at),
            do=_remedy(suspect, name, error),
            since=since,
            tasks=tasks_to_retry[name],
            queue=name,
            error=error,
        )
