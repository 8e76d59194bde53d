"""Report work that does not get done, whatever the cause: no progress, skipped runs of a schedule, and expiry.

A queue makes *no progress* if, for ``PROGRESS_MS``, it has had due tasks, no task has ended, and no started task has
advanced (see ``task_progress``). The rule applies to the whole queue, so one failing tenant does not trigger it while
other tenants are served. Time during which this node did not receive task events is not counted.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Final

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Problem
from raftq.wire.names import role_of, schedules_queue
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read
from raftq_cluster.apis.diagnostics.stalled_workers import hangs, stall_problem
from raftq_cluster.apis.diagnostics.task_progress import ProgressChecker, allowed_ms
from raftq_cluster.apis.diagnostics.thresholds import MAX_PROBLEMS_PER_KIND, MAX_QUEUES, PROGRESS_MS
from raftq_cluster.apis.diagnostics.waiting_reasons import is_on_hold, reason_of
from raftq_cluster.core.field_types import WORKFLOW, is_started, schedule_of
from raftq_cluster.core.outcomes import GroupStats, QueueStats, TaskRow
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Groups, StuckQueues, Tasks
from raftq_cluster.core.tables.claim_order.rates import parse_rate
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.refusals import Refusal
from raftq_cluster.service.schedules.runs import task_key
from raftq_cluster.service.schedules.stored import UNREADABLE, decode_schedule

MAX_READ: Final = 1_000  # the most queues, groups or tasks that one query reads
# The most tasks (started workflows, or unfinished scheduled runs) that a check examines for each function.
MAX_EXAMINED: Final = 100
_INTENDED_WAITS: Final = ("paused", "batch", "rate", "rate_per_group")


async def outcome_problems(
    service: ServiceApi, now_ms: int, only: Collection[str], explained: Collection[str]
) -> list[Problem]:
    """Report the queues that make no progress, skip scheduled runs, or let most tasks expire.

    The argument ``only`` limits the check to the named queues, unless it is empty. For the queues in ``explained``,
    another problem already gives the reason for the lack of progress.
    """
    check = _Check(service, now_ms, only)
    stalls = await check.hung_runs()
    explained = {*explained, *(stall.queue for stall in stalls)}
    backlogs = await read(service, StuckQueues(now_ms + 1, MAX_READ))
    standstills = await check.standstills(backlogs, explained)
    resumed = [queue.name for queue in backlogs if queue.resumed_at > now_ms - PROGRESS_MS]
    explained = {*explained, *resumed, *(problem.queue for problem in standstills)}
    skips = await check.skipping_schedules(explained)
    kinds = (stalls, standstills, skips, await check.expiring_queues())
    return [problem for problems in kinds for problem in problems[:MAX_PROBLEMS_PER_KIND]]


class _Check:
    """Runs the checks of this module for one client, at one log time."""

    def __init__(self, service: ServiceApi, now_ms: int, only: Collection[str]) -> None:
        self._service = service
        self._now_ms = now_ms
        self._only = only
        self._statistics = service.events().statistics()
        # Count a lack of progress only from the start of this node. A restarted node also knows older events, but the
        # whole cluster may have been down after them, and downtime must not be reported as a stall.
        status = service.cluster()
        started = [
            now_ms - member.up_ms
            for member in status.members
            if member.id == status.node and member.up_ms
        ]
        self._watched_since = max([self._statistics.complete_since, *started])

    def _is_wanted(self, queue: str) -> bool:
        return role_of(queue) == "work" and (not self._only or queue in self._only)

    async def standstills(
        self, backlogs: Sequence[QueueStats], explained: Collection[str]
    ) -> list[Problem]:
        """Report the queues in ``backlogs`` that have ready tasks but make no progress."""
        queues = [
            queue
            for queue in backlogs
            if self._is_wanted(queue.name)
            and queue.name not in explained
            and self._idle_since(queue) <= self._now_ms - PROGRESS_MS
        ]
        checker = ProgressChecker(self._service, self._now_ms)
        problems = [await self._standstill(queue, checker) for queue in queues[:MAX_QUEUES]]
        return [problem for problem in problems if problem]

    def _idle_since(self, queue: QueueStats) -> int:
        """Return the time from which a queue counts as making no progress.

        Return the current time if no progress is expected, as in a paused queue.
        """
        outcomes = self._statistics.outcomes(queue.name)
        since = max(self._watched_since, outcomes.ended_at, queue.resumed_at)
        # If tasks are only waiting for a worker to claim them, do not count the queue as stalled. Another check reports
        # that case, as ``queue_backlog``.
        is_about_to_run = queue.woken or (queue.claimable and not outcomes.tried_at)
        if is_on_hold(queue) or queue.batch_due_at or is_about_to_run:
            return self._now_ms
        # After an idle period, the first job needs time to finish. So start counting no earlier than its claim.
        # ``tried_at`` is the time of the first claim after the most recent end of a task.
        return since if queue.snoozed_until else max(since, outcomes.tried_at)

    async def _standstill(self, queue: QueueStats, checker: ProgressChecker) -> Problem | None:
        if not (overdue := await self._overdue_groups(queue)):
            return None
        jobs = await self._tried_jobs(queue)
        events = self._service.events()
        advances = any(events.has_new_progress(job.id, self._now_ms) for job in jobs)
        names = {group.name for group in overdue}
        if advances or names <= self._failing_tenants(queue, jobs):
            return None
        has_suspended = (queue.running or 0) > queue.claimed
        states = ("claimed", "suspended", "retrying") if has_suspended else ("claimed",)
        started = [task for state in states for task in await self._tasks(queue, state)]
        if has_workflows := has_suspended or any(task.kind == WORKFLOW for task in started):
            started = sorted(started, key=lambda task: -task.modified)[:MAX_EXAMINED]
        if (stuck := await checker.stuck_among(queue, started)) is None:
            return None
        if has_workflows:
            # Report the queue only if a stuck workflow holds up the overdue tasks. It does so if the queue has reached
            # ``max_running``, or if the workflow is in an overdue group. A full queue alone is not a problem, because
            # workflows that sleep or wait for a signal count against ``max_running`` by design.
            is_full = 0 < (queue.max_running or 0) <= (queue.running or queue.claimed)
            if not (stuck := [task for task in stuck if is_full or task.group in names]):
                return None
        if not (examples := stuck or await self._tasks(queue, "ready")):
            return None
        example = min(examples, key=lambda task: (task.group not in names, task.created))
        reason = await reason_of(self._service, example, self._now_ms)
        return Problem(
            kind="no_progress",
            what=f"{queue.name} makes no progress",
            why=f"Tasks are due, but none ends. For example, {example.id}: {reason.text}.",
            do=f"see what holds it up: {command_line('raftq get', example.id)}",
            since=min(overdue.values()),
            tasks=sum(group.ready for group in overdue),
            queue=queue.name,
        )

    async def _tried_jobs(self, queue: QueueStats) -> list[TaskRow]:
        """Return the jobs that have been claimed at least once, whether they are running now or wait to run again."""
        states = ("claimed", "scheduled", "retrying", "ready")
        tasks = [task for state in states for task in await self._tasks(queue, state)]
        return [task for task in tasks if task.claims and task.kind != WORKFLOW]

    def _failing_tenants(self, queue: QueueStats, jobs: Sequence[TaskRow]) -> set[str]:
        """Return the groups whose jobs keep failing while the rest of the queue still works.

        A group qualifies if it has a failing job, and some other job of the queue has ended since the failing job was
        enqueued. This test does not notice if all jobs of the queue have begun to fail since then. Another check
        reports that case, as ``tasks_retrying``.
        """
        ended_at = self._statistics.outcomes(queue.name).ended_at
        # Each failed attempt accounts for one claim, and the current attempt for one more. A job with even more claims
        # has probably snoozed (postponed itself), and may do so forever. Leave such a job out, so that the caller still
        # reports its lack of progress.
        failing = [job for job in jobs if job.attempt and job.claims <= job.attempt + 1]
        # Add a second to ``ended_at``, because it was rounded down to a whole second.
        return {job.group for job in failing if job.group and job.created < ended_at + 1_000}

    async def _overdue_groups(self, queue: QueueStats) -> dict[GroupStats, int]:
        """Return the groups whose due tasks have waited too long without any task ending.

        Each group maps to the time at which that wait began.
        """
        groups = await read(self._service, Groups(queue.name, MAX_READ))
        groups = [group for group in groups if group.ready and not _is_paused(group)]
        groups = [group for group in groups if not _waits_for_others(queue, group)]
        has_snooze = queue.snoozed_until or any(group.pause for group in groups)
        behind_snooze = await self._due_behind_snoozes(queue) if has_snooze else {}
        idle_since = self._idle_since(queue)
        overdue = {}
        for group in groups:
            due = group.oldest_ready_at
            if queue.snoozed_until or group.pause:
                due = behind_snooze.get(group.name, due if group.ready > 1 else None)
            since = max(idle_since, due or self._now_ms)
            if self._now_ms - since > _allowed_wait_ms(queue, group):
                overdue[group] = since
        return overdue

    async def _due_behind_snoozes(self, queue: QueueStats) -> dict[str, int]:
        """Map each group to the time since which it has had due tasks. Used for the groups that a snooze holds back.

        A snooze is a temporary pause that a job sets on its group or queue. That job waits by choice, so it is ignored.
        This method assumes that the snooze was set by the oldest started job of the group or queue.
        """
        tried_at = self._statistics.outcomes(queue.name).tried_at or self._now_ms
        polled = set[str | None]()
        due = dict[str, int]()
        for task in sorted(await self._tasks(queue, "ready"), key=lambda task: task.created):
            scope = None if queue.snoozed_until else task.group
            # A task normally waits from its due time, ``task.at``. But a started task gets a new due time whenever it
            # snoozes, which hides its earlier waiting. So also consider ``tried_at``: since that time, workers have
            # claimed tasks of this queue, but no task has ended.
            since = min(task.at, max(task.created, tried_at)) if task.claims else task.at
            if task.claims and scope not in polled:
                polled.add(scope)
            else:
                due[task.group] = min(since, due.get(task.group, since))
        return due

    async def _tasks(self, queue: QueueStats, state: str) -> list[TaskRow]:
        query = Tasks(queue.name, "", (), MAX_READ, omit_values=True, state=state)
        return await read(self._service, query)

    async def hung_runs(self) -> list[Problem]:
        """Report the functions whose schedules skip runs because an earlier run hangs.

        A run is reported as soon as it counts as hung and has caused a skip. In contrast, ``skipping_schedules``
        reports a schedule only after it has been skipping for ``PROGRESS_MS``.
        """
        problems = []
        for queue, runs in await self._open_runs("claimed"):
            hung = [run for run in runs if hangs(self._service, queue, run, self._now_ms)]
            if hung := [run for run in hung if await self._skipped_since(run) < self._now_ms]:
                what = f"Scheduled runs of {queue.name} do not end"
                why = "Their schedules allow no overlap, so the next runs are skipped."
                problems.append(stall_problem(self._service, hung, what, why, len(hung)))
        return problems

    async def skipping_schedules(self, explained: Collection[str]) -> list[Problem]:
        """Report the functions with a schedule that has skipped its runs for ``PROGRESS_MS``."""
        cutoff = self._now_ms - PROGRESS_MS
        problems = list[Problem]()
        if self._watched_since > cutoff:
            return problems
        checker = ProgressChecker(self._service, self._now_ms)
        for queue, runs in await self._open_runs(""):
            # Ignore runs that have an error. The scheduler retries such a run at each scheduled time, so its schedule
            # is not skipping anything.
            old = [run for run in runs if run.created <= cutoff and not run.err]
            for run in [] if queue.name in explained else old[:MAX_EXAMINED]:
                since = await self._skipped_since(run)
                if since <= cutoff and (problem := await self._skip(queue, run, since, checker)):
                    problems.append(problem)
                    break
        return problems

    async def _skip(
        self, queue: QueueStats, run: TaskRow, since: int, checker: ProgressChecker
    ) -> Problem | None:
        """Report an unfinished run that makes its schedule skip later runs.

        Return None if the run makes progress, or waits by design, such as for a rate limit.
        """
        is_queued = state_of(run, self._now_ms) == "waiting" and not is_started(run.optional)
        if not (is_queued or await checker.stuck_among(queue, [run])):
            return None
        reason = await reason_of(self._service, run, self._now_ms)
        if reason.code in _INTENDED_WAITS:
            return None
        return Problem(
            kind="schedule_skipping",
            what=f"A schedule of {queue.name} keeps skipping its runs",
            why=f"Its run {run.id} has not ended: {reason.text}.",
            do=reason.do or f"see what holds it up: {command_line('raftq get', run.id)}",
            since=since,
            queue=queue.name,
        )

    async def _open_runs(self, state: str) -> Sequence[tuple[QueueStats, list[TaskRow]]]:
        """Return the jobs in ``state`` that schedules have enqueued, by queue and oldest first. Skip paused queues."""
        query = Tasks("", "", (), MAX_READ, omit_values=True, state=state, schedule="")
        runs = defaultdict[str, list[TaskRow]](list)
        for run in sorted(await read(self._service, query), key=lambda run: run.created):
            runs[run.queue].append(run)
        queues = await queue_stats(self._service, *filter(self._is_wanted, runs))
        return [(queue, runs[queue.name]) for queue in queues if not is_on_hold(queue)][:MAX_QUEUES]

    async def _skipped_since(self, run: TaskRow) -> int:
        """Return the time at which the unfinished job ``run`` starts to make its schedule skip runs.

        That is the first scheduled time after ``run`` was created. Return the current time if ``run`` does not block
        later runs.
        """
        key = task_key(run.queue, schedule_of(run.optional).partition(" ")[2])
        query = Tasks(schedules_queue(run.queue), "", (), 1, omit_values=False, key=key)
        is_in_progress = state_of(run, self._now_ms) == "running" or is_started(run.optional)
        # Ignore an unreadable schedule, which is reported as a separate problem.
        with suppress(Refusal, *UNREADABLE):
            for row in await read(self._service.with_permissions(READ, query.queue), query):
                schedule = decode_schedule(row.data)
                gives_way = schedule.overlap and (is_in_progress or schedule.last_job != run.id)
                if not (gives_way or schedule.paused):
                    return schedule.next_ms(run.created) or self._now_ms
        return self._now_ms

    async def expiring_queues(self) -> list[Problem]:
        """Report the queues in which most tasks expire before a worker starts them.

        Skip a queue if an operator has paused its largest group, because the pause explains why tasks expire.
        """
        problems = []
        counts = self._statistics.expiring()
        for name in list(filter(self._is_wanted, counts))[:MAX_QUEUES]:
            if not any(map(_is_paused, await read(self._service, Groups(name)))):
                expired, ended = counts[name]
                problem = Problem(
                    kind="tasks_expiring",
                    what=f"Most tasks of {name} expire",
                    why=f"No worker has started {expired:,} of the last {expired + ended:,} in time.",
                    do="start more workers, raise the limits or expires, or enqueue less",
                    tasks=expired,
                    queue=name,
                )
                problems.append(problem)
        return problems


def _is_paused(group: GroupStats) -> bool:
    pauses = (group.pause, group.limit_wait and group.limit_wait.pause)
    return any(pause and not pause.is_snooze for pause in pauses)


def _waits_for_others(queue: QueueStats, group: GroupStats) -> bool:
    """Return whether a group runs nothing because a setting of its shared limit is used up."""
    wait = queue.limit_wait or group.limit_wait
    return wait is not None and wait.pause is None and not group.running


def _allowed_wait_ms(queue: QueueStats, group: GroupStats) -> int:
    """Return how long it may take until a task of a group ends: the wait for the rate limit, plus one run."""
    if queue.snoozed_until:
        return PROGRESS_MS
    rates = (queue.rate, (group.plan.rate if group.plan else None) or queue.rate_per_group)
    spacing_us = max((parse_rate(rate).spacing_us for rate in rates if rate), default=0)
    return spacing_us // 1_000 + allowed_ms(queue)
