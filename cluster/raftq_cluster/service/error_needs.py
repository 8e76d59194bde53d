"""Report the errors with which tasks fail, as ``Need`` items for the list that ``needs_attention`` makes for operators.

A task has failed *for good* when it has no attempt left. Errors often begin with a deployment, so each report names a
*suspect* if there is one: a worker with new code that started shortly before the first failure. A *release* is the
version of a worker's code, which is part of the worker's name.

A ``Failure`` counts the tasks with one error. Its ``queue`` is where they are now. For tasks that have failed for good,
that is the error queue, and ``origin`` is the queue in which they failed.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final

from raftq.wire.command_line import command_line, quoted
from raftq.wire.events import Need
from raftq_cluster.backends.api import Status, WorkerStatus
from raftq_cluster.core.outcomes import Failure
from raftq_cluster.core.queries import Failures
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.client_names import place_of, release_of
from raftq_cluster.service.events.rates import STEP_MS
from raftq_cluster.service.events.releases import PAUSE_MAX_MS, Period
from raftq_cluster.service.events.trends import FailingQueue

NEW_MS: Final = 3_600_000  # an error is new for this long after its first occurrence
SUSPECT_MS: Final = 120_000  # a worker that started less than this before an error is a suspect
RECONNECT_MS: Final = 30_000  # time that workers need to reconnect to a restarted node
FAILURES_MAX: Final = 10_000  # distinct errors examined; more than a node keeps
NEEDS_PER_KIND_MAX: Final = 20  # problems of one kind that are reported


async def error_needs(service: ServiceApi, status: Status, now_ms: int) -> list[Need]:
    """Report errors of tasks that have failed for good, then those of tasks that will be retried; each error once."""
    query = Failures(prefixes=(), limit=FAILURES_MAX)
    failed_for_good = (await service.read(query, stale=True)).value
    retried = (await service.read(query._replace(retried=True), stale=True)).value
    statistics = service.events().statistics()
    failing = statistics.failing()
    suspects = _workers_with_new_code(service.workers(), status, now_ms)
    suspects += [_stand_in(queue, period) for queue, period in statistics.new_releases()]
    needs = list(_failure_needs(failed_for_good, failing, suspects, now_ms))
    reported = {(need.queue, need.error) for need in needs}
    retry_needs = _retry_needs(failing, retried, failed_for_good, suspects)
    return needs + [need for need in retry_needs if (need.queue, need.error) not in reported]


def _workers_with_new_code(
    workers: Sequence[tuple[str, WorkerStatus]], status: Status, now_ms: int
) -> list[WorkerStatus]:
    """Return the workers that may run new code.

    A worker's code is not new if another worker with the same release and queues ran within ``PAUSE_MAX_MS`` before it
    started. Without a release, it always counts as new. Workers that appeared right after their node started are left
    out, because they may only have reconnected.
    """
    node_started = {member.id: now_ms - member.up_ms for member in status.members if member.up_ms}
    ran_until: dict[tuple[str, frozenset[str]], int] = {}  # by release and queues
    new_workers = []
    for node, worker in sorted(workers, key=lambda item: item[1].since):
        release = release_of(worker.name)
        code = release, frozenset(worker.queues)
        is_new = not release or ran_until.get(code, 0) < worker.since - PAUSE_MAX_MS
        may_have_reconnected = worker.since <= node_started.get(node, 0) + RECONNECT_MS
        if is_new and not may_have_reconnected:
            new_workers.append(worker)
        ran_until[code] = max(ran_until.get(code, 0), worker.ended_at or now_ms)
    return new_workers


def _stand_in(queue: str, period: Period) -> WorkerStatus:
    """Return a worker that stands for a release, which the events still know when its workers are no longer listed."""
    return WorkerStatus(
        name=period.worker,
        since=period.since,
        asked_at=period.until,
        queues=(queue,),
        # A margin, because the start of the failures is known only to ``STEP_MS``, and ``_retry_need`` rounds it up.
        ended_at=period.until + STEP_MS,
    )


def _suspect_worker(
    queue: str, began_at: int, suspects: Sequence[WorkerStatus]
) -> WorkerStatus | None:
    """Return the newest worker of a queue that started shortly before its tasks began to fail, as in a deployment."""
    new = [
        worker
        for worker in suspects
        if 0 <= began_at - worker.since < SUSPECT_MS
        and (not worker.ended_at or worker.ended_at >= began_at)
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
    failed_for_good: list[Failure],
    failing: Sequence[FailingQueue],
    suspects: list[WorkerStatus],
    now_ms: int,
) -> Iterator[Need]:
    """Report new errors, and old errors that still occur while many attempts in their queue fail."""
    failing_since = {queue.name: queue.since for queue in failing}

    def is_current(failure: Failure) -> bool:
        if not failure.queue:  # the sum of the errors that did not fit into the node's table
            return False
        is_new = failure.first > now_ms - NEW_MS
        since = failing_since.get(failure.origin)
        return is_new or (since is not None and failure.last >= since)

    current = [failure for failure in failed_for_good if is_current(failure)]
    for failure in current[:NEEDS_PER_KIND_MAX]:
        suspect = _suspect_worker(failure.origin, failure.first, suspects)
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
    suspects: Sequence[WorkerStatus],
) -> Iterator[Need]:
    """Report the queues in which many attempts fail, long before their tasks move to the error queue."""
    retried_in = defaultdict[str, list[Failure]](list)
    for failure in retried:
        retried_in[failure.queue].append(failure)
    for queue in failing[:NEEDS_PER_KIND_MAX]:
        if queue.name in retried_in:  # otherwise none of its tasks waits for a retry any more
            given_up = sum(
                failure.tasks
                for failure in failed_for_good
                if failure.origin == queue.name and failure.first >= queue.since
            )
            yield _retry_need(queue, retried_in[queue.name], given_up, suspects)


def _retry_need(
    queue: FailingQueue, retried: Sequence[Failure], given_up: int, suspects: Sequence[WorkerStatus]
) -> Need:
    """Report one failing queue. ``given_up`` counts its tasks that have failed for good since it began to fail."""
    error = retried[0].error  # the most frequent one
    tasks_to_retry = sum(failure.tasks for failure in retried)
    done = queue.ended - queue.failed  # each successful attempt ends one task
    subject = _share_text(tasks_to_retry + given_up, done)
    others = f"{done} other tasks were done" if done else "no task was done"
    # ``since`` is rounded down (see ``FailingQueue``). Take the latest time that it can stand for. Otherwise a worker
    # that started just before the first failure would seem to have started after it, and would not be suspected.
    precision_ms = STEP_MS if done else 1_000
    began_at = queue.since + precision_ms - 1
    suspect = _suspect_worker(queue.name, began_at, suspects)
    return Need(
        kind="retried",
        what=f"{subject} of {queue.name} fail",
        why=f"{error or 'They have different errors'}. They will be tried again; {others} since then.",
        before=_suspect_text(suspect, began_at),
        do=_remedy(suspect, queue.name, error),
        since=queue.since,
        tasks=tasks_to_retry,
        queue=queue.name,
        error=error,
    )


def _share_text(failed: int, done: int) -> str:
    if not done:
        return "All tasks"
    percent = max(1, 100 * failed // (failed + done))
    return f"{percent} % of the tasks"
