"""Explain why a task is not running. The clients and the dashboard show these texts unchanged.

A ``Reason`` has two texts:

- ``text`` is the explanation, such as "it has failed permanently". It is shown after a colon: "ready for 10 s: it has
  failed permanently". For a workflow in progress, the explanation is the workflow's status (``workflows.status``).
- ``do`` is the advice for an operator.

All reads use this node's own state, without asking the leader.

One possible reason is that the queue has lost its workers. A queue counts as *unserved* if all of this is true:

- The queue has had workers.
- None of those workers has been seen for ``UNSERVED_MS``.
- None of those workers is busy with a task of another queue.
- All claimed tasks of the queue, if any, are held by workers that have ended.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Hashable, Sequence
from contextlib import suppress
from operator import attrgetter
from typing import Final

from msgspec import MsgspecError, json

from raftq.safe_text.command_line import command_line, quoted
from raftq.safe_text.printable import printable
from raftq.wire.diagnosis import ARGUMENTS_REFUSED, OTHER_CODE_SUFFIX, Reason, ReasonCode, Snoozed
from raftq.wire.durations import format_duration
from raftq.wire.groups import Group
from raftq.wire.journal.entries import Waits
from raftq.wire.journal.forks import advised_step, fork_command
from raftq.wire.names import SUSPECT_EXPIRED_LEASES, is_done_queue, is_topic, role_of
from raftq.wire.worker_names import host_of
from raftq_cluster.apis.diagnostics.local_reads import queue_stats, read, tasks_by_id
from raftq_cluster.apis.diagnostics.thresholds import POLLING_MS, UNSERVED_MS
from raftq_cluster.apis.workflows.rules import waits_of
from raftq_cluster.apis.workflows.status import CANCELLING, status_text, with_child
from raftq_cluster.backends.status import WorkerStatus
from raftq_cluster.core.events import first_line
from raftq_cluster.core.field_types import (
    WORKFLOW,
    OptionalFields,
    is_started,
    is_suspended,
    reason_code_of,
)
from raftq_cluster.core.outcomes import (
    Balance,
    Cause,
    GroupStats,
    LimitWait,
    Pause,
    Plan,
    QueueStats,
    TaskRow,
)
from raftq_cluster.core.permissions import READ
from raftq_cluster.core.queries import Groups, Statuses, Tasks, Time
from raftq_cluster.core.tables.task_state import has_holder, is_dead_lettered, state_of
from raftq_cluster.service.api import ServiceApi
from raftq_cluster.service.protocol.responses import task_document
from raftq_cluster.service.topics.delivery import is_parked

# When tasks wait for busy workers, the explanation points to the longest-running task if it has run this long.
LONG_RUN_MS: Final = 10_000
# If a task waits for other tasks (its dependencies or children), at most this many of them are examined.
MAX_AWAITED: Final = 100
MAX_CLAIMED_TASKS: Final = 1_000  # how many claimed tasks of a queue are examined
# How many generations of children are followed to explain why a workflow waits.
MAX_DEPTH: Final = 3
# To find the child of a workflow that most needs attention, the waiting reasons of at most this many children are
# compared.
MAX_COMPARED: Final = 3
_STATES_BY_URGENCY: Final = ("failed", "retrying", "waiting", "scheduled", "suspended", "blocked")
_NEED_OPERATOR: Final = ("failed", "other_code", "paused", "no_worker")
_ISOLATION: Final = "crash isolation: a task whose leases keep expiring runs alone in its process"


class Explainer:
    """Explains why the children of workflows are not running. It caches reasons to call ``explain`` less often."""

    def __init__(
        self, service: ServiceApi, now_ms: int, explain: Callable[[TaskRow], Awaitable[Reason]]
    ) -> None:
        self._service = service
        self._now_ms = now_ms
        self._explain = explain
        # Cached reasons of ready tasks. Ready tasks of the same queue and group wait for the same reason.
        self._of_ready: dict[Hashable, Reason] = {}

    def _class_of(self, task: TaskRow) -> tuple[str, str, str, bool]:
        return state_of(task, self._now_ms), task.queue, task.group, is_started(task.optional)

    async def reason_of(self, task: TaskRow) -> Reason:
        key = self._class_of(task)
        reason = self._of_ready.get(key) or await self._explain(task)
        if key[0] == "waiting":
            self._of_ready[key] = reason
        return reason

    async def children(self, parent: str, ids: Sequence[str]) -> list[TaskRow]:
        """Return the children of ``parent`` that have these ids and that the client may read.

        Only the first ``MAX_AWAITED`` ids are looked up.
        """
        rows = await tasks_by_id(self._service, ids[:MAX_AWAITED])
        # Keep only real children of ``parent``. The ids come from a workflow's stored status or journal, which a client
        # can forge.
        return [row for row in rows if OptionalFields(*row.optional).parent == parent]

    async def awaited_child(self, parent: str, ids: Sequence[str]) -> tuple[TaskRow, Reason] | None:
        """Return the child that most needs an operator's attention, with its reason. Running children are ignored."""
        oldest: dict[tuple[str, str, str, bool], TaskRow] = {}
        for child in await self.children(parent, ids):
            oldest.setdefault(self._class_of(child), child)
        keys = [key for state in _STATES_BY_URGENCY for key in oldest if key[0] == state]
        found = [(oldest[key], await self.reason_of(oldest[key])) for key in keys[:MAX_COMPARED]]
        return min(found, key=lambda pair: pair[1].code not in _NEED_OPERATOR, default=None)


