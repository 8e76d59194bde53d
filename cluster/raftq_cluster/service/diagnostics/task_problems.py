"""Report the errors with which tasks fail, for ``diagnostics.problems``.

There are two kinds of report:

* ``tasks_failed``: tasks have no attempt left, and are in a dead-letter queue.
* ``tasks_retrying``: many attempts in a queue fail, and the tasks will be retried. This warns long before the first
  kind.

Errors often begin with a deployment. So a report names a suspect if there is one: a worker with new code that started
shortly before the first failure. A rollback has a cost, so it is advised only with all of this evidence:

* The failing code ran in that release, for several tasks, and for most of those that failed. If a workflow has failed
  because of a child, that is the child's code.
* Failures rose: the queue was not failing yet, and the share of failed attempts has at least doubled.
* An earlier release has worked on the queue. One that is deployed again after a later one is itself a rollback.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raftq.wire.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq.wire.events import Kind, SeriesReply
from raftq.wire.names import work_queue_of
from raftq.wire.worker_names import place_of, release_of
from raftq_cluster.backends.api import Status, WorkerStatus
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import WORKFLOW, reason_code_of
from raftq_cluster.core.outcomes import Failure, TaskRow
from raftq_cluster.core.queries import Failures, Statuses
from raftq_cluster.core.tables.error_masks import mask_error
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.diagnostics.error_groups import ErrorGroup, group_errors
from raftq_cluster.service.diagnostics.local_reads import queue_stats, read, tasks_by_id
from raftq_cluster.service.events.rates import STEP_MS
from raftq_cluster.service.events.releases import MAX_IDLE_MS, Period
from raftq_cluster.service.events.trends import RECENT_STEPS, FailingQueue
from raftq_cluster.service.workflows.rules import waits_of

NEW_MS: Final = 3_600_000  # an error is new for this long after its first occurrence
SUSPECT_MS: Final = 120_000  # a worker that started less than this before an error is a suspect
# A release counts as running for this long after its last event, because its last failures may be counted later.
RELEASE_LINGERS_MS: Final = STEP_MS
RECONNECT_MS: Final = 30_000  # time that workers need to reconnect to a restarted node
MAX_FAILURES: Final = 10_000  # distinct errors examined; more than a node keeps
MAX_PROBLEMS_PER_KIND: Final = 20  # problems of one kind that are reported
MIN_BLAMED_TASKS: Final = 3  # fewer failed tasks may just have bad input
MAX_EXAMINED: Final = 100  # failed attempts whose workers are examined
MAX_EXAMPLES: Final = 10  # failed workflows whose children are examined
MAX_DEPTH: Final = 5  # of those children
_REST_OF_SECOND_MS: Final = 999


class _Suspect(NamedTuple):
    """New code that has worked on some queues between two log times."""

    worker: str  # the name of the first worker that ran it
    queues: Sequence[str]
    since: int
    until: int | None  # None if the worker still runs


class _Cause(NamedTuple):
    """What changed just before failures began, as a sentence, and the release to roll back to. Both may be ""."""

    text: str = ""
    previous_release: str = ""


class _Origin(NamedTuple):
    """Where the code that fails has run. Its events are of ``kind``, with one of these masked errors, from ``since`` on."""

    queue: str
    kind: Kind
    errors: Collection[str]
    since: int


class _Deployments(NamedTuple):
    """What is known about the workers' code. Both mappings are by queue."""

    suspects: Sequence[_Suspect]
    releases: Mapping[str, Sequence[Period]]
    failing_since: Mapping[str, int]  # the end of the second of the first failure
    workers: Sequence[WorkerStatus]

    def first_seen(self, queue: str, release: str) -> int:
        """Return when a release has first served a queue, as far as this node knows. It must have."""
        times = [
            it.since for it in self.releases.get(queue, ()) if release_of(it.worker) == release
        ]
        times += [
            it.since for it in self.workers if queue in it.queues and release_of(it.name) == release
        ]
        return min(times)

    async def cause_of(self, service: ServiceApi, origin: _Origin, began_at: int) -> _Cause:
        """Return the deployment that may explain the failures that began at ``began_at``."""
        queue = origin.queue
        suspects = _recent_suspects(self.suspects, queue, began_at)
        workers = await _workers_of(service, origin) if suspects else []
        suspect = next((it for it in suspects if _has_run_them(it, workers)), None)
        if suspect is None or self.failing_since.get(queue, began_at) < suspect.since:
            return _Cause()
        if not _have_failures_risen(service.events().statistics().series(queue), suspect.since):
            return _Cause()
        later_ms = began_at - suspect.since
        later = "right after" if later_ms < STEP_MS else f"{later_ms // 1_000} s after"
        release = release_of(suspect.worker)
        if not release:
            return _Cause(
                f"The failures began {later} the worker {place_of(suspect.worker)} connected."
            )
        earlier = [
            period
            for period in self.releases.get(queue, ())
            if period.since <= suspect.since and release_of(period.worker) != release
        ]
        if not earlier:
            return _Cause()
        last = max(earlier, key=lambda period: period.until)
        previous = release_of(last.worker)
        is_restart = any(  # the release had taken over long before
            release_of(it.worker) == release
            and it.since < began_at - SUSPECT_MS
            and it.until >= last.until
            for it in self.releases[queue]
        )
        if is_restart or self.first_seen(queue, release) < self.first_seen(queue, previous):
            return _Cause()
        return _Cause(f"The failures began {later} release {release} was deployed.", previous)


