"""Report deadlocks in which waiting workflows hold all the concurrency slots that their children need.

A *holder* is a workflow that keeps a concurrency slot of its queue or group while it waits for its children. If holders
have all the slots, and one of their descendants needs such a slot, that descendant can never start.

Only descendants of holders are reported. The search finds them by following the holders' children, without scanning all
tasks that wait for a slot. So its cost does not grow with a queue's backlog.
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from raftq.safe_text.command_line import quoted
from raftq.wire.diagnosis import Problem
from raftq_cluster.apis.diagnostics.local_reads import read, tasks_by_id
from raftq_cluster.apis.diagnostics.thresholds import (
    MAX_GENERATIONS,
    MAX_PROBLEMS_PER_KIND,
    MAX_QUEUES,
    STUCK_MS,
)
from raftq_cluster.apis.diagnostics.waiting_reasons import group_text, settings_command
from raftq_cluster.apis.workflows.rules import waits_of
from raftq_cluster.core.field_types import OptionalFields, batch_of, is_started
from raftq_cluster.core.outcomes import GroupStats, QueueStats, TaskRow
from raftq_cluster.core.permissions import EVERYWHERE, READ
from raftq_cluster.core.queries import Groups, Statuses, Tasks
from raftq_cluster.core.tables.task_state import state_of
from raftq_cluster.service.api import ServiceApi

# For each queue, examine at most this many suspended workflows. The same limit applies to their children, to their
# grandchildren, and so on.
MAX_EXAMINED: Final = 2_000
_BATCH: Final = 200  # how many workflow statuses are read and decoded at a time


class Limit(NamedTuple):
    """The concurrency limit of a queue, or of one of its groups.

    ``option`` is the command-line option that raises the limit. ``ready`` is the number of tasks that wait for a slot.
    """

    queue: str
    group: str | None
    slots: int
    text: str
    option: str
    ready: int

    @property
    def owner(self) -> str:
        return "the queue" if self.group is None else group_text(self.group)


async def held_slot_problems(
    service: ServiceApi, queues: Sequence[QueueStats], now_ms: int, only: Collection[str]
) -> list[Problem]:
    """Report child tasks in ``queues`` that cannot start because waiting workflows hold all concurrency slots.

    The client must be allowed to read ``queues``. If ``only`` is not empty, report only the queues that it names.
    """
    node = service.with_permissions(READ, EVERYWHERE)
    exhausted: dict[tuple[str, str | None], Limit] = {}
    ready: dict[str, TaskRow] = {}
    with_suspended = [
        queue for queue in queues if (queue.running or 0) > queue.claimed + (queue.woken or 0)
    ]
    for queue in list(filter(has_concurrency_limit, with_suspended))[:MAX_QUEUES]:
        query = Tasks(queue.name, "", (), MAX_EXAMINED, omit_values=True, state="suspended")
        rows = await read(node, query)
        children = await _awaited_children(node, rows)
        holders = await exhausted_limits(node, queue, [row for row in rows if row.id in children])
        exhausted |= {(limit.queue, limit.group): limit for limit in holders}
        children = {row.id: children[row.id] for holding in holders.values() for row in holding}
        ready |= await _ready_descendants(node, children, now_ms)
    blocked = defaultdict[Limit, list[TaskRow]](list)
    for child in ready.values():
        for group in (None, child.group):
            if (child.queue, group) in exhausted and (not only or child.queue in only):
                blocked[exhausted[child.queue, group]].append(child)
    return [_problem(limit, blocked[limit]) for limit in list(blocked)[:MAX_PROBLEMS_PER_KIND]]


def has_concurrency_limit(queue: QueueStats) -> bool:
    """Return whether a queue or some of its groups may have a concurrency limit."""
    return bool(queue.max_running or queue.max_running_per_group or queue.plans)


async def exhausted_limits(
    service: ServiceApi, queue: QueueStats, holders: list[TaskRow]
) -> dict[Limit, list[TaskRow]]:
    """Return the concurrency limits that ``holders`` use up completely, each with the tasks that hold its slots."""
    if (slots := queue.max_running) and _slots_of(holders) >= slots:
        text = f"max_running is {slots}"
        return {Limit(queue.name, None, slots, text, "--max-running NUMBER", queue.ready): holders}
    by_group = defaultdict[str, list[TaskRow]](list)
    limits = {}
    for row in holders:
        by_group[row.group].append(row)
    for group, rows in by_group.items():
        if queue.plans or 0 < (queue.max_running_per_group or 0) <= len(rows):
            (stats,) = await read(service, Groups(queue.name, group=group))
            limits[_group_limit(queue, stats)] = rows
    return {limit: rows for limit, rows in limits.items() if 0 < limit.slots <= _slots_of(rows)}


def _slots_of(holders: Sequence[TaskRow]) -> int:
    return len({batch_of(row.optional) or row.id for row in holders})


def _group_limit(queue: QueueStats, group: GroupStats) -> Limit:
    slots = queue.max_running_per_group or 0
    text = f"max_running_per_group is {slots}"
    option = "--max-running-per-group NUMBER"
    if queue.order == "strict":
        text = "order is strict"
        option = "--order fifo"
    elif group.plan and group.plan.max_running:
        slots = group.plan.max_running
        option = f"--group {quoted(group.name)} --max-running NUMBER"
        text = f"plan for that group has max_running {slots}"
    return Limit(queue.name, group.name, slots, text, option, 0 if group.pause else group.ready)


async def _awaited_children(node: ServiceApi, rows: Sequence[TaskRow]) -> dict[str, list[str]]:
    """Return a mapping from the id of each workflow that waits for children to the ids of these children."""
    by_queue = defaultdict[str, list[str]](list)
    for row in rows:
        by_queue[row.queue].append(row.id)
    children = {}
    for queue, ids in by_queue.items():
        for start in range(0, len(ids), _BATCH):
            await node.wait_for_slot()
            query = Statuses(queue, tuple(ids[start : start + _BATCH]))
            for found in await read(node, query):
                if (waits := waits_of(found)) and waits.children:
                    children[found.id] = waits.children
    return children


async def _ready_descendants(
    node: ServiceApi, children: dict[str, list[str]], now_ms: int
) -> dict[str, TaskRow]:
    """Return the children and further descendants that have been ready for ``STUCK_MS`` without starting, by id."""
    ready = {}
    for _ in range(MAX_GENERATIONS):
        ids = [id_ for child_ids in children.values() for id_ in child_ids]
        suspended = []
        for row in await tasks_by_id(node, ids[:MAX_EXAMINED]):
            if OptionalFields(*row.optional).parent not in children:
                # Skip a task whose parent is not one of these workflows. The child ids come from a workflow's stored
                # status, which a client can forge.
                continue
            state = state_of(row, now_ms)
            if state == "suspended":
                suspended.append(row)
            elif (
                state == "waiting" and not is_started(row.optional) and now_ms - row.at >= STUCK_MS
            ):
                ready[row.id] = row
        children = await _awaited_children(node, suspended)
    return ready


def _problem(limit: Limit, children: Sequence[TaskRow]) -> Problem:
    return Problem(
        kind="workflows_blocked",
        what=f"Children in {limit.queue} cannot start",
        why=f"Its {limit.text}, and workflows that wait for children hold all slots of {limit.owner}.",
        do=f"raise the limit: {settings_command('set', limit.queue, limit.option)};"
        " or cancel a workflow: raftq cancel ID",
        since=min(child.at for child in children),
        tasks=len(children),
        queue=limit.queue,
    )