async def reason_of(service: ServiceApi, task: TaskRow, now_ms: int) -> Reason:
    """Return why a task is not running. ``now_ms`` is the log time. Errors of ``service.read`` propagate."""
    reason = await _reason_of(service, task, now_ms, 0)
    if task.kind == WORKFLOW and (task.at <= now_ms or reason.code == "other_code"):
        # If the workflow is being cancelled, say so in the reason. The condition above skips workflows that are in
        # progress: their reason is their status text, which already mentions the cancellation.
        waits = await _waits_of(service, task)
        if waits and waits.phase == "cancelling" and reason.code not in ("ended", "failed"):
            reason.text = CANCELLING + reason.text
    return reason


async def _waits_of(service: ServiceApi, task: TaskRow) -> Waits | None:
    rows = await read(service, Statuses(task.queue, (task.id,)))
    return waits_of(rows[0]) if rows else None


async def _reason_of(service: ServiceApi, task: TaskRow, now_ms: int, depth: int) -> Reason:
    if task.after and not _is_dead_lettered(task):
        return await _dependency_reason(service, task)
    if _is_only_kept(task, now_ms):
        return Reason(code="ended", text="it has ended, and its result is retained", until=task.at)
    if task.at > now_ms and state_of(task, now_ms) != "failed":
        return await _later_reason(service, task, now_ms, depth)
    if _is_dead_lettered(task):
        do = f"fix the cause; then: {_retry_command(task)}"
        return Reason(code="failed", text="it has failed permanently", do=do)
    queues = await queue_stats(service, task.queue)
    if not queues:  # the task has left the queue since it was read
        return Reason(code="busy", text="it is ready")
    (queue,) = queues
    (group,) = await read(service, Groups(task.queue, group=task.group))
    readable = await readable_in(service, queue, group)
    # Check the limits only for a task that has not started. A workflow that resumes after a wait is exempt from them.
    if is_started(task.optional):
        limit = _own_pause(queue, group, now_ms)
    else:
        limit = pause_of(queue, group, now_ms, readable)
        limit = limit or limit_of(queue, group, now_ms, readable)
    return limit or await worker_reason(service, queue, now_ms)


async def _later_reason(service: ServiceApi, task: TaskRow, now_ms: int, depth: int) -> Reason:
    """Return the ``Reason`` for a task that is not claimable until later, because it is claimed or delayed."""
    reason = _not_due_reason(task, format_duration(task.at - now_ms))
    if not task.claims or reason.code == "other_code":
        return reason
    if task.kind == WORKFLOW:
        return await _workflow_reason(service, task, reason, now_ms, depth)
    return await _snooze_reason(service, task, now_ms) or reason


