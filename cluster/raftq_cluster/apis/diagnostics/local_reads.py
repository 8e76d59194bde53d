"""Read this node's own state, so that diagnostics also work without a leader."""

from collections.abc import Collection

from raftq_cluster.core.outcomes import QueueStats, TaskRow
from raftq_cluster.core.queries import Query, Queues, T, Tasks
from raftq_cluster.service.api import ServiceApi


async def read(service: ServiceApi, query: Query[T]) -> T:
    """Return the result of a query."""
    return (await service.read(query, stale=True)).value


async def queue_stats(service: ServiceApi, *names: str) -> list[QueueStats]:
    """Return the statistics of the named queues. Empty queues are left out."""
    return await read(service, Queues((), tuple(sorted(names)), len(names))) if names else []


async def tasks_by_id(service: ServiceApi, ids: Collection[str], queue: str = "") -> list[TaskRow]:
    """Read tasks by id, without their values. Skip missing tasks and, if ``queue`` is given, tasks in other queues."""
    query = Tasks(queue, "", tuple(ids), len(ids), omit_values=True)
    return await read(service, query) if ids else []
