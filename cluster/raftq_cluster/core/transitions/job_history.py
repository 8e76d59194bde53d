"""Report to the job history when a job is claimed, finishes an attempt, or ends.

The history is not part of the replicated state; see ``tables/history``.
"""

import re
from typing import Final

from raftq.wire.names import HISTORY_HEADER, role_of, work_queue_of
from raftq_cluster.core.events import CHANGED
from raftq_cluster.core.field_types import headers_of
from raftq_cluster.core.operations import Change, Delete, Modify
from raftq_cluster.core.outcomes import TaskRow
from raftq_cluster.core.rules import REMEMBERS_TOKENS
from raftq_cluster.core.state import State
from raftq_cluster.core.tables.history import ENDED_ROLES, HistoryEvent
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
    state: State, kind: int, task: Task, by: str, after: TaskRow | None = None, token: str = ""
) -> None:
    """Report an event to the job history, before the task changes."""
    retention_ms = _retention_ms(state, task, task.queue.name, task.queue.effective.history_ms)
    count = len(state.history.events)
    state.history.add(kind, task, by, after, retention_ms, token)
    if task.id in state.logs and len(state.history.events) > count:
        state.history.attach_journal(state.logs[task.id])


def action_of(task: Task, after: TaskRow) -> str:
    """Return what a change does to a task that has failed or ended, or "". Call this before the task changes."""
    if task.queue.role not in ENDED_ROLES:
        # A workflow's worker resets the attempts whenever the workflow makes progress.
        return "requeued" if after.attempt < task.shared.attempt and not task.is_held() else ""
    if after.queue == task.queue.name:
        return ""
    if role_of(after.queue) not in ENDED_ROLES:
        return "requeued"
    return "cancelled" if task.is_cancelled() and not task.has_ended() else "moved"


def record_action(state: State, action: str, task: Task, by: str, token: str) -> None:
    """Report what a token does to a task that has failed or ended, to the history of the queue in which it has run."""
    if state.rules < REMEMBERS_TOKENS.log_format:  # all nodes must number the events alike
        return
    queue = work_queue_of(task.queue.name, task.shared.origin)
    if retention_ms := _retention_ms(state, task, queue, state.settings.resolve(queue).history_ms):
        row = task.row()._replace(queue=queue, value=b"", err="", optional=())
        event = HistoryEvent(CHANGED, by, retention_ms, 0, row, row, token=token, action=action)
        state.history.events.append(event)


def _retention_ms(state: State, task: Task, queue: str, setting_ms: int | None) -> int:
    """Return how long the history keeps a task's rows. ``setting_ms`` is the queue's setting ``history_ms``."""
    if (headers := headers_of(task.shared.optional)) and _HISTORY_OFF.search(headers):
        return 0
    if setting_ms is None and queue in state.docs.functions:
        return state.docs.functions[queue].history_ms
    return setting_ms or 0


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