async def _dependency_reason(service: ServiceApi, task: TaskRow) -> Reason:
    """Return the reason for a task that waits for its dependencies.

    The reason names one dependency. It prefers a dead-lettered dependency, and then one that is being retried.
    """
    ids = task.after.split(" ")
    awaited = await tasks_by_id(service, ids[:MAX_AWAITED])
    failed = {row.id: row for row in awaited if _is_dead_lettered(row)}
    retried = [row.id for row in awaited if _has_error(row)]
    shown_id = (list(failed) or retried or ids)[0]
    state = ""
    do = ""
    if failed:
        state = " (dead-lettered)"
        do = _retry_command(failed[shown_id])
    elif retried:
        state = " (retrying)"
    text = f"it is waiting for {shown_id}{state}{and_more(ids)}"
    return Reason(code="after", text=text, do=do, task=shown_id)


async def _workflow_reason(
    service: ServiceApi, task: TaskRow, plain: Reason, now_ms: int, depth: int
) -> Reason:
    """Return the ``Reason`` that says what a started workflow waits for, and why an awaited child is not running.

    ``plain`` is the reason that an ordinary job in the same state would have.
    """
    waits = await _waits_of(service, task)
    document = task_document(task, with_value=False, now_ms=now_ms)
    reason = Reason(code=plain.code, text=status_text(document, waits, now_ms), until=plain.until)
    if waits is None or not is_suspended(task.optional):
        return reason
    if document.reason_code == "step_failed":
        reason.do = f"to retry it now: {_retry_command(task)}"
    elif not task.err:
        reason.code = "suspended"
        reason.until = max(0, min(waits.until, task.at))
    reason.task = next(iter(waits.children), "")
    explainer = Explainer(
        service, now_ms, lambda child: _reason_of(service, child, now_ms, depth + 1)
    )
    if depth < MAX_DEPTH and (found := await explainer.awaited_child(task.id, waits.children)):
        child, child_reason = found
        reason.text = with_child(reason.text, child, child_reason.text)
        reason.task = child.id
        reason.do = reason.do or child_reason.do
    return reason


async def _snooze_reason(service: ServiceApi, task: TaskRow, now_ms: int) -> Reason | None:
    """Return the reason for a delayed task if its worker has snoozed it; otherwise None."""
    if has_holder(task):
        return None
    why = ""
    for row in await read(service, Statuses(task.queue, (task.id,))):
        # Ignore a malformed status, which any client can store.
        with suppress(MsgspecError, UnicodeDecodeError):
            snoozed = json.decode(row.status, type=Snoozed)
            why = f" ({first_line(snoozed.reason)})" if snoozed.claims == task.claims else ""
    is_plain_snooze = task.kind and not task.err and task.expired_leases < SUSPECT_EXPIRED_LEASES
    if not (why or is_plain_snooze):
        return None
    text = f"it is snoozed for another {format_duration(task.at - now_ms)}{why}"
    do = f"to end its snooze: {command_line('raftq requeue', task.id)}"
    return Reason(code="snoozed", text=text, do=do, until=task.at)


def _retry_command(task: TaskRow) -> str:
    """Return the command that runs a dead-lettered task again."""
    if reason_code_of(task.optional) != "needs_fork":
        return command_line("raftq requeue", task.id)
    return fork_command(task.id, advised_step(task.err))


def _not_due_reason(task: TaskRow, due_in: str) -> Reason:
    if has_holder(task):
        return Reason(code="running", text=f"it is claimed by {task.claimant}")
    if is_topic(task.queue) and is_parked(task):
        do = f"to see which cannot: {command_line('raftq topics --path', task.queue)}"
        return Reason(code="retry", text="it waits until each subscriber can take its copy", do=do)
    if _has_error(task):
        return Reason(
            code="retry",
            text=f"its last attempt failed, and the next is in {due_in}",
            until=task.at,
        )
    if _needs_other_code(task):
        text = f"it {OTHER_CODE_SUFFIX}; the next attempt is in {due_in}"
        is_workflow = task.kind == WORKFLOW
        do = (
            code_mismatch_advice(task.id, task.err)
            if is_workflow
            else "deploy code that accepts its arguments"
        )
        return Reason(code="other_code", text=text, do=do, until=task.at)
    why = f" ({_ISOLATION})" if task.expired_leases >= SUSPECT_EXPIRED_LEASES else ""
    return Reason(code="delayed", text=f"it is due in {due_in}{why}", until=task.at)