async def task_problems(
    service: ServiceApi,
    status: Status,
    now_ms: int,
    only: Collection[str],
    explained: Collection[tuple[str, str]],
) -> list[Problem]:
    """Report errors of dead-lettered tasks, then those of tasks that will be retried; each error once.

    If ``only`` names queues, report only tasks that failed in them or are in them now. ``explained`` has the queues
    and errors that another problem reports.
    """
    # Each ``Failure`` of the results counts the tasks that are in one queue with one error.
    query = Failures(patterns=(), limit=MAX_FAILURES)
    dead_lettered = await read(service, query)
    retried = await read(service, query._replace(retried=True))
    statistics = service.events().statistics()
    failing = statistics.failing()
    if only:  # before the reports are limited, so that other queues cannot crowd these out
        dead_lettered = [row for row in dead_lettered if row.origin in only or row.queue in only]
        failing = [queue for queue in failing if queue.name in only]
    # Suspects have two sources. The list of workers includes those without a release, but a restart clears it. The
    # statistics know only releases, but a node recovers them from its log.
    workers = service.workers()
    suspects = _workers_with_new_code(workers, status, now_ms)
    releases = statistics.releases()
    suspects += [
        _Suspect(period.worker, [queue], period.since, period.until + RELEASE_LINGERS_MS)
        for queue, periods in releases.items()
        for period in periods
        if period.is_change
    ]
    failing_since = {queue.name: queue.since + _REST_OF_SECOND_MS for queue in failing}
    deployments = _Deployments(suspects, releases, failing_since, [it for _, it in workers])
    groups = await group_errors(service, _current(dead_lettered, failing, now_ms))
    groups = groups[:MAX_PROBLEMS_PER_KIND]
    problems = [await _failed_problem(service, group, deployments) for group in groups]
    reported = {(it.origin, it.error) for group in groups for it in group.failures}
    retried_in = defaultdict[str, list[Failure]](list)
    for failure in retried:
        if (failure.queue, failure.error) not in explained:
            retried_in[failure.queue].append(failure)
    for queue in failing[:MAX_PROBLEMS_PER_KIND]:
        errors = retried_in[queue.name]
        # Workflows with a failing step need another command than dead-lettered ones, and can still avoid compensation.
        groups = await group_errors(service, errors)
        has_steps = any(group.reason_code == "step_failed" for group in groups)
        if groups and (has_steps or (queue.name, errors[0].error) not in reported):
            problems.append(await _retried_problem(service, queue, errors, groups, deployments))
    return problems


