"""Keep clients from writing schedules. ``service/schedules`` says what the tasks in ``APP/raftq-schedules`` mean.

Nodes enqueue a schedule's runs without a token, so its permissions are checked when it is written. Only operations with
``RequestHeader.is_scheduler`` may therefore insert, change, move or claim such a task. Any client with the permissions
may read and delete one, so that erasing a tenant needs no special case.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftq.wire.names import SCHEDULES_SUFFIX, is_for_schedules
from raftq_cluster.core import operations as op
from raftq_cluster.core.outcomes import Refused
from raftq_cluster.core.positions import CHANGE_QUEUE, INSERT_QUEUE
from raftq_cluster.core.state import State

RESERVED: Final = Refused(
    "invalid",
    f"queues with {SCHEDULES_SUFFIX} in their names are reserved for schedules: use raftq schedules or /v1/schedules",
)


def refusal(state: State, operation: op.Modify) -> Refused | None:
    """Refuse a client's modification that writes a schedule, or moves a task to or from a queue for schedules."""
    queues = [insert[INSERT_QUEUE] for insert in operation.inserts]
    queues += [change[CHANGE_QUEUE] or "" for change in operation.changes]
    if state.schedule_queues:
        more = op.more_of(operation)
        parts: Sequence[Any] = (*operation.changes, *more.appends, *more.trims, *more.emits)
        queues += [task.queue.name for id_, *_ in parts if (task := state.tasks.get(id_))]
    is_refused = any(map(is_for_schedules, queues)) and not op.header_of(operation).is_scheduler
    return RESERVED if is_refused else None