def _is_only_kept(task: TaskRow, now_ms: int) -> bool:
    """Return whether a task has ended, and is only retained for its result.

    Such a task is in a done queue, which keeps finished tasks, and no worker holds it.
    """
    return is_done_queue(task.queue) and not (has_holder(task) and task.at > now_ms)


def _is_dead_lettered(task: TaskRow) -> bool:
    return is_dead_lettered(role_of(task.queue), task.origin)


def _needs_other_code(task: TaskRow) -> bool:
    """Return whether a task is waiting for a worker with compatible code.

    For such a task, a text in ``task.err`` does not mean that the task has failed.
    """
    return reason_code_of(task.optional) == "incompatible"


def _has_error(task: TaskRow) -> bool:
    return task.err != "" and not _needs_other_code(task)


async def group_documents(
    service: ServiceApi, name: str, rows: Sequence[GroupStats]
) -> list[Group]:
    """Return the response documents for some groups of a queue, each with the pause or limit that blocks it."""
    now_ms = await read(service, Time())
    queues = await queue_stats(service, name)
    readable = await readable_in(service, *queues, *rows)
    documents = []
    for row in rows:
        document = Group(
            queue=name,
            name=row.name,
            ready=row.ready,
            running=row.running - row.woken,
            retrying=row.retrying,
            oldest_ready_at=row.oldest_ready_at,
        )
        if row.plan is not None:
            document.max_running = row.plan.max_running
            document.rate = row.plan.rate
        reason = row.pause and _pause_reason(row.pause, now_ms)
        for queue in queues:  # runs once, or not at all if the queue is empty
            reason = pause_of(queue, row, now_ms, readable)
            # Check the limits only if they apply to some of the group's ready tasks. Workflows that resume after a wait
            # (counted in ``row.woken``) are exempt from limits.
            if row.ready > row.woken:
                reason = (
                    reason
                    or _blocking_group_limit(queue, row, now_ms)
                    or limit_of(queue, row, now_ms, readable)
                )
        if reason:
            document.code = reason.code
            document.reason = reason.text
            document.until = reason.until
        documents.append(document)
    return documents


def is_on_hold(queue: QueueStats) -> bool:
    """Return whether a queue is paused, or its shared limit is paused or snoozed. Either is reported on its own."""
    return queue.paused or (queue.limit_wait is not None and queue.limit_wait.pause is not None)


async def readable_in(service: ServiceApi, *rows: QueueStats | GroupStats) -> set[str]:
    """Return the limits, budgets and queues that hold back these rows, as far as the client may read them."""
    waits = [row.limit_wait for row in rows if row.limit_wait]
    names = {wait.limit for wait in waits} | {wait.cause.queue for wait in waits if wait.cause}
    return {name for name in names if await service.allows(READ, name)}


def pause_of(
    queue: QueueStats, group: GroupStats, now_ms: int, readable: Container[str]
) -> Reason | None:
    """Return a ``Reason`` if a group is paused or snoozed, in its queue or in the queue's shared limit."""
    waits = [wait for wait in (queue.limit_wait, group.limit_wait) if wait and wait.pause]
    shared = shared_reason(waits[0], now_ms, readable) if waits else None
    return _own_pause(queue, group, now_ms) or shared


def limit_of(
    queue: QueueStats, group: GroupStats, now_ms: int, readable: Container[str]
) -> Reason | None:
    """Return a ``Reason`` if a setting of the queue, its shared limit or a budget lets no task of a group start."""
    waits = filter(None, (queue.limit_wait, group.limit_wait))
    wait = max(waits, key=attrgetter("until"), default=None)
    shared = wait and shared_reason(wait, now_ms, readable)
    return _blocking_limit(queue, now_ms) or _blocking_group_limit(queue, group, now_ms) or shared


