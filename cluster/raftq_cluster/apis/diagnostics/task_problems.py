"""Report the errors with which tasks fail, for ``diagnostics.problems``.

There are two kinds of report:

* ``tasks_failed``: tasks have no attempt left, and are in a dead-letter queue.
* ``tasks_retrying``: many attempts in a queue fail, and the tasks will be retried. This warns long before the first
  kind.

Errors often begin with a deployment, so a report says which releases ran the first failed tasks. It does not advise a
rollback, because the node cannot tell a deployment from a restart or from an earlier rollback.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq.wire.events import Kind
from raftq.wire.names import work_queue_of
from raftq.wire.worker_names import release_of
from raftq_cluster.apis.diagnostics.error_groups import ErrorGroup, group_errors
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read, tasks_by_id
from raftq_cluster.apis.diagnostics.thresholds import MAX_PROBLEMS_PER_KIND
from raftq_cluster.apis.workflows.rules import waits_of
from raftq_cluster.core.field_types import WORKFLOW, reason_code_of
from raftq_cluster.core.outcomes import Failure, TaskRow
from raftq_cluster.core.queries import Failures, Statuses
from raftq_cluster.core.tables.indexes.error_masks import may_have_form, short_form
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.events.trends import FailingQueue
from raftq_cluster.service.events.view import MAX_SCANS

NEW_MS: Final = 3_600_000  # an error is new for this long after its first occurrence
# The ``limit`` of a ``Failures`` query. A node tracks fewer distinct errors than this, so the query returns them all.
MAX_FAILURES: Final = 10_000
# One problem report names at most this many releases (versions of the workers' code).
MAX_RELEASES: Final = 3
# How many failed attempts are sampled to find out which releases ran them.
MAX_EXAMINED: Final = 100
# How many failed workflows are sampled to find the child that caused their failure.
MAX_EXAMPLES: Final = 10
# To find the cause of a workflow's failure, follow its failed children, their children and so on, down to this depth.
MAX_DEPTH: Final = 5


class _Origin(NamedTuple):
    """A filter that selects the events with which a failure began.

    The error messages in ``errors`` are normalized by ``short_form``. ``since`` is the earliest time to search.
    """

    queue: str
    kind: Kind
    errors: Collection[str]
    since: int


async def task_problems(
    service: ServiceApi,
    now_ms: int,
    only: Collection[str],
    explained: Collection[tuple[str, str]],
) -> list[Problem]:
    """Report each task error once. Dead-lettered tasks come first, then tasks that will be retried.

    The argument ``only`` is a filter of queue names. If it is not empty, a task must have failed in one of those
    queues, or be there now.

    The argument ``explained`` lists the ``(queue, error)`` pairs that another problem already reports. Retried tasks
    with such an error are skipped.
    """
    # Each query returns one ``Failure`` per queue and error, with the number of affected tasks.
    query = Failures(patterns=(), limit=MAX_FAILURES)
    dead_lettered = await read(service, query)
    retried = await read(service, query._replace(retried=True))
    failing = service.events().statistics().failing()
    if only:
        # Filter before limiting the number of reports, so that other queues cannot crowd out the requested queues.
        dead_lettered = [row for row in dead_lettered if row.origin in only or row.queue in only]
        failing = [queue for queue in failing if queue.name in only]
    groups = await group_errors(service, _current(dead_lettered, failing, now_ms))
    groups = groups[:MAX_PROBLEMS_PER_KIND]
    failing = failing[:MAX_PROBLEMS_PER_KIND]
    # Each problem searches the events for the releases in which its tasks failed. Divide ``MAX_SCANS`` among these
    # searches. Each scan waits for the node's other work, so a full search for every problem would make ``raftq check``
    # and the metrics time out on a busy node.
    max_scans = MAX_SCANS // max(1, len(groups) + len(failing))
    problems = [await _failed_problem(service, group, max_scans) for group in groups]
    reported = {(failure.origin, failure.error) for group in groups for failure in group.failures}
    retried_in = defaultdict[str, list[Failure]](list)
    for failure in retried:
        if (failure.queue, failure.error) not in explained:
            retried_in[failure.queue].append(failure)
    for queue in failing:
        errors = retried_in[queue.name]
        # Skip an error that was already reported for dead-lettered tasks. But always report failing workflow steps.
        # That report advises a different command, and may lead to a fix before the workflows fail and undo their work.
        groups = await group_errors(service, errors)
        has_steps = any(group.reason_code == "step_failed" for group in groups)
        if groups and (has_steps or (queue.name, errors[0].error) not in reported):
            problems.append(await _retried_problem(service, queue, errors, groups, max_scans))
    return problems


async def _describe_releases(service: ServiceApi, origin: _Origin, max_scans: int) -> str:
    """Return a sentence that counts the earliest failed tasks by release, or "" if no release is known."""
    events = await service.events().of_queue(
        origin.queue, origin.kind, origin.since, MAX_EXAMINED, max_scans=max_scans
    )
    starts = {event.error for event in events}
    own = {start for start in starts if any(may_have_form(start, form) for form in origin.errors)}
    workers = {event.id: event.by for event in events if event.error in own}
    counts = Counter(filter(None, map(release_of, workers.values())))
    parts = [f"{count} in release {release}" for release, count in counts.most_common(MAX_RELEASES)]
    return f"First failures: {', '.join(parts)}." if parts else ""


async def _origin_of(service: ServiceApi, own: _Origin, examples: Sequence[TaskRow]) -> _Origin:
    """Trace dead-lettered workflows to the children that made them fail, and return the origin of that failure.

    ``examples`` is a sample of the failed tasks, and ``own`` describes their own failure. Return ``own`` if no child
    has caused that failure.
    """
    origin = own
    tasks = examples[:MAX_EXAMPLES]
    for _ in range(MAX_DEPTH):
        if not (ids := tuple(task.id for task in tasks if task.kind == WORKFLOW)):
            break
        rows = await read(service, Statuses(tasks[0].queue, ids))
        statuses = filter(None, (waits_of(row) for row in rows))
        if not (ids := tuple(status.failed_child for status in statuses if status.failed_child)):
            break
        children = await tasks_by_id(service, ids)
        if not (tasks := [child for child in children if child.queue == children[0].queue]):
            # The children are deleted or hidden from the client, so the origin is unknown.
            return own._replace(queue="")
        errors = {short_form(task.err) for task in tasks}
        since = min(own.since, *[task.modified for task in tasks])
        origin = _Origin(work_queue_of(tasks[0].queue), "failed", errors, since)
    return origin


def _remedy(queue: str, selector: str, command: str = "raftq requeue") -> str:
    """Return the advice to fix the cause, and then rerun the selected tasks with ``command``.

    The default command works both for dead-lettered tasks and for jobs that wait for a retry.
    """
    return f"fix the cause; then: {command_line(command, queue, options=selector)}"


def _current(
    dead_lettered: list[Failure], failing: Sequence[FailingQueue], now_ms: int
) -> list[Failure]:
    """Return the failures in ``dead_lettered`` that are worth reporting now.

    A failure qualifies if its error is new. An older error qualifies if it still occurs, and comes from a queue that is
    listed in ``failing``.

    Here ``failure.queue`` is the dead-letter queue, and ``failure.origin`` the queue in which the tasks failed.
    """
    failing_since = {queue.name: queue.since for queue in failing}

    def is_current(failure: Failure) -> bool:
        is_new = failure.first > now_ms - NEW_MS
        since = failing_since.get(failure.origin)
        return is_new or (since is not None and failure.last >= since)

    return [failure for failure in dead_lettered if is_current(failure)]


async def _failed_problem(service: ServiceApi, group: ErrorGroup, max_scans: int) -> Problem:
    failure = group.failures[0]
    ids = tuple(id_ for error in group.failures for id_ in error.examples)
    examples = await tasks_by_id(service, ids, failure.queue)
    # Some failed workflows cannot be requeued, only forked (copied into a new workflow). Advise ``raftq fork`` only if
    # that holds for all examples. Otherwise advise ``raftq requeue``, which reports the workflows that it cannot
    # requeue.
    needs_fork = examples and all(
        reason_code_of(task.optional) == "needs_fork" for task in examples
    )
    since = min(failure.first for failure in group.failures)
    errors = {failure.error for failure in group.failures}
    own = _Origin(failure.origin, "failed", errors, since)
    origin = await _origin_of(service, own, examples)
    command = "raftq fork" if needs_fork else "raftq requeue"
    return Problem(
        kind="tasks_failed",
        what=f"Tasks in {failure.origin} were dead-lettered",
        why=group.text(),
        releases=await _describe_releases(service, origin, max_scans),
        do=_remedy(failure.queue, group.selector(), command),
        since=since,
        tasks=sum(failure.tasks for failure in group.failures),
        queue=failure.origin,
        error=group.error,
    )


async def _retried_problem(
    service: ServiceApi,
    queue: FailingQueue,
    retried: Sequence[Failure],
    groups: Sequence[ErrorGroup],
    max_scans: int,
) -> Problem:
    """Report a failing queue with its most frequent error."""
    group = max(groups, key=lambda group: sum(failure.tasks for failure in group.failures))
    tasks_to_retry = sum(failure.tasks for failure in retried)
    failed = tasks_to_retry + queue.dead_lettered
    healthy = queue.done + sum(stats.suspended for stats in await queue_stats(service, queue.name))
    subject = f"{failed:,} of {failed + healthy:,} tasks" if healthy else "All tasks"
    succeeded = f" Succeeded since the first failure: {queue.done or 'none'}."
    if group.reason_code == "step_failed":
        # Give no numbers, because the node does not count the steps that succeed.
        subject = "Steps of workflows"
        succeeded = ""
    errors = {failure.error for failure in group.failures}
    origin = _Origin(queue.name, "retried", errors, queue.since)
    return Problem(
        kind="tasks_retrying",
        what=f"{subject} in {queue.name} are failing",
        why=f"{group.text().removesuffix('.')}. They will be retried.{succeeded}",
        releases=await _describe_releases(service, origin, max_scans),
        do=_remedy(queue.name, group.selector()),
        since=queue.since,
        tasks=tasks_to_retry,
        queue=queue.name,
        error=group.error,
    )
