"""Keep clients from writing directly to the tasks that store schedules.

These tasks are in the queues ``APP/raftq-schedules``; ``service/schedules`` describes them. Nodes enqueue a schedule's
runs without an access token, so permissions must be checked earlier, when the schedule is written. A direct write would
bypass that check. Therefore:

- Only an operation with ``RequestHeader.is_scheduler`` may insert, change, move or claim such a task.
- Reading and deleting need only the usual permissions, so that erasing a tenant needs no special case.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftq.wire.names import SCHEDULES_SUFFIX, is_for_schedules
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.state import State

RESERVED: Final = Refused(
    "invalid",
    f"queues with {SCHEDULES_SUFFIX} in their names are reserved for schedules: use raftq schedules or /v1/schedules",
)


def are_reserved(state: State, claim: op.Claim) -> bool:
    """Return whether a claim names a queue of schedules, although it does not come from the scheduler."""
    if state.schedule_queues.keys().isdisjoint(claim.queues):
        return False
    return not op.header_of(claim).is_scheduler


def refusal(state: State, operation: op.Modify) -> Refused | None:
    """Refuse a client's modification that writes a schedule, or moves a task to or from a queue for schedules."""
    for insert in operation.inserts:
        if is_for_schedules(insert.queue):
            return _unless_scheduler(operation)
    for change in operation.changes:
        if change.queue and is_for_schedules(change.queue):
            return _unless_scheduler(operation)
    if state.schedule_queues:
        more = op.more_of(operation)
        parts: Sequence[Any] = (*operation.changes, *more.appends, *more.trims, *more.emits)
        for part in parts:
            if (task := state.tasks.get(part.id)) and is_for_schedules(task.queue.name):
                return _unless_scheduler(operation)
    return None


def _unless_scheduler(operation: op.Modify) -> Refused | None:
    return None if op.header_of(operation).is_scheduler else RESERVED