def shared_reason(wait: LimitWait, now_ms: int, readable: Container[str]) -> Reason:
    """Describe how a shared limit or a budget holds tasks back.

    Leave out its values and reasons unless it is ``readable``, and the task that is the cause unless its queue is. A
    queue's settings name its limit but not the budgets, so also leave out the name of a budget that is not readable.
    """
    is_readable = wait.limit in readable
    cause = wait.cause if wait.cause and wait.cause.queue in readable else None
    if wait.balance is not None:
        return _debt_reason(wait, wait.balance if is_readable else None, cause, now_ms)
    subject = f"the shared limit {wait.limit}"
    if wait.pause is not None:
        pause = wait.pause if is_readable else wait.pause._replace(reason="")
        within = "" if pause.group is None else f"{group_text(pause.group)} of "
        return _pause_reason(pause, now_ms, within + subject, cause)
    value = f" of {wait.value}" if is_readable else ""
    whose = "" if wait.group is None else f" for {group_text(wait.group)}"
    option = f"--{wait.setting.replace('_', '-')} NUMBER{'/s' * wait.setting.startswith('rate')}"
    do = f"to raise the limit: {settings_command('set', wait.limit, option)}"
    text = f"{subject} has reached its {wait.setting}{value}{whose}"
    return Reason(code=wait.setting, text=text, do=do)


def _debt_reason(
    wait: LimitWait, balance: Balance | None, cause: Cause | None, now_ms: int
) -> Reason:
    budget = f"the budget {wait.limit}" if balance else "a budget of the shared limit"
    text, option = f"{budget} is overdrawn", "--rate NUMBER/m"
    if wait.group is not None:
        text = f"{group_text(wait.group)} has overdrawn {budget}"
        option = f"--group {quoted(wait.group)} {option}"
    do = "ask an operator to change its rate, which cancels the debt"
    if balance:
        text += f" by {-balance.available:,} {balance.unit} (its rate is {balance.rate})"
        do = f"to change the rate, which cancels the debt: {settings_command('set', wait.limit, option)}"
    if cause:
        text += f", mainly because of {_job_text(cause)}"
    text += f"; the next claim is allowed in {format_duration(wait.until - now_ms)}"
    task = cause.id if cause else ""
    return Reason(code=wait.setting, text=text, do=do, until=wait.until, task=task)


def _job_text(cause: Cause) -> str:
    return f"the job {cause.id}{f' of the group {cause.group}' if cause.group else ''}"


def _own_pause(queue: QueueStats, group: GroupStats, now_ms: int) -> Reason | None:
    """Return a ``Reason`` if the queue or the task group is paused or snoozed. If both are, use the longer pause."""
    if queue.paused:
        do = settings_command("resume", queue.name)
        return Reason(code="paused", text=f"the queue {queue.name} is paused", do=do)
    pause = group.pause
    until = queue.snoozed_until
    if until and (pause is None or 0 < pause.until < until):
        pause = Pause(queue.name, None, True, until, queue.snooze_reason or "")
    return pause and _pause_reason(pause, now_ms)


def _pause_reason(
    pause: Pause, now_ms: int, subject: str = "", cause: Cause | None = None
) -> Reason:
    code: ReasonCode = "snoozed" if pause.is_snooze else "paused"
    subject = subject or (
        f"the queue {pause.queue}" if pause.group is None else group_text(pause.group)
    )
    end = f" for another {format_duration(max(0, pause.until - now_ms))}" if pause.until else ""
    why = f" ({printable(pause.reason)})" if pause.reason else ""
    options = "" if pause.group is None else f"--group {quoted(pause.group)}"
    do = f"{'to end that now: ' if pause.until else ''}{settings_command('resume', pause.queue, options)}"
    by, task = (f" by {_job_text(cause)}", cause.id) if cause else ("", "")
    text = f"{subject} is {code}{by}{end}{why}"
    return Reason(code=code, text=text, do=do, until=pause.until, task=task)


def and_more(items: Sequence[object]) -> str:
    """Return a suffix such as " and 2 more", for a message that names only the first of ``items``."""
    return f" and {len(items) - 1} more" if len(items) > 1 else ""


def group_text(group: str) -> str:
    """Return the phrase for a group in a message. Tasks without a group belong to "the default group"."""
    return f"the group {group}" if group else "the default group"


