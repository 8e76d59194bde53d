"""Explain why a queue, a shared limit or a budget is not faster. The CLI and the dashboard show the answer unchanged.

The answer is the reason why the ready tasks wait (``waiting_reasons``), with one addition. A rate limit holds tasks
back only between two tokens, so it also counts as the cause while most of it is achieved.

A client that may read a limit or a budget sees its totals. Only the members that it may read are named.
"""

from collections.abc import Sequence
from typing import Final

from raftq.safe_text.command_line import command_line
from raftq.wire.diagnosis import Bottleneck, BottlenecksRequest, BudgetUse, Reason, ReasonCode
from raftq.wire.durations import format_duration
from raftq.wire.events import RATE_WINDOW_S
from raftq.wire.names import is_topic, role_of
from raftq_cluster.apis.diagnostics import waiting_reasons as reasons
from raftq_cluster.apis.diagnostics.limit_users import LimitUsers
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read
from raftq_cluster.core.handlers.jobs import retries
from raftq_cluster.core.outcomes import GroupStats, LimitWait, Pause, QueueStats
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import (
    AllSettings,
    Groups,
    LimitRow,
    QueueSettings,
    SharedLimits,
    Time,
)
from raftq_cluster.core.tables.claim_order.rates import parse_rate
from raftq_cluster.core.tables.claim_order.task_lists import RANDOM
from raftq_cluster.core.tables.settings import SettingsRow
from raftq_cluster.service.api import ServiceApi

# A rate counts as reached from this share on. With a burst of 1, every delay of a claim is lost time.
REACHED: Final = 0.8
NO_TASKS: Final = "it has no tasks"


async def find_bottlenecks(service: ServiceApi, request: BottlenecksRequest) -> list[Bottleneck]:
    """Return up to ``request.limit + 1`` answers, sorted by name. Leave out what the client may not read."""
    node = service.with_permissions(READ, EVERYWHERE)
    settings, limits = await read(node, AllSettings()), await read(node, SharedLimits())
    finder = _Finder(service, settings, limits, await read(node, Time()))
    prefixes = tuple(request.prefix) or ("",)
    names = request.exact or [name for name in finder.limits if name.startswith(prefixes)]
    found = list[Bottleneck]()
    for name in sorted(set(names)):
        if len(found) <= request.limit and await service.allows(READ, name):
            await service.wait_for_slot()
            found.append(await finder.answer(name))
    return found


