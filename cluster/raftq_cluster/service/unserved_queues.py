"""Find the queues that have lost all their workers.

A queue is *unserved* if all of this is true:

1. It has had workers.
2. The last request of each of them, or its end, is at least ``UNSERVED_MS`` ago.
3. If it has claimed tasks, their workers have ended.
4. None of its workers is busy with a task of another queue.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raftq_cluster.backends.api import WorkerStatus
from raftq_cluster.core.outcomes import QueueStats, TaskRow
from raftq_cluster.core.queries import Tasks
from raftq_cluster.service.api import ServiceApi

# A queue is unserved if no worker has asked for its tasks for this long. That is longer than a deployment takes to
# replace a worker, and short enough that operators are alerted within 15 seconds.
UNSERVED_MS: Final = 12_000
CLAIMED_TASKS_MAX: Final = 1_000  # how many claimed tasks of a queue are examined


async def unserved_queues(
    service: ServiceApi, queues: Sequence[QueueStats], workers: Sequence[WorkerStatus], now_ms: int
) -> dict[QueueStats, WorkerStatus]:
    """Return the queues that no worker serves any more, each with its last worker.

    All ``queues`` must have ready tasks. Only then does a worker's silence show that it is gone, because a live worker
    that is not busy would have claimed them.
    """
    served_by = defaultdict[str, list[WorkerStatus]](list)
    for worker in workers:
        for name in worker.queues:
            served_by[name].append(worker)
    # A cache, because a worker can serve many queues.
    is_busy_by_name: dict[str, bool] = {}

    async def is_any_busy(candidates: Sequence[WorkerStatus]) -> bool:
        for worker in candidates:
            if not worker.ended_at and worker.name not in is_busy_by_name:
                is_busy_by_name[worker.name] = await _holds_tasks(service, worker)
        return any(is_busy_by_name.get(worker.name) for worker in candidates)

    async def is_unserved(queue: QueueStats, its_workers: Sequence[WorkerStatus]) -> bool:
        return (
            bool(its_workers)
            and all(seen_at(worker) <= now_ms - UNSERVED_MS for worker in its_workers)
            and (not queue.claimed or await _is_abandoned(service, queue, its_workers))
            and not await is_any_busy(its_workers)
        )

    return {
        queue: max(served_by[queue.name], key=seen_at)
        for queue in queues
        if await is_unserved(queue, served_by[queue.name])
    }


async def _is_abandoned(
    service: ServiceApi, queue: QueueStats, workers: Sequence[WorkerStatus]
) -> bool:
    """Return whether all claimed tasks of a queue are held by workers that have ended."""
    ended = {worker.name for worker in workers if worker.ended_at}
    rows = await claimed_tasks(service, queue)
    has_all_rows = len(rows) < CLAIMED_TASKS_MAX  # otherwise a live worker may hold the others
    return has_all_rows and all(row.claimant in ended for row in rows)


def seen_at(worker: WorkerStatus) -> int:
    """Return when a worker ended, or else when it last asked for tasks."""
    return worker.ended_at or worker.asked_at


async def _holds_tasks(service: ServiceApi, worker: WorkerStatus) -> bool:
    """Return whether a worker holds a task in any of its queues."""
    for name in worker.queues:
        query = Tasks(name, claimant=worker.name, ids=(), limit=1, omit_values=True)
        if (await service.read(query, stale=True)).value:
            return True
    return False


async def claimed_tasks(service: ServiceApi, queue: QueueStats) -> list[TaskRow]:
    """Read up to ``CLAIMED_TASKS_MAX`` claimed tasks of a queue, without their values."""
    claimed = Tasks(
        queue.name, claimant="", ids=(), limit=CLAIMED_TASKS_MAX, omit_values=True, state="claimed"
    )
    rows: list[TaskRow] = (await service.read(claimed, stale=True)).value
    return rows