def _workers_with_new_code(
    workers: Sequence[tuple[str, WorkerStatus]], status: Status, now_ms: int
) -> list[_Suspect]:
    """Return the workers that may run new code.

    A worker's code is not new if another worker with the same release and queues ran within ``MAX_IDLE_MS`` before it
    started. Without a release, it always counts as new. Workers that appeared right after their node started are left
    out, because they may only have reconnected.
    """
    node_started = {member.id: now_ms - member.up_ms for member in status.members if member.up_ms}
    ran_until: dict[tuple[str, frozenset[str]], int] = {}  # by release and queues
    suspects = []
    for node, worker in sorted(workers, key=lambda item: item[1].since):
        release = release_of(worker.name)
        code = release, frozenset(worker.queues)
        is_new = not release or ran_until.get(code, 0) < worker.since - MAX_IDLE_MS
        may_have_reconnected = worker.since <= node_started.get(node, 0) + RECONNECT_MS
        if is_new and not may_have_reconnected:
            suspects.append(
                _Suspect(worker.name, worker.queues, worker.since, worker.ended_at or None)
            )
        ran_until[code] = max(ran_until.get(code, 0), worker.ended_at or now_ms)
    return suspects


def _recent_suspects(suspects: Sequence[_Suspect], queue: str, began_at: int) -> list[_Suspect]:
    """Return the suspects that started shortly before the failures in a queue began and still ran then, newest first."""
    candidates = [
        suspect
        for suspect in suspects
        if queue in suspect.queues
        and 0 <= began_at - suspect.since < SUSPECT_MS
        and (suspect.until is None or suspect.until >= began_at)
    ]
    return sorted(candidates, key=lambda suspect: (suspect.since, suspect.worker), reverse=True)


async def _workers_of(service: ServiceApi, origin: _Origin) -> list[str]:
    """Return the worker of each of the first tasks that have failed, as far as this node still has their events."""
    events = await service.events().of_queue(origin.queue, origin.kind, origin.since, MAX_EXAMINED)
    return list({it.id: it.by for it in events if mask_error(it.error) in origin.errors}.values())


def _has_run_them(suspect: _Suspect, workers: Sequence[str]) -> bool:
    """Return whether the failed tasks ran with a suspect's code. Without a release, it is only named, so one is enough."""
    if not (release := release_of(suspect.worker)):
        return suspect.worker in workers
    count = sum(release_of(worker) == release for worker in workers)
    return count >= MIN_BLAMED_TASKS and 2 * count > len(workers)


def _have_failures_risen(series: SeriesReply, deployed_at: int) -> bool:
    """Return whether the share of failed attempts has at least doubled, from the five minutes before a time to those after."""
    step = len(series.done) + (deployed_at - series.end) // series.step_ms

    def share(first: int, end: int) -> float:
        failed = sum(series.retried[first:end]) + sum(series.failed[first:end])
        return failed / max(1, failed + sum(series.done[first:end]))

    before = share(max(0, step - RECENT_STEPS), step)
    return step > 0 and share(step, step + RECENT_STEPS) >= 2 * before


async def _origin_of(service: ServiceApi, own: _Origin, examples: Sequence[TaskRow]) -> _Origin:
    """Return ``own``, or the origin of the children because of which these dead-lettered workflows have failed."""
    origin, tasks = own, examples[:MAX_EXAMPLES]
    for _ in range(MAX_DEPTH):
        if not (ids := tuple(task.id for task in tasks if task.kind == WORKFLOW)):
            break
        rows = await read(service, Statuses(tasks[0].queue, ids))
        statuses = filter(None, (waits_of(row) for row in rows))
        if not (ids := tuple(it.failed_child for it in statuses if it.failed_child)):
            break
        children = await tasks_by_id(service, ids)
        if not (tasks := [child for child in children if child.queue == children[0].queue]):
            return own._replace(queue="")  # they are gone, or the client may not read them
        errors = {mask_error(first_line(task.err)) for task in tasks}
        since = min(own.since, *[task.modified for task in tasks])
        origin = _Origin(work_queue_of(tasks[0].queue), "failed", errors, since)
    return origin