def _blocking_limit(queue: QueueStats, now_ms: int) -> Reason | None:
    """Return the reason if a queue's ``max_running``, rate or batch size blocks its ready tasks; else None."""
    name = queue.name
    running = queue.running or queue.claimed
    if queue.max_running is not None and running >= queue.max_running:
        do = f"to raise the limit: {settings_command('set', name, '--max-running NUMBER')}"
        text = f"{_running_text(running, name, queue)}, which is its concurrency limit"
        text += " (workflows that wait count too)" if queue.running and not queue.batch_size else ""
        return Reason(code="max_running", text=text, do=do)
    if queue.next_claim_at is not None and queue.next_claim_at > now_ms:
        reason = rate_reason(queue)
        reason.text += (
            f", and the next claim is allowed in {format_duration(queue.next_claim_at - now_ms)}"
        )
        reason.until = queue.next_claim_at
        return reason
    if queue.batch_due_at is not None and queue.batch_due_at > now_ms:
        due_in = format_duration(queue.batch_due_at - now_ms)
        text = (
            f"the next batch of {name} starts when it has {queue.batch_size} tasks, or in {due_in}"
        )
        return Reason(code="batch", text=text, until=queue.batch_due_at)
    return None


def rate_reason(queue: QueueStats) -> Reason:
    """Return the reason for tasks that wait for the rate limit of their queue."""
    do = f"to raise the limit: {settings_command('set', queue.name, '--rate NUMBER/s')}"
    return Reason(
        code="rate", text=f"the rate limit of the queue {queue.name} is {queue.rate}", do=do
    )


def settings_command(verb: str, queue: str, options: str = "") -> str:
    """Return the command that changes a queue's settings."""
    return command_line(f"raftq queues {verb}", queue, options=options)


def _blocking_group_limit(queue: QueueStats, stats: GroupStats, now_ms: int) -> Reason | None:
    plan = stats.plan or Plan(queue.name, stats.name)
    next_at = stats.next_claim_at
    limit = plan.max_running or queue.max_running_per_group
    group = group_text(stats.name)
    if queue.order == "strict" and (stats.running or stats.retrying):
        text = f"the order is strict, and another task of {group} is running or waits for its retry"
        return Reason(code="max_running_per_group", text=text)
    if limit is not None and stats.running >= limit:
        which = (
            f"and its plan allows {limit}" if plan.max_running else "which is its concurrency limit"
        )
        text = f"{_running_text(stats.running, group, queue)}, {which}"
        return Reason(code="max_running_per_group", text=text)
    if next_at > now_ms:
        next_in = format_duration(next_at - now_ms)
        rate = f"{plan.rate} in its plan" if plan.rate else queue.rate_per_group
        text = f"the rate limit of {group} is {rate}, and the next claim is allowed in {next_in}"
        return Reason(code="rate_per_group", text=text, until=next_at)
    return None


async def limit_reason(service: ServiceApi, queue: QueueStats, now_ms: int) -> Reason | None:
    """Return a reason that names what slows down a whole queue: its limits, or a snooze (a pause set by a job).

    A limit is named even if it would allow a claim at this moment. Return None if the queue has no limits. Also return
    None if the queue's largest group is held back by its own pause or limit. In that case the queue as a whole is not
    the cause.
    """
    if queue.snoozed_until:
        return _own_pause(queue, GroupStats(""), now_ms)
    limits = {"max_running": queue.max_running, "rate": queue.rate, "shared limit": queue.uses}
    # This loop runs at most once, because the query returns only the queue's largest group.
    for group in await read(service, Groups(queue.name)):
        own = {name: getattr(queue, name) for name in ("max_running_per_group", "rate_per_group")}
        is_tenant = group.name and (group.plan or any(own.values()))
        is_own = _blocking_group_limit(queue, group, now_ms) or not _blocking_limit(queue, now_ms)
        if group.pause or (group.name and group.limit_wait) or (is_tenant and is_own):
            return None
        limits |= {"order": "strict"} if queue.order == "strict" else own
    if queue.limit_wait and queue.limit_wait.balance:
        return shared_reason(queue.limit_wait, now_ms, await readable_in(service, queue))
    text = " and ".join(f"its {name} is {value}" for name, value in limits.items() if value)
    do = "enqueue less, or raise the limit in the code or with raftq queues set"
    return Reason(code="busy", text=text, do=do) if text else None


