"""Report a shared limit or a budget that lets no work get done, or whose plans apply to nothing.

Each is reported once, and not for each queue that uses it.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence

from msgspec.structs import replace

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.limit_users import LimitUsers
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read
from raftq_cluster.apis.diagnostics.stalled_workers import hangs, stall_problem
from raftq_cluster.apis.diagnostics.thresholds import LATE_MS, MAX_PROBLEMS_PER_KIND, PROGRESS_MS
from raftq_cluster.apis.diagnostics.waiting_reasons import (
    claimed_tasks,
    readable_in,
    settings_command,
    shared_reason,
)
from raftq_cluster.core.outcomes import LimitWait, QueueStats
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import AllSettings, SharedLimits
from raftq_cluster.service.api import ServiceApi


async def limit_problems(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int
) -> list[Problem]:
    """Report the limits that hold back ``queues`` by a long pause, snooze or debt, or whose slots hung tasks hold."""
    waiting = defaultdict[str, list[QueueStats]](list)
    for queue in queues:
        wait = None if queue.paused else queue.limit_wait
        if wait and (wait.setting != "rate" or wait.until > now_ms + PROGRESS_MS):
            # A budget that the client may not read is reported under the name of the queue's limit.
            is_hidden = wait.balance and not await service.allows(READ, wait.limit)
            waiting[(queue.uses or queue.name) if is_hidden else wait.limit].append(queue)
    node = service.with_permissions(READ, EVERYWHERE)
    users = LimitUsers(await read(node, AllSettings()) if waiting else [])
    problems = []
    for name, held_back in waiting.items():
        members = users.queues(name)
        wait = held_back[0].limit_wait
        assert wait is not None
        if wait.setting == "max_running":
            problem = await _stall(service, wait, members, now_ms)
        else:
            problem = await _long_wait(service, wait, members, held_back, now_ms)
            problem = problem or await _debt(service, wait, held_back, now_ms)
        if problem:
            problems.append(
                replace(problem, tasks=sum(queue.ready for queue in held_back), queue=name)
            )
        if len(problems) == MAX_PROBLEMS_PER_KIND:
            break
    return problems


async def unused_plan_problems(service: ServiceApi, only: Collection[str]) -> list[Problem]:
    """Report the limits and budgets that have plans, but that nothing uses. Renaming one in the code causes that."""
    node = service.with_permissions(READ, EVERYWHERE)
    planned = [row for row in await read(node, SharedLimits()) if row.plans]
    users = LimitUsers(await read(node, AllSettings()) if planned else [])
    problems = []
    for row in planned:
        name = row.settings.pattern
        if users.members(name) or (only and name not in only) or await queue_stats(node, name):
            continue
        if await service.allows(READ, name):
            kind, user = ("budget", "limit") if row.settings.unit else ("shared limit", "queue")
            listing = command_line("raftq jobs", name, options="--by-group")
            removal = settings_command("set", name, "--group GROUP --clear")
            problem = Problem(
                kind="plans_unused",
                what=f"The {kind} {name} has plans, but no {user} uses it",
                why=f"Its plans ({row.plans:,}) have no effect. If it was renamed, set them for the new name.",
                do=f"to list them: {listing}; to remove one: {removal}",
                queue=name,
            )
            problems.append(problem)
        if len(problems) == MAX_PROBLEMS_PER_KIND:
            break
    return problems


async def _long_wait(
    service: ServiceApi,
    wait: LimitWait,
    members: Sequence[str],
    held_back: Sequence[QueueStats],
    now_ms: int,
) -> Problem | None:
    """Report a pause behind which tasks have waited long, or snoozes or a debt during which no task ends.

    ``members`` begins with the limit or budget for which it is reported.
    """
    since = min(queue.oldest_ready_at or now_ms for queue in held_back)
    if since >= now_ms - LATE_MS:
        return None
    reason = shared_reason(wait, now_ms, await readable_in(service, held_back[0]))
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
    what = f"The queues that use {members[0]} make no progress"
    why = f"Tasks are due, but none ends: {reason.text}."
    do = f"check the {'costs of the jobs' if wait.balance else 'dependency'}; {reason.do}"
    return Problem(kind="no_progress", what=what, why=why, do=do, since=since)


async def _debt(
    service: ServiceApi, wait: LimitWait, held_back: Sequence[QueueStats], now_ms: int
) -> Problem | None:
    """Note a budget's debt. It is only a note, because the budget works as it was set."""
    if wait.balance is None:
        return None
    reason = shared_reason(wait, now_ms, await readable_in(service, held_back[0]))
    return Problem(
        kind="budget_overdrawn",
        severity="note",
        what="A budget is in debt",
        why=f"Tasks wait for it: {reason.text}.",
        do=reason.do,
        since=min(queue.oldest_ready_at or now_ms for queue in held_back),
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
