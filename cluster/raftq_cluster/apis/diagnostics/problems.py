"""Find the current problems: lost nodes, warnings, new errors, late or paused queues.

A ``Problem`` says what is wrong, why, and what to do about it. The dashboard, ``raftq check`` and the alerts
all show this list. All reads use this node's own state, so the list is also available when there is no leader. The
node also writes an empty entry, to test whether the log still commits.

``find_problems`` makes the whole list. The problems of nodes come from ``node_problems``, full memory and disks from
``capacity_problems``, failing tasks from ``task_problems``, and stuck workflows from ``workflow_problems`` and
``held_slots``. ``stalled_workers`` finds hung tasks, and ``outcome_problems`` finds work that does not get done for any
other reason. ``limit_problems`` examines shared limits and budgets, and ``deploy_problems`` blocked rollbacks. The rest
of this module finds the problems of queues.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, get_args

from msgspec.structs import replace

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem, ProblemKind
from raftq.wire.names import SCHEDULES_SUFFIX, role_of
from raftq.wire.worker_names import place_of
from raftq_cluster.apis.diagnostics import stalled_workers
from raftq_cluster.apis.diagnostics.capacity_problems import capacity_problems
from raftq_cluster.apis.diagnostics.deploy_problems import deploy_problems
from raftq_cluster.apis.diagnostics.held_slots import held_slot_problems
from raftq_cluster.apis.diagnostics.limit_problems import limit_problems, unused_plan_problems
from raftq_cluster.apis.diagnostics.local_reads import read
from raftq_cluster.apis.diagnostics.node_problems import commit_problems, node_problems
from raftq_cluster.apis.diagnostics.outcome_problems import outcome_problems
from raftq_cluster.apis.diagnostics.task_problems import MAX_FAILURES, task_problems
from raftq_cluster.apis.diagnostics.thresholds import (
    BACKLOG_MS,
    LATE_MS,
    MAX_PROBLEMS_PER_KIND,
    UNSERVED_MS,
)
from raftq_cluster.apis.diagnostics.topic_problems import topic_problems
from raftq_cluster.apis.diagnostics.waiting_reasons import (
    and_more,
    is_on_hold,
    is_plain_queue,
    limit_reason,
    needs_worker,
    of_pool,
    pool_advice,
    restart_advice,
    seen_at,
    settings_command,
    unserved_queues,
    worker_reason,
)
from raftq_cluster.apis.diagnostics.workflow_problems import workflow_problems
from raftq_cluster.backends.status import Status, WorkerStatus
from raftq_cluster.core.operations import ANONYMOUS
from raftq_cluster.core.outcomes import QueueStats
from raftq_cluster.core.queries import Failures, StuckQueues, Time
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.events.trends import keeps_growing
from raftq_cluster.service.refusals import Refusal

# At most this many queues are checked for problems. Queues whose ready tasks have waited longest come first.
MAX_LISTED_QUEUES: Final = 2_000
SEVERITIES: Final = ("critical", "warning", "note")


async def find_problems(
    service: ServiceApi, only: Collection[str] = ()
) -> tuple[int, list[Problem]]:
    """Return the log index and the current problems, the most urgent first.

    If ``only`` names queues, the problems of other queues are left out.

    Raises:
        Refusal: a call to ``service.read`` has failed.
    """
    status = service.cluster()
    try:
        now_ms = await read(service, Time())
    except Refusal as refusal:
        if refusal.code != "unavailable":
            raise
        return status.index, [_unreadable_state(refusal)]
    # ``commit_problems`` makes a test write, which also advances the state machine's clock. Call it first, so that the
    # read below sees the tasks that have become due.
    write_problems = await commit_problems(service, status)
    status = service.cluster()  # refresh: the leader may have stepped down during the test write
    answer = await service.read(StuckQueues(now_ms - UNSERVED_MS, MAX_LISTED_QUEUES), stale=True)
    queues = [
        queue for queue in answer.value if not only or queue.name in only or queue.uses in only
    ]
    claimable = [queue for queue in queues if queue.claimable]
    unserved, unpolled = await _without_workers(service, status, claimable, now_ms)
    active = [queue for queue in queues if _is_active(queue)]
    maybe_late = [queue for queue in active if queue not in unserved and queue not in unpolled]
    stuck, explained = await workflow_problems(service, now_ms, only)
    of_topics, postponed = await topic_problems(service, queues, now_ms, only)
    problems = [
        *node_problems(status, now_ms),
        *(write_problems if status.leader else ()),  # a missing leader is already reported above
        *await capacity_problems(service, status, now_ms),
        *await _no_worker_problems(service, unserved, unpolled),
        *await _schedule_problems(service, queues, only, is_full=bool(status.capacity.lacks)),
        *await task_problems(service, now_ms, only, [*explained, *postponed]),
        *await stalled_workers.worker_stalls(service, claimable, now_ms),
        *await stalled_workers.limit_stalls(service, active, now_ms),
        *await limit_problems(service, queues, now_ms),
        *await unused_plan_problems(service, only),
        *stuck,
        *of_topics,
        *await deploy_problems(service, now_ms, only),
        *await held_slot_problems(service, answer.value, now_ms, only),
        *await _late_queue_problems(service, maybe_late, now_ms),
        *_paused_queue_problems(queues, now_ms),
    ]
    # Skip the progress check for queues that already have a problem, because that problem explains a lack of progress.
    # The exception is ``tasks_failed``, which is only about earlier failures.
    reported = {problem.queue for problem in problems if problem.kind != "tasks_failed"}
    reported |= {queue.name for queue in queues if queue.uses in reported}
    problems += await outcome_problems(service, now_ms, only, reported)
    return answer.index, sorted(problems, key=urgency)


def _is_active(queue: QueueStats) -> bool:
    return not is_on_hold(queue) and role_of(queue.name) != "schedules"


def _unreadable_state(refusal: Refusal) -> Problem:
    what = "The node cannot read its tasks"
    return Problem(
        kind="no_leader", severity="critical", what=what, why=refusal.detail, do="raftq check"
    )


def urgency(problem: Problem) -> tuple[int, int]:
    """Return a key that sorts the most urgent problem first.

    Unknown severities and kinds, which a shard with a later version can report, sort last.
    """
    severities = (*SEVERITIES, problem.severity)
    kinds = (*get_args(ProblemKind), problem.kind)
    return severities.index(problem.severity), kinds.index(problem.kind)


async def _without_workers(
    service: ServiceApi, status: Status, claimable: Sequence[QueueStats], now_ms: int
) -> tuple[Mapping[QueueStats, WorkerStatus], list[QueueStats]]:
    """Return the queues whose workers are gone, each with its last one, and the queues without any known worker."""
    workers = [worker for _, worker in service.workers()]
    expecting = _expecting_workers(claimable, workers)
    unserved = await unserved_queues(service, expecting, workers, now_ms)
    unpolled = _unpolled_functions(status, claimable, workers, now_ms)
    return unserved, [queue for queue in unpolled if not _has_recent_claims(service, queue)]


def _expecting_workers(
    queues: Sequence[QueueStats], workers: Sequence[WorkerStatus]
) -> list[QueueStats]:
    """Return the queues that need a worker, or that a named one has polled.

    An anonymous claim is often a person's experiment, so it does not show that a queue should have a consumer.
    """
    polled = {name for worker in workers if worker.name != ANONYMOUS for name in worker.queues}
    return [queue for queue in queues if needs_worker(queue) or queue.name in polled]


def _unpolled_functions(
    status: Status, queues: Sequence[QueueStats], workers: Sequence[WorkerStatus], now_ms: int
) -> list[QueueStats]:
    """Return the queues that need a worker, but that no known worker polls or has polled.

    A node keeps its list of workers only in memory. So return [] for ``UNSERVED_MS`` after a restart or an outage, to
    give the workers time to reconnect.
    """
    if status.serving_since_ms is None or now_ms - status.serving_since_ms < UNSERVED_MS:
        return []
    polled = {name for worker in workers for name in worker.queues}
    return [
        queue
        for queue in queues
        if needs_worker(queue) and not queue.claimed and queue.name not in polled
    ]


def _has_recent_claims(service: ServiceApi, queue: QueueStats) -> bool:
    """Return whether a task was claimed in the current or the previous step of 15 seconds.

    A client whose claims never wait is not listed as a worker, so only its claims show that it serves the queue.
    """
    return any(service.events().statistics().series(queue.name).claimed[-2:])


async def _no_worker_problems(
    service: ServiceApi, unserved: Mapping[QueueStats, WorkerStatus], unpolled: Sequence[QueueStats]
) -> list[Problem]:
    """Report the queues without workers.

    The argument ``unserved`` has the queues whose workers are gone, each with its last worker. Queues with the same
    last worker share one problem. The argument ``unpolled`` has the queues without any known worker. Those queues share
    one problem per app and worker pool.
    """
    problems = list[Problem]()
    left_by = defaultdict[WorkerStatus, list[QueueStats]](list)
    for queue, worker in unserved.items():
        left_by[worker].append(queue)
    for worker, queues in sorted(left_by.items(), key=lambda item: -seen_at(item[0])):
        why = f"The last worker has exited: {place_of(worker.name)}."
        largest = max(queues, key=lambda queue: queue.ready)
        do = restart_advice(largest, worker.name, is_plain=await is_plain_queue(service, largest))
        problems.append(_no_worker(queues, why, do, seen_at(worker)))
    by_pool = defaultdict[tuple[str, str | None], list[QueueStats]](list)
    for queue in unpolled:
        app, _, _ = queue.name.rpartition("/")
        by_pool[app, queue.pool].append(queue)
    for queues in list(by_pool.values())[:MAX_PROBLEMS_PER_KIND]:
        oldest = queues[0]
        why = "The function is declared, but no worker of its pool asks for its jobs."
        problems.append(_no_worker(queues, why, pool_advice(oldest), oldest.oldest_ready_at or 0))
    return problems


def _no_worker(queues: Sequence[QueueStats], why: str, do: str, since: int) -> Problem:
    largest = max(queues, key=lambda queue: queue.ready)
    what = f"No worker{of_pool(largest)} is polling {largest.name}{and_more(queues)}"
    problem = _queue_problem("no_worker", largest, what, why, do)
    return replace(
        problem, severity="critical", since=since, tasks=sum(queue.ready for queue in queues)
    )


def _queue_problem(kind: ProblemKind, queue: QueueStats, what: str, why: str, do: str) -> Problem:
    name = queue.name
    ready = queue.ready
    since = queue.oldest_ready_at or 0
    return Problem(kind=kind, what=what, why=why, do=do, since=since, tasks=ready, queue=name)


async def _schedule_problems(
    service: ServiceApi, stuck: Sequence[QueueStats], only: Collection[str], *, is_full: bool
) -> list[Problem]:
    """Report overdue schedules: their runs were refused, or the scheduler has fallen behind."""
    failures = await read(service, Failures((), MAX_FAILURES, retried=True))
    overdue = [(failure.queue, failure.example, failure.tasks, 0) for failure in failures]
    why = "the store is full" if is_full else "more are due than the nodes can enqueue"
    overdue += [
        (queue.name, why, queue.ready, queue.oldest_ready_at or 0)
        for queue in stuck
        if not queue.paused
    ]
    return [
        Problem(
            kind="schedule_overdue",
            what=f"Schedules of {queue.removesuffix(SCHEDULES_SUFFIX) or '/'} are overdue",
            why=f"Their runs are not enqueued: {why}.",
            do=command_line("raftq schedules --path", queue.removesuffix(SCHEDULES_SUFFIX) or "/"),
            since=since,
            tasks=count,
            queue=queue,
        )
        for queue, why, count, since in overdue
        if role_of(queue) == "schedules" and (not only or queue in only)
    ][:MAX_PROBLEMS_PER_KIND]


async def _late_queue_problems(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int
) -> list[Problem]:
    """Report the queues with a high latency or a growing backlog, whether for lack of workers or because of a limit."""
    statistics = service.events().statistics()
    problems = list[Problem]()
    growing = statistics.growing()
    for queue in sorted(queues, key=lambda queue: queue.claimable_since or now_ms):
        since = queue.claimable_since or now_ms
        oldest = queue.oldest_ready_at or now_ms
        throughput = growing.get(queue.name)
        reason = None
        # A growing queue is behind if claiming all its claimable tasks would take longer than BACKLOG_MS.
        # ``throughput.claimed`` is in tasks per minute.
        is_behind = (
            throughput is not None
            and since < now_ms - UNSERVED_MS
            and queue.claimable * 60_000 > throughput.claimed * BACKLOG_MS
        )
        if is_behind or since < now_ms - LATE_MS:
            reason = await worker_reason(service, queue, now_ms)
        elif oldest < now_ms - LATE_MS and not _is_filling_batch(queue):
            await service.wait_for_slot()
            series = statistics.series(queue.name)
            since = oldest
            is_behind = keeps_growing(series, now_ms - oldest)
            if is_behind:
                reason = await limit_reason(service, queue, now_ms)
        if reason:
            what = f"The latency of {queue.name} is high"
            why = ""
            if throughput and is_behind:
                what = f"The backlog of {queue.name} is growing"
                why = f"{throughput.inserted} tasks arrive per minute, and workers start {throughput.claimed}. "
            why += f"{reason.text[0].upper()}{reason.text[1:]}."
            problem = _queue_problem("queue_backlog", queue, what, why, reason.do)
            problems.append(replace(problem, since=since))
        if len(problems) == MAX_PROBLEMS_PER_KIND:
            break
    return problems


def _is_filling_batch(queue: QueueStats) -> bool:
    """Return whether a queue's ready tasks are only waiting for the next batch to start.

    That is the case if the batch is not due yet, or if there are too few ready tasks to fill it. If each group has
    its own batches, only the first condition counts, because a few tasks can then need many batches.
    """
    fits_one_batch = not queue.batch_per_group and queue.ready < (queue.batch_size or 0)
    has_room = queue.batch_due_at is not None or fits_one_batch
    return has_room and not queue.snoozed_until


def _paused_queue_problems(queues: list[QueueStats], now_ms: int) -> Iterator[Problem]:
    paused = [
        queue
        for queue in queues
        if queue.paused and (queue.oldest_ready_at or now_ms) < now_ms - LATE_MS
    ]
    for queue in sorted(paused, key=lambda item: -item.ready)[:MAX_PROBLEMS_PER_KIND]:
        what = f"{queue.name} is paused"
        why = "Its tasks wait until it is resumed."
        do = settings_command("resume", queue.name)
        yield replace(_queue_problem("queue_paused", queue, what, why, do), severity="note")
