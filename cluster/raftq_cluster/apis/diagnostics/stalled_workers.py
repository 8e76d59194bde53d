"""Report hung tasks that hold all slots of their workers or of a concurrency limit.

A task *hangs* if it has been claimed for ``STALLED_MS``. Jobs that are within their timeout, or have recently reported
progress, are exempt. A hung task is only a warning, because it may merely be slow. Suspended workflows never hang,
because they are not claimed.

A queue's workers are *stalled* if all their tasks hang and they have no free slot. The node does not know how many
slots a worker has. It assumes that none is free if the queue has had claimable tasks for ``STALLED_MS``, and nobody has
claimed one. Workers can serve several queues, so the report blames the queue whose tasks hold the most slots.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from raftq.safe_text.command_line import command_line
from raftq.safe_text.printable import printable
from raftq.wire.diagnosis import Problem
from raftq.wire.jobs import FUNCTION_HEADER
from raftq_cluster.apis.diagnostics.held_slots import exhausted_limits, has_concurrency_limit
from raftq_cluster.apis.diagnostics.local_reads import queue_stats
from raftq_cluster.apis.diagnostics.thresholds import (
    MAX_PROBLEMS_PER_KIND,
    MAX_QUEUES,
    PROGRESS_MS,
    STALLED_MS,
)
from raftq_cluster.apis.diagnostics.waiting_reasons import and_more, claimed_tasks
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import headers_of
from raftq_cluster.core.outcomes import QueueStats, TaskRow
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.events.rates import STEP_MS
from raftq_cluster.service.protocol.responses import decode_headers

MAX_NAMED: Final = 3  # the most hung tasks that one problem names


async def worker_stalls(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int
) -> list[Problem]:
    """Report workers that cannot serve ``queues``, because hung tasks take up all their slots.

    Queues that are served by the same workers share one problem.
    """
    # Read all queues, regardless of the client's permissions. The hung tasks may be in a queue that is hidden from the
    # client.
    node = service.with_permissions(READ, EVERYWHERE)
    cutoff = now_ms - STALLED_MS
    late = [queue for queue in queues if (queue.claimable_since or now_ms) <= cutoff][:MAX_QUEUES]
    series = node.events().statistics().series
    steps = STALLED_MS // STEP_MS
    starved = {queue.name: queue for queue in late if not any(series(queue.name).claimed[-steps:])}
    workers = [
        worker
        for _, worker in node.workers()
        if not worker.ended_at and starved.keys() & worker.queues
    ]
    served = await queue_stats(node, *{name for worker in workers for name in worker.queues})
    busy = dict([(queue.name, queue) for queue in served if queue.claimed][:MAX_QUEUES])
    running = [task for queue in busy.values() for task in await claimed_tasks(node, queue)]
    served_by = defaultdict[frozenset[str], list[QueueStats]](list)
    for name, queue in starved.items():
        names = frozenset(worker.name for worker in workers if name in worker.queues)
        served_by[names].append(queue)
    problems = []
    for names, waiting in list(served_by.items())[:MAX_PROBLEMS_PER_KIND]:
        held = [task for task in running if task.claimant in names]
        if not held or not all(hangs(node, busy[task.queue], task, now_ms) for task in held):
            continue
        ((holder, _),) = Counter(task.queue for task in held).most_common(1)
        if await service.allows(READ, holder):
            own = [task for task in held if task.queue == holder]
            what = f"All worker slots are taken{', mostly' * (len(own) < len(held))} by {holder}"
            largest = max(waiting, key=lambda queue: queue.claimable)
            why = f"It has {len(own):,} of the workers' {len(held):,} running tasks."
            why += f" Tasks of {largest.name}{and_more(waiting)} cannot start."
            problems.append(
                stall_problem(node, own, what, why, sum(queue.claimable for queue in waiting))
            )
    return problems


async def limit_stalls(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int
) -> list[Problem]:
    """Report each queue in which hung tasks hold all slots of a concurrency limit, while other tasks wait."""
    problems = []
    limited = [queue for queue in queues if queue.claimed and has_concurrency_limit(queue)]
    for queue in limited[:MAX_QUEUES]:
        running = await claimed_tasks(service, queue)
        hung = [task for task in running if hangs(service, queue, task, now_ms)]
        holders = await exhausted_limits(service, queue, hung)
        if limits := sorted(
            [limit for limit in holders if limit.ready], key=lambda limit: -limit.ready
        ):
            what = f"Tasks of {queue.name} hold its concurrency limit and do not end"
            why = f"Its {limits[0].text}, and they hold all slots of {limits[0].owner}{and_more(limits)}."
            hung = [task for limit in limits for task in holders[limit]]
            problems.append(
                stall_problem(service, hung, what, why, sum(limit.ready for limit in limits))
            )
    return problems[:MAX_PROBLEMS_PER_KIND]


def hangs(service: ServiceApi, queue: QueueStats, task: TaskRow, now_ms: int) -> bool:
    """Return whether a claimed task counts as hung."""
    claimed_at, progressed_at = service.events().activity(task.id)
    # Only jobs and workflows (tasks with a ``kind``) can report progress. When a worker writes to a plain task, it is
    # merely renewing the lease.
    has_progress = task.kind and progressed_at > max(claimed_at, now_ms - PROGRESS_MS)
    return not has_progress and now_ms - claimed_at >= max(STALLED_MS, queue.timeout_ms)


def stall_problem(
    service: ServiceApi, hung: list[TaskRow], what: str, why: str, count: int
) -> Problem:
    """Return a problem report that names the longest-running of the hung tasks.

    ``count`` is the number of tasks that are held up by the hung tasks.
    """
    activity = service.events().activity
    oldest = sorted(hung, key=lambda task: (activity(task.id), task.id))[:MAX_NAMED]
    function = _adapter_function(oldest[0])
    return Problem(
        kind="workers_stalled",
        what=what,
        why=f"{why} Running longest: {', '.join(task.id for task in oldest)}."
        + (f" The oldest runs {function}." if function else ""),
        do="if they hang, cancel them and give the function a timeout; if they are only long, add slots or report"
        f" progress. See the oldest: {command_line('raftq get', oldest[0].id)}",
        since=max(activity(task.id)[0] for task in hung),
        tasks=count,
        queue=oldest[0].queue,
    )


def _adapter_function(task: TaskRow) -> str:
    """Return the function name in a task's headers, or "".

    Adapters such as Celery's run many functions in one queue, so the queue's name does not identify the function.
    """
    headers = decode_headers(headers_of(task.optional) or b"{}")
    return printable(first_line(headers.get(FUNCTION_HEADER, "")))