class _Finder:
    """Answers one request of one client."""

    def __init__(
        self,
        service: ServiceApi,
        settings: Sequence[SettingsRow],
        limits: Sequence[LimitRow],
        now_ms: int,
    ) -> None:
        self._service = service
        self._node = service.with_permissions(READ, EVERYWHERE)
        self._statistics = self._node.events().statistics()
        self._now_ms = now_ms
        self.limits = {row.settings.pattern: row for row in limits}
        self._uses = {row.pattern: row.uses for row in settings if row.uses}
        self._users = LimitUsers(settings)

    async def answer(self, name: str) -> Bottleneck:
        names = self._users.queues(name)
        queues = await queue_stats(self._node, *names)
        readable = [name for name in names if await self._service.allows(READ, name)]
        waiting = [queue for queue in queues if queue.ready]
        if limit := self.limits.get(name):
            reason = await self._of_limit(limit.settings, waiting, readable)
        else:
            reason = await self._of_queue(waiting[0]) if waiting else None
        reason = reason or _idle_reason(queues)
        (settings,) = await read(self._node, QueueSettings(name))
        return Bottleneck(
            name=name,
            shared=name in self.limits,
            uses=self._uses.get(name, ""),
            members=[member for member in self._users.members(name) if member in readable],
            ready=sum(queue.ready for queue in queues),
            running=sum((queue.batch_size and queue.running) or queue.claimed for queue in queues),
            started_per_s=self._statistics.started_per_s(names),
            code=reason.code,
            text=reason.text,
            do=reason.do,
            retries=_retry_policy(settings),
            order="" if limit else (queues[0].order if queues else settings.order or RANDOM),
            holds=self._holds(name, settings, queues),
            budgets=limit.settings.budget_names if limit else [],
            budget=_use_of(limit, self._now_ms) if limit else None,
        )

    def _holds(
        self, name: str, settings: SettingsRow, queues: Sequence[QueueStats]
    ) -> dict[str, ReasonCode]:
        """Return whether a whole queue and its limit are paused or snoozed. A pause hides a snooze."""
        holds: dict[str, ReasonCode] = {}
        limit = self.limits.get(name) or self.limits.get(self._uses.get(name, ""))
        own = next((queue for queue in queues if queue.name == name), None)
        if own and own.snoozed_until:
            holds[name] = "snoozed"
        if limit:
            shared = limit.settings.pattern
            waits = [queue.limit_wait for queue in queues]
            if limit.settings.paused:
                holds[shared] = "paused"
            elif any(wait and wait.pause and wait.limit == shared for wait in waits):
                holds[shared] = "snoozed"
        # A pattern does not pause a limit, but only the tasks that it has itself.
        if settings.paused and (own or name not in self.limits):
            holds[name] = "paused"
        return holds

    async def _of_limit(
        self, limit: SettingsRow, waiting: Sequence[QueueStats], readable: Sequence[str]
    ) -> Reason | None:
        """Return what binds a whole limit or budget, or else what holds up its member with the largest backlog."""
        name = limit.pattern
        if limit.paused:
            wait = LimitWait(name, "paused", pause=Pause(name, None, False, 0, ""))
            return reasons.shared_reason(wait, self._now_ms, [name])
        if not waiting:
            return None
        # All queues of a limit wait for the same thing. Those of a budget can belong to different limits.
        for queue in waiting:
            bound = queue.limit_wait or self._reached_rate_of(name)
            if bound and (bound.limit == name or not limit.unit):
                shown = {name} | await reasons.readable_in(self._service, queue)
                return reasons.shared_reason(bound, self._now_ms, shown)
        visible = [queue for queue in waiting if queue.name in readable]
        if not visible:
            return Reason(code="hidden", text="its tasks wait in queues that you may not read")
        return await self._of_queue(max(visible, key=lambda queue: queue.ready))

    async def _of_queue(self, queue: QueueStats) -> Reason:
        if role_of(queue.name) == "dead_letter":
            return Reason(code="failed", text="its tasks have failed permanently")
        service, now_ms = self._service, self._now_ms
        # A group's limit explains the queue only if it holds back most of the backlog.
        groups = (
            await read(service, Groups(queue.name)) if 2 * queue.claimable < queue.ready else []
        )
        group = next(iter(groups), GroupStats(""))
        if queue.limit_wait is None:
            queue = queue._replace(limit_wait=self._reached_rate_of(queue.uses))
        elif (
            group.limit_wait and group.limit_wait.balance
        ):  # what holds back all groups comes first
            group = group._replace(limit_wait=None)
        readable = await reasons.readable_in(service, queue, group)
        if pause := reasons.pause_of(queue, group, now_ms, readable):
            return pause
        workers = await reasons.worker_reason(service, queue, now_ms)
        if workers.code == "no_worker":  # even if other members use up a shared limit
            return workers
        if workers.code == "busy" and queue.claimed and not is_topic(queue.name):
            workers.text = f"all slots are busy: {workers.text}"
        if queue.rate and self._is_reached(queue.rate, [queue.name]):
            return reasons.rate_reason(queue)
        return reasons.limit_of(queue, group, now_ms, readable) or workers

    def _reached_rate_of(self, name: str | None) -> LimitWait | None:
        row = self.limits.get(name or "")
        if row is None or row.settings.unit:  # a budget's rate does not count starts
            return None
        limit = row.settings
        if limit.rate and self._is_reached(limit.rate, self._users.members(limit.pattern)):
            return LimitWait(limit.pattern, "rate", limit.rate)
        return None

    def _is_reached(self, rate: str, queues: Sequence[str]) -> bool:
        allowed_per_s = 1_000_000 / parse_rate(rate).spacing_us
        started_per_s = self._statistics.started_per_s(queues) or 0
        # One start would exceed a rate that allows none in most windows.
        return allowed_per_s * RATE_WINDOW_S >= 1 and started_per_s >= REACHED * allowed_per_s


def _use_of(limit: LimitRow, now_ms: int) -> BudgetUse | None:
    row, balance = limit.settings, limit.balance
    if not row.unit:
        return None
    parts = []
    if balance:
        left = f"{balance.available:,} available"
        if balance.available < 0:
            repaid_in = format_duration(balance.repaid_at - now_ms)
            left = f"{-balance.available:,} owed, which is repaid in {repaid_in}"
        parts.append(f"{_rate_text(balance.rate, row.unit)}: {left}")
    if row.rate_per_group:
        parts.append(f"{_rate_text(row.rate_per_group, row.unit)} for each group")
    if limit.plans:
        parts.append(f"groups with a plan: {limit.plans:,}")
    return BudgetUse(
        unit=row.unit,
        rate=row.rate,
        available=balance.available if balance else None,
        repaid_at=balance.repaid_at if balance else 0,
        text="; ".join(parts) or f"it has no rate, so it allows any number of {row.unit}",
    )


def _rate_text(rate: str, unit: str) -> str:
    count, period = rate.split("/")
    return f"{int(count):,} {unit}/{period}"


def _retry_policy(settings: SettingsRow) -> str:
    if settings.attempts is None and settings.backoff_ms is None:
        return ""
    attempts, backoff_ms = retries.policy_of(settings)
    return (
        f"attempts {attempts:,} and backoff {format_duration(backoff_ms)}, for failures that ask for a retry;"
        " Python and TypeScript workers keep their own policies"
    )


def _idle_reason(queues: Sequence[QueueStats]) -> Reason:
    delayed = sum(queue.delayed for queue in queues)
    retrying = sum(queue.retrying for queue in queues)
    if retrying and is_topic(topic := queues[0].name):
        text = f"messages that could not be copied to every subscriber: {retrying:,}"
        do = f"to see the cause: {command_line('raftq topics --path', topic)}"
        return Reason(code="retry", text=text, do=do)
    text = "no task is waiting to start" if queues else NO_TASKS
    if delayed:
        text += f"; not due yet: {delayed:,}, of which waiting for a retry: {retrying:,}"
    return Reason(code="idle", text=text)