def _remedy(cause: _Cause, queue: str, selector: str, command: str = "raftq requeue") -> str:
    """Return the advice. ``raftq requeue`` runs failed tasks again, and also jobs that wait for a retry."""
    rollback = (
        f", or roll back to release {cause.previous_release}" if cause.previous_release else ""
    )
    return f"fix the cause{rollback}; then: {command_line(command, queue, options=selector)}"


def _current(
    dead_lettered: list[Failure], failing: Sequence[FailingQueue], now_ms: int
) -> list[Failure]:
    """Return new errors, and old errors that still occur while many attempts in their queue fail.

    Here ``failure.queue`` is the dead-letter queue, and ``failure.origin`` the queue in which the tasks failed.
    """
    failing_since = {queue.name: queue.since for queue in failing}

    def is_current(failure: Failure) -> bool:
        is_new = failure.first > now_ms - NEW_MS
        since = failing_since.get(failure.origin)
        return is_new or (since is not None and failure.last >= since)

    return [failure for failure in dead_lettered if is_current(failure)]


async def _failed_problem(
    service: ServiceApi, group: ErrorGroup, deployments: _Deployments
) -> Problem:
    failure = group.failures[0]
    ids = tuple(id_ for it in group.failures for id_ in it.examples)
    examples = await tasks_by_id(service, ids, failure.queue)
    # If only some need a fork, the requeue runs the others, and then says so.
    needs_fork = examples and all(
        reason_code_of(task.optional) == "needs_fork" for task in examples
    )
    since = min(it.first for it in group.failures)
    own = _Origin(failure.origin, "failed", {it.error for it in group.failures}, since)
    cause = await deployments.cause_of(service, await _origin_of(service, own, examples), since)
    command = "raftq fork" if needs_fork else "raftq requeue"
    return Problem(
        kind="tasks_failed",
        what=f"Tasks in {failure.origin} were dead-lettered",
        why=group.text(),
        before=cause.text,
        do=_remedy(cause, failure.queue, group.selector(), command),
        since=since,
        tasks=sum(it.tasks for it in group.failures),
        queue=failure.origin,
        error=group.error,
    )


async def _retried_problem(
    service: ServiceApi,
    queue: FailingQueue,
    retried: Sequence[Failure],
    groups: Sequence[ErrorGroup],
    deployments: _Deployments,
) -> Problem:
    """Report a failing queue with its most frequent error."""
    group = max(groups, key=lambda group: sum(it.tasks for it in group.failures))
    tasks_to_retry = sum(failure.tasks for failure in retried)
    failed = tasks_to_retry + queue.dead_lettered
    healthy = queue.done + sum(it.suspended for it in await queue_stats(service, queue.name))
    subject = f"{failed:,} of {failed + healthy:,} tasks" if healthy else "All tasks"
    succeeded = f" Succeeded since the first failure: {queue.done or 'none'}."
    if group.reason_code == "step_failed":  # the node does not count the steps that succeed
        subject, succeeded = "Steps of workflows", ""
    # With the start of the second, a worker that started just before the first failure could seem to have come after it.
    began_at = queue.since + _REST_OF_SECOND_MS
    origin = _Origin(queue.name, "retried", {it.error for it in group.failures}, queue.since)
    cause = await deployments.cause_of(service, origin, began_at)
    return Problem(
        kind="tasks_retrying",
        what=f"{subject} in {queue.name} are failing",
        why=f"{group.text().removesuffix('.')}. They will be retried.{succeeded}",
        before=cause.text,
        do=_remedy(cause, queue.name, group.selector()),
        since=queue.since,
        tasks=tasks_to_retry,
        queue=queue.name,
        error=group.error,
    )