async def worker_reason(service: ServiceApi, queue: QueueStats, now_ms: int) -> Reason:
    """Explain why workers do not claim a queue's ready tasks, assuming that no pause or limit blocks the tasks."""
    name = queue.name
    if is_topic(name):
        text = "the nodes have not copied the topic's messages to the subscribers yet"
        return Reason(code="busy", text=text, do="if they keep waiting: raftq check")
    workers = [worker for _, worker in service.workers()]
    unserved = await unserved_queues(service, [queue], workers, now_ms)
    text = f"no worker{of_pool(queue)} is polling {name}"
    text += " (one that is still loading does not poll yet)" if queue.pool else ""
    is_plain = await is_plain_queue(service, queue)
    if queue in unserved:
        last = unserved[queue]
        ended = f"the last one ended {format_duration(now_ms - seen_at(last))} ago: {last.name}"
        do = restart_advice(queue, last.name, is_plain=is_plain)
        return Reason(code="no_worker", text=f"{text}; {ended}", do=do)
    if not await _has_worker(service, queue, workers):
        # The queue has never had a worker, or its last worker exited less than ``UNSERVED_MS`` ago.
        do = "start a worker for it with raftq work, unless these are external jobs"
        if is_plain:
            do = f"start a consumer; {_pause_advice(queue)}"
        return Reason(code="no_worker", text=text, do=pool_advice(queue) if queue.pool else do)
    if any(worker.has_free_slots and name in worker.queues for worker in workers):
        return _free_slots_reason(queue)
    do = "start more consumers" if is_plain else "start more workers, or raise their --concurrency"
    if not queue.claimed:
        return Reason(code="busy", text=f"the workers for {name} are busy with other tasks", do=do)
    claimed_at = service.events().claimed_at
    rows = await claimed_tasks(service, queue)
    # Find the task that has run longest. If this node does not know a task's claim time, use the current time.
    claims = [(claimed_at(row.id) or now_ms, row.id) for row in rows]
    since, oldest_id = min(claims, default=(now_ms, ""))
    text = _running_text((queue.batch_size and queue.running) or queue.claimed, name, queue)
    if any(row.expired_leases >= SUSPECT_EXPIRED_LEASES for row in rows):
        text += f" ({_ISOLATION})"
    if now_ms - since >= LONG_RUN_MS:
        text = f"{text}, the first for {format_duration(now_ms - since)}"
        do = f"{do}; or see what the first is doing: {command_line('raftq get', oldest_id)}"
    return Reason(code="busy", text=text, do=do)


async def _has_worker(
    service: ServiceApi, queue: QueueStats, workers: Sequence[WorkerStatus]
) -> bool:
    """Return whether a worker that has not ended polls a queue, or is busy with a task.

    A worker that stops between two claims is never marked as ended, so being listed is not enough.
    """
    listed = [worker for worker in workers if queue.name in worker.queues and not worker.ended_at]
    since_ms = service.now_ms() - POLLING_MS
    if any(worker.last_seen_at > since_ms for worker in listed):
        return True
    if queue.claimed and not await _is_abandoned(service, queue, workers):
        return True
    for worker in listed:
        if await _holds_tasks(service, worker):
            return True
    return False


def _free_slots_reason(queue: QueueStats) -> Reason:
    """Return the reason for a task that only waits for a claim which is on its way.

    A worker has one claim open at a time. If limits let that claim take few tasks, its round trip bounds the rate.
    """
    text = f"a worker of {queue.name} has free slots, so tasks wait only for its next claim"
    do = "if they keep waiting, start another worker process"
    if owner := queue.name if queue.rate or queue.rate_per_group else queue.uses:
        do += f", or let a rate allow bursts: {settings_command('set', owner, '--burst NUMBER')}"
    return Reason(code="free_slots", text=text, do=do)


async def is_plain_queue(service: ServiceApi, queue: QueueStats) -> bool:
    """Return whether a queue is for plain tasks, which any program may consume, and not for jobs or workflows."""
    if queue.kind:
        return False
    # Jobs can be enqueued before the first worker has declared their function.
    rows = await read(service, Tasks(queue.name, "", (), 1, omit_values=True))
    return not any(row.kind for row in rows)


