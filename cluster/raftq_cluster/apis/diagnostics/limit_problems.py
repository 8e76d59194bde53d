"""Report a shared limit that lets no work get done: once for the limit, and not for each queue that uses it."""

from collections import defaultdict
from collections.abc import Sequence

from msgspec.structs import replace

from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read
from raftq_cluster.apis.diagnostics.stalled_workers import hangs, stall_problem
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, MAX_PROBLEMS_PER_KIND, PROGRESS_MS
from raftq_cluster.apis.diagnostics.waiting_reasons import claimed_tasks, shared_reason
from raftq_cluster.core.outcomes import LimitWait, QueueStats
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import AllSettings
from raftq_cluster.service.api import ServiceApi


async def limit_problems(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int
) -> list[Problem]:
    """Report the limits that hold back ``queues`` by a long pause or snooze, or because hung tasks have all slots."""
    waiting = defaultdict[str, list[QueueStats]](list)
    for queue in queues:
        if queue.limit_wait and queue.limit_wait.setting != "rate" and not queue.paused:
            waiting[queue.limit_wait.limit].append(queue)
    node = service.with_permissions(READ, EVERYWHERE)
    settings = await read(node, AllSettings()) if waiting else []
    problems = []
    for name, held_back in waiting.items():
        members = [name, *[row.pattern for row in settings if row.uses == name]]
        wait = held_back[0].limit_wait
        assert wait is not None
        if wait.pause is None:
            problem = await _stall(service, wait, members, now_ms)
        else:
            since = min(queue.oldest_ready_at or now_ms for queue in held_back)
            problem = await _long_pause(service, wait, members, since, now_ms)
        if problem:
            problems.append(
                replace(problem, tasks=sum(queue.ready for queue in held_back), queue=name)
            )
        if len(problems) == MAX_PROBLEMS_PER_KIND:
            break
    return problems


async def _long_pause(
    service: ServiceApi, wait: LimitWait, members: Sequence[str], since: int, now_ms: int
) -> Problem | None:
    """Report a pause behind which tasks have waited long, or snoozes between which no task ends."""
    if since >= now_ms - LATE_MS:
        return None
    reason = shared_reason(wait, now_ms, is_readable=await service.allows(READ, wait.limit))
    if reason.code == "paused":
        what = f"The shared limit {wait.limit} is paused"
        why = "The tasks of its queues wait until it is resumed."
        return Problem(
            kind="queue_paused", severity="note", what=what, why=why, do=reason.do, since=since
        )
    statistics = service.events().statistics()
    since = max(
        since,
        statistics.complete_since,
        *[statistics.outcomes(member).ended_at for member in members],
    )
    if since >= now_ms - PROGRESS_MS:
        return None
    what = f"The queues that use {wait.limit} make no progress"
    why = f"Tasks are due, but none ends: {reason.text}."
    return Problem(
        kind="no_progress", what=what, why=why, do=f"check the dependency; {reason.do}", since=since
    )


async def _stall(
    service: ServiceApi, wait: LimitWait, members: Sequence[str], now_ms: int
) -> Problem | None:
    """Report a limit whose running tasks all hang. Name only those that the client may read."""
    node = service.with_permissions(READ, EVERYWHERE)
    hung = []
    for queue in await queue_stats(node, *members):
        running = await claimed_tasks(node, queue)
        if not all(hangs(node, queue, task, now_ms) for task in running):
            return None
        hung += running if await service.allows(READ, queue.name) else []
    what = f"Tasks hold all slots of the shared limit {wait.limit} and do not end"
    return (
        stall_problem(node, hung, what, "The other tasks of its queues cannot start.", 0)
        if hung
        else None
    )
