"""Report to the job history when a job is claimed, finishes an attempt, or ends.

The history is not part of the replicated state; see ``tables/history``.
"""

import re
from typing import Final

from raftq.wire.names import HISTORY_HEADER
from raftq_cluster.core.field_types import headers_of
from raftq_cluster.core.operations import Change, Delete, Modify
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.queue import Queue
from raftq_cluster.core.tables.task import Task

# Matches the task header that turns the history off. Searching the raw JSON is faster than decoding it for each event.
# The pattern cannot match inside a string value, because JSON escapes the quotes there.
_HISTORY_OFF: Final = re.compile(f'[{{,]"{HISTORY_HEADER}":"off"'.encode())


def record_claim(state: State, task: Task) -> None:
    """Remember when a task was claimed, so that the history event at the end of the attempt has the start time."""
    state.history.claimed_at[task.id] = state.now_ms


def is_kept(state: State, queue: Queue) -> bool:
    """Return whether the history of a queue may be on, by its settings or by its function's declaration."""
    return queue.history_ms > 0 or queue.name in state.docs.functions


def record_event(
    state: State, kind: int, task: Task, by: str, after: TaskRow | None = None
) -> None:
    """Report an event to the job history, before the task changes."""
    queue = task.queue
    retention_ms = queue.history_ms
    if queue.effective.history_ms is None and queue.name in state.docs.functions:
        retention_ms = state.docs.functions[queue.name].history_ms
    if (headers := headers_of(task.shared.optional)) and _HISTORY_OFF.search(headers):
        retention_ms = 0
    count = len(state.history.events)
    state.history.add(kind, task, by, after, retention_ms)
    if task.id in state.logs and len(state.history.events) > count:
        state.history.attach_journal(state.logs[task.id])


def attach_reports(state: State, operation: Modify, first: int) -> None:
    """Add the results, logs and statuses of a modification to its history events, which begin at ``first``."""
    parts: list[Change | Delete] = [*operation.deletes, *operation.changes]
    reports = {part.id: part.options for part in parts if part.options}
    events = state.history.events
    for position in range(first, len(events)):
        if report := reports.get(events[position].before.id):
            status = getattr(report, "status", None) or b""  # a deletion has none
            events[position] = events[position]._replace(
                result=report.result, log=report.log, status=status
            )