def needs_worker(queue: QueueStats) -> bool:
    """Return whether a queue is meant to be served by ``raftq work``.

    That holds for the work queue of a declared job or workflow function, unless the function is declared as external.
    """
    return bool(queue.kind) and not queue.is_external and role_of(queue.name) == "work"


def of_pool(queue: QueueStats) -> str:
    """Return " of the pool NAME", or "" for the default pool."""
    return f" of the pool {queue.pool}" if queue.pool else ""


def pool_advice(queue: QueueStats) -> str:
    """Return the advice to start a worker for the worker pool to which a queue is assigned."""
    flag = f" --pool {queue.pool}" if queue.pool else ""
    return f"start one: raftq work MODULE{flag}"


def restart_advice(queue: QueueStats, worker: str, *, is_plain: bool) -> str:
    """Return the advice for an operator whose queue has lost its last worker."""
    host = host_of(worker)
    where = f" on {host}" if host else ""
    if is_plain:
        return f"start consumers{where} again, and check their logs; {_pause_advice(queue)}"
    return f"start workers{where} again, and check their logs"


def _pause_advice(queue: QueueStats) -> str:
    return f"or pause the queue if it only stores data: {settings_command('pause', queue.name)}"


def _running_text(count: int, name: str, queue: QueueStats) -> str:
    singular, plural = ("batch", "batches") if queue.batch_size else ("task", "tasks")
    noun, verb = (singular, "is") if count == 1 else (plural, "are")
    return f"{count} {noun} of {name} {verb} running"


async def unserved_queues(
    service: ServiceApi, queues: Sequence[QueueStats], workers: Sequence[WorkerStatus], now_ms: int
) -> dict[QueueStats, WorkerStatus]:
    """Return the queues that no worker serves any more, each with its last worker.

    Pass only queues that have ready tasks. A live, idle worker would claim those tasks. So if an idle worker has not
    been seen for ``UNSERVED_MS``, it is assumed to be gone.
    """
    served_by = defaultdict[str, list[WorkerStatus]](list)
    for worker in workers:
        for name in worker.queues:
            served_by[name].append(worker)
    # Remember for each worker whether it holds a task, so that a worker of many queues is checked only once.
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
    # If the read hit its limit, return False, because a live worker may hold one of the unread tasks.
    has_all_rows = len(rows) < MAX_CLAIMED_TASKS
    return has_all_rows and all(row.claimant in ended for row in rows)


def seen_at(worker: WorkerStatus) -> int:
    """Return when a worker exited. If it has not exited, return when it last asked for tasks."""
    return worker.ended_at or worker.last_seen_at


async def _holds_tasks(service: ServiceApi, worker: WorkerStatus) -> bool:
    """Return whether a worker holds a task in any of its queues."""
    for name in worker.queues:
        query = Tasks(name, claimant=worker.name, ids=(), limit=1, omit_values=True)
        if await read(service, query):
            return True
    return False


async def claimed_tasks(service: ServiceApi, queue: QueueStats) -> list[TaskRow]:
    """Read up to ``MAX_CLAIMED_TASKS`` claimed tasks of a queue, without their values."""
    query = Tasks(queue.name, "", (), MAX_CLAIMED_TASKS, omit_values=True, state="claimed")
    return await read(service, query)


def code_mismatch_advice(id_: str, error: str) -> str:
    """Return the advice for a workflow that does not match the deployed code. ``error`` describes the mismatch."""
    step = advised_step(error)
    fork = f"to run it with the deployed code from step {step} on: {fork_command(id_, step)}; "
    deploy = (
        "deploy code that accepts those arguments, or correct the caller"
        if error.startswith(ARGUMENTS_REFUSED)
        else "deploy code that has both paths, with the change behind flow.patched. That continues the workflows of"
        " both releases, whereas a rollback strands those that have taken the new path"
    )
    remove = command_line("raftq rm --force", id_)
    return f"{deploy}; {fork if step else ''}to give it up without compensation: {remove}"
